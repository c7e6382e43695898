//! Builds the libp2p swarm, runs it, and rebuilds it after a panic.
//!
//! A panic may happen in the task itself or in one of the tasks libp2p starts for connections. The
//! second would leave a connection that is neither alive nor closed, so both end the swarm with all
//! of its tasks. Peers, bans, addresses and ports outlive it.

use std::ops::ControlFlow;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use attic_store::Backoff;
use futures::FutureExt;
use futures::future::BoxFuture;
use libp2p::core::upgrade::Version;
use libp2p::relay;
use libp2p::swarm::{self, Swarm};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::identity::Identity;
use crate::network::behaviour::Behaviour;
use crate::network::command::NetworkCommand;
use crate::network::error::NetworkStartError;
use crate::network::swarm::listening::listen;
use crate::network::swarm::state::PersistentNetworkState;
use crate::network::swarm::{SwarmExit, SwarmTask};
use crate::transport::circuits::CircuitTransport;
use crate::transport::gate::AdmissionGate;
use crate::transport::tcp::{HolePunchPort, TcpTransport};
use crate::transport::upgrade::{STREAMS_MAX, build_transport};
use crate::transport::web::{IncomingWebStream, WebTransport};

/// Initial and maximum restart delay. The delay doubles with each panic.
const BACKOFF: Backoff = Backoff {
    first: Duration::from_millis(100),
    max: Duration::from_secs(30),
};

/// The restart delay resets after a swarm has run this long.
const STABLE_AFTER: Duration = Duration::from_secs(60);

/// Closes idle connections. Members' connections are kept alive.
const IDLE_TIMEOUT: Duration = Duration::from_mins(2);

/// The capacity, in messages, of each channel between the swarm and the task of a connection.
const CONNECTION_BUFFER: usize = 64;

/// The most inbound streams of a connection whose protocol is still being negotiated.
const NEGOTIATING_MAX: usize = 64;

pub(crate) struct SwarmSupervisor {
    pub(crate) gate: Arc<dyn AdmissionGate>,
    pub(crate) identity: Identity,
    pub(crate) state: PersistentNetworkState,
    pub(crate) commands: mpsc::Receiver<NetworkCommand>,
}

/// A swarm and the tasks that libp2p started for it.
struct SwarmInstance {
    swarm: Swarm<Behaviour>,
    to_web_transport: mpsc::UnboundedSender<IncomingWebStream>,
    tasks: TaskTracker,
    stop: CancellationToken,
    /// Set by a task that panicked.
    failed: CancellationToken,
}

impl SwarmSupervisor {
    /// Spawns the supervisor. It ends on [`NetworkCommand::Shutdown`] or when all handles are dropped.
    pub(crate) fn start(mut self) -> Result<(), NetworkStartError> {
        let first = self.build()?;
        // `NetworkHandle::shutdown` awaits this task by waiting for it to drop the command receiver.
        tokio::spawn(self.run(first));
        Ok(())
    }

    async fn run(mut self, first: SwarmInstance) {
        let mut instance = Some(first);
        let mut failures = 0;
        loop {
            let started_at = Instant::now();
            if let Some(instance) = instance.take() {
                match self.run_swarm(instance).await {
                    SwarmExit::Shutdown => return,
                    SwarmExit::Broken => {}
                }
                self.state.on_restart();
            }
            if started_at.elapsed() > STABLE_AFTER {
                failures = 0;
            }
            if self.backoff(BACKOFF.pause(failures)).await.is_break() {
                return;
            }
            failures += 1;
            match self.build() {
                Ok(built) => instance = Some(built),
                Err(error) => {
                    let error: &dyn std::error::Error = &error;
                    tracing::error!(error, "network: rebuild the swarm");
                }
            }
        }
    }

