//! Starts and stops a node in this process, with logging and signal handling, for `up` and `join`.

use attic_node_core::config::Config;
use attic_node_core::node::Node;
use tokio::task::spawn_blocking;

use crate::client::connectable_address;
use crate::context::{Context, endpoint_at};
use crate::exit::{CliError, Result};
use crate::machine::data::{check_access, warn_of_other_nodes};
use crate::machine::narinfo_cache;
use crate::machine::service::refuse_root_in;
use crate::nix_conf::Substituter;
use crate::running_node::logging::LoggingGuard;
use crate::signals::StopSignals;
use crate::ui::Ui;

mod logging;
mod watchdog;

pub(crate) struct RunningNode {
    node: Node,
    data_dir: String,
    signals: StopSignals,
    logging: LoggingGuard,
}

impl RunningNode {
    pub(crate) async fn start(context: &Context) -> Result<Self> {
        let ui = &context.ui;
        let config = context.config()?;
        refuse_root_in(&config.data_dir)?;
        check_access(&config.data_dir)?;
        warn_of_patterns(ui, &config);
        warn_of_other_nodes(ui, &config.data_dir);
        let logging = LoggingGuard::start(ui, &config)?;
        let signals = StopSignals::new();
        let data_dir = config.data_dir.display().to_string();
        let node = Node::start(config).await?;
        // This makes glibc keep large blocks in the heap. The node's big startup tables must be allocated before that.
        #[cfg(target_env = "gnu")]
        crate::allocator::reuse_buffers();
        watchdog::start();
        Ok(Self {
            node,
            data_dir,
            signals,
            logging,
        })
    }

    /// On the first start, prints how to use the new cache.
    pub(crate) fn print_welcome(&self, ui: &Ui) -> Result<()> {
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
            "To have your Nix fetch from it, run `attic-node use {cache}`"
        ));
        // If stdout is no terminal, a script reads it, and gets the lines for nix.conf.
        if ui.data_screen().is_some() {
            return Ok(());
        }
        ui.text(&Substituter { url, public_keys }.nix_conf_lines())
    }

    pub(crate) fn is_first_start(&self) -> bool {
        self.node.first_start().is_some()
    }

    pub(crate) fn print_addresses(&self, ui: &Ui) {
        let addresses = self.node.addresses().join(", ");
        ui.note(format_args!(
            "✅ Serving on {addresses} ({}); web page: http://{}/",
            self.data_dir,
            connectable_address(self.node.tcp_address())
        ));
    }

    /// Waits for a stop signal. Cancel safe.
    pub(crate) async fn wait_for_signal(&mut self) {
        self.signals.next().await;
    }

    pub(crate) async fn run_until_signal(mut self, ui: &Ui) -> Result<()> {
        self.wait_for_signal().await;
        self.stop_on_signal(ui).await
    }

    pub(crate) async fn stop_on_signal(self, ui: &Ui) -> Result<()> {
        ui.note("Stopping; a second signal stops at once");
        self.stop().await
    }

    /// Stops gracefully, or immediately if a signal arrives. The node is also removed from Nix's own cache of narinfos,
    /// since an older Nix fails builds if a substituter that is listed there does not respond.
    pub(crate) async fn stop(mut self) -> Result<()> {
        let endpoint = endpoint_at(self.node.tcp_address())?;
        let forgotten = spawn_blocking(move || narinfo_cache::forget(&[endpoint.to_string()]));
        tokio::select! {
            stopped = self.node.shutdown() => {
                let _ = forgotten.await;
                self.logging.stop().await;
                Ok(stopped?)
            }
            _ = self.signals.next() => Err(CliError::Interrupted),
        }
    }
}

/// Warns of name patterns in the configuration that look like regular expressions, which they are not.
pub(crate) fn warn_of_patterns(ui: &Ui, config: &Config) {
    for (key, pattern) in &config.regex_like {
        ui.warn(format_args!("{key}: {pattern}"));
    }
}
