//! The process of one node, which the demo starts as `demo --node NAME`.

use std::path::PathBuf;
use std::{fs, io};

use attic_node_core::config::{Config, ConfigSources};
use attic_node_core::node::Node;
use tokio::task::spawn_blocking;

use crate::exit::{CliError, Result};

/// Runs a node on the data directory `name` until standard input ends. The demo has the other end of that pipe, so the
/// node does not outlive even a demo that was killed.
///
/// It does not clear Nix's cache of narinfos when it stops, as `attic-node up` does, so the machine stays as it is.
pub(super) async fn serve(name: String) -> Result<()> {
    let settings = [
        ("data-dir", name.as_str()),
        ("http.listen", "127.0.0.1:0"),
        // The name of the temporary folder may be too long for a socket.
        ("http.unix-socket", "off"),
        ("mesh.name", &name),
        ("mesh.listen", "127.0.0.1:0"),
        ("mesh.mdns", "false"),
        // The node named ci stores only what it fetches, so the automatic copies of pushed paths all go to bob.
        ("mesh.copies", if name == "ci" { "own" } else { "some" }),
        // This directory has no Nix store, so the machine's store is not used.
        ("nix-store.root", &name),
        ("nix-store.share", "false"),
    ];
    // Without an explicit file, the configuration in /etc would be read.
    let file = PathBuf::from(format!("{name}.toml"));
    fs::write(&file, "").map_err(CliError::file("write", &file))?;
    let sources = ConfigSources {
        file: Some(file),
        ..ConfigSources::from_flags(settings.map(|(key, value)| (key, value.to_owned())).into())
    };
    let _node = Node::start(Config::load(&sources)?).await?;
    let _ = spawn_blocking(|| io::copy(&mut io::stdin(), &mut io::sink())).await;
    Ok(())
}