    /// Runs one swarm until it ends. All of its tasks have ended when this returns.
    async fn run_swarm(&mut self, instance: SwarmInstance) -> SwarmExit {
        let task = SwarmTask::new(instance.swarm, instance.to_web_transport, &mut self.state);
        let running = AssertUnwindSafe(task.run(&mut self.commands)).catch_unwind();
        let end = tokio::select! {
            outcome = running => outcome.unwrap_or(SwarmExit::Broken),
            () = instance.failed.cancelled() => SwarmExit::Broken,
        };
        instance.stop.cancel();
        instance.tasks.close();
        instance.tasks.wait().await;
        end
    }

    /// Waits before a restart, refusing commands that need a swarm.
    async fn backoff(&mut self, time: Duration) -> ControlFlow<()> {
        let until = Instant::now() + time;
        loop {
            match timeout_at(until, self.commands.recv()).await {
                Err(_) => return ControlFlow::Continue(()),
                Ok(None | Some(NetworkCommand::Shutdown)) => return ControlFlow::Break(()),
                Ok(Some(command)) => self.state.handle_while_down(command),
            }
        }
    }

    /// Creates the TCP transport. Hole punching needs a port of its own, and is skipped if none can be reserved.
    fn new_tcp_transport(&mut self) -> TcpTransport {
        let mut port = None;
        if self.state.options.may_punch_holes() {
            port = HolePunchPort::reserve()
                .inspect_err(|error| tracing::warn!(%error, "no port for hole punching"))
                .ok();
        }
        self.state.punch_port = port.as_ref().map(|port| port.number);
        let congestion_control = self.state.options.congestion_control.clone();
        TcpTransport::new(self.state.local_addresses.clone(), port, congestion_control)
    }

    fn build(&mut self) -> Result<SwarmInstance, NetworkStartError> {
        let tasks = TaskTracker::new();
        let stop = CancellationToken::new();
        let failed = CancellationToken::new();
        // libp2p spawns its tasks through this executor, which makes them stoppable and reports their panics.
        let executor = {
            let tasks = tasks.clone();
            let stop = stop.clone();
            let failed = failed.clone();
            move |future: BoxFuture<'static, ()>| {
                let stop = stop.clone();
                let failed = failed.clone();
                tasks.spawn(async move {
                    let caught = AssertUnwindSafe(future).catch_unwind();
                    if let Some(Err(_)) = stop.run_until_cancelled(caught).await {
                        failed.cancel();
                    }
                });
            }
        };
        let config = swarm::Config::with_executor(executor)
            // Send a request with the name of its protocol, without awaiting agreement. This saves a round trip.
            .with_substream_upgrade_protocol_override(Version::V1Lazy)
            .with_idle_connection_timeout(IDLE_TIMEOUT)
            .with_notify_handler_buffer_size(CONNECTION_BUFFER.try_into().expect("not zero"))
            .with_per_connection_event_buffer_size(CONNECTION_BUFFER)
            .with_max_negotiating_inbound_streams(NEGOTIATING_MAX);
        let local_peer = self.identity.peer_id();
        let relays = self.state.options.uses_relays();
        let (circuits, client) = relays.then(|| relay::client::new(local_peer)).unzip();
        let gate = Arc::clone(&self.gate);
        let links = self.state.links.clone();
        let circuits = circuits.map(CircuitTransport::new);
        let tcp = self.new_tcp_transport();
        let (to_web_transport, incoming) = mpsc::unbounded_channel();
        let web = Some(WebTransport {
            connector: self.state.options.web.clone(),
            incoming,
        });
        let transport =
            build_transport(&self.identity, gate, links, tcp, circuits, web, STREAMS_MAX)
                .map_err(|error| NetworkStartError::Identity(error.into()))?;
        let behaviour = Behaviour::new(&self.identity, &self.state.options, client)?;
        let mut swarm = Swarm::new(transport, behaviour, local_peer, config);
        for address in &self.state.options.external {
            swarm.add_external_address(address.clone());
        }
        self.state.listeners.clear();
        listen(&mut swarm, &mut self.state)?;
        Ok(SwarmInstance {
            swarm,
            to_web_transport,
            tasks,
            stop,
            failed,
        })
    }
}
