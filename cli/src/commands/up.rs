//! `up`

use attic_node_core::node::Node;
use tokio::task::spawn_blocking;

use crate::args::UpArgs;
use crate::client::reachable;
use crate::commands::logging::Logging;
use crate::commands::share;
use crate::context::{Context, endpoint_at};
use crate::exit::{CliError, Result};
use crate::machine::narinfo_cache;
use crate::machine::service::refuse_root_in;
use crate::nix_conf::Substituter;
use crate::signals::Signals;
use crate::ui::Ui;

mod watchdog;

/// Runs a node until a signal arrives. A second signal aborts requests in flight.
pub(super) async fn run(mut context: Context, args: UpArgs) -> Result<()> {
    let listen = args.listen.map(|listen| ("http.listen", listen));
    context.sources.flags.extend(listen);
    if args.share.dry_run {
        return share::preview(&context, args.share);
    }
    let mut up = RunningNode::start(&context).await?;
    up.welcome(&context.ui)?;
    up.print_addresses(&context.ui);
    tokio::select! {
        decided = share::decide(&context, args.share) => if let Err(error) = decided {
            up.stop().await?;
            return Err(error);
        },
        () = up.signalled() => return up.stop_on_signal(&context.ui).await,
    }
    up.until_signalled(&context.ui).await
}

/// A node that this process runs.
pub(super) struct RunningNode {
    node: Node,
    data_dir: String,
    signals: Signals,
    logging: Logging,
}

impl RunningNode {
    pub(super) async fn start(context: &Context) -> Result<RunningNode> {
        let ui = &context.ui;
        let config = context.config()?;
        refuse_root_in(&config.data_dir)?;
        let logging = Logging::start(ui, &config)?;
        let signals = Signals::new();
        let data_dir = config.data_dir.display().to_string();
        let node = Node::start(config).await?;
        watchdog::start();
        Ok(RunningNode {
            node,
            data_dir,
            signals,
            logging,
        })
    }

    /// On the first start, prints how to use the new cache.
    fn welcome(&self, ui: &Ui) -> Result<()> {
        let Some(first) = self.node.first_start() else {
            return Ok(());
        };
        let cache = &first.cache;
        let Some(url) = endpoint_at(self.node.tcp_address())?.cache_url(cache) else {
            return Ok(());
        };
        let public_keys = vec![first.public_key.clone()];
        let data_dir = &self.data_dir;
        ui.note(format_args!("✅ Created a cache \"{cache}\" in {data_dir}"));
        ui.note(format_args!(
            "Nix uses it with these lines in its nix.conf; `attic-node use {cache}` adds them to yours:"
        ));
        ui.text(&Substituter { url, public_keys }.nix_conf_lines())
    }

    pub(super) fn print_addresses(&self, ui: &Ui) {
        let addresses = self.node.addresses().join(", ");
        ui.note(format_args!(
            "✅ Serving on {addresses} ({}); web page: http://{}/",
            self.data_dir,
            reachable(self.node.tcp_address())
        ));
    }

    /// Waits for a stop signal. Cancel safe.
    pub(super) async fn signalled(&mut self) {
        self.signals.next().await;
    }

    pub(super) async fn until_signalled(mut self, ui: &Ui) -> Result<()> {
        self.signalled().await;
        self.stop_on_signal(ui).await
    }

    pub(super) async fn stop_on_signal(self, ui: &Ui) -> Result<()> {
        ui.note("Stopping; a second signal stops at once");
        self.stop().await
    }

    /// Stops gracefully, or immediately if a signal arrives.
    pub(super) async fn stop(mut self) -> Result<()> {
        let endpoint = endpoint_at(self.node.tcp_address())?;
        let forgotten = spawn_blocking(move || narinfo_cache::forget(&[endpoint.to_string()]));
        tokio::select! {
            stopped = self.node.shutdown() => {
                let _ = forgotten.await;
                self.logging.stop().await;
                Ok(stopped?)
            }
            () = self.signals.next() => Err(CliError::Interrupted),
        }
    }
}
