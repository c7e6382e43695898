//! Accepts HTTP connections, and closes those that time out.
//!
//! Each listener has one loop that owns its connections. At the limit, the longest-waiting
//! connection is closed to admit a new one, so parked connections cannot lock out a build.

use std::collections::HashMap;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::serve::Listener;
use futures::FutureExt;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio::task::{AbortHandle, Id, JoinError, JoinSet};
use tokio::time::{MissedTickBehavior, interval, timeout};
use tokio_util::sync::CancellationToken;

use crate::http::client::{ConnectedClient, HasClientIp};
use crate::http::connection::{
    ConnectionActivity, ConnectionState, ConnectionTimeouts, TrackedStream,
};
use crate::http::{ConnectionService, HttpEndpoint};
use crate::local_node::LocalNode;
use crate::sys::log::chain;
use crate::sys::task::{log_panic, repoll};

/// Serves until `stop` turns true, then drains accepted connections.
///
/// Dropping the future closes all connections at once.
pub(crate) async fn serve<L: Listener<Addr: HasClientIp>>(
    mut listener: L,
    mut endpoint: HttpEndpoint,
    connections_max: usize,
    mut stop: watch::Receiver<bool>,
) {
    let own_address = listener.local_addr().ok();
    endpoint.port = own_address.and_then(|address| Some(address.tcp_address()?.port()));
    let mut connections = ListenerConnections::new(endpoint, connections_max);
    let mut sweep = interval(sweep_period(&connections.timeouts));
    sweep.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = stop.wait_for(|stop| *stop) => break,
            (stream, from) = listener.accept() => connections.admit(stream, ConnectedClient::new(&from)),
            Some(done) = connections.tasks.join_next_with_id() => connections.forget(done),
            _ = sweep.tick(), if !connections.by_task.is_empty() => connections.close_timed_out(),
        }
    }
    drop(listener);
    connections.shut_down().await;
}

/// Returns the time between two checks for timeouts. No timeout is then late by more than a quarter.
fn sweep_period(timeouts: &ConnectionTimeouts) -> Duration {
    let shortest = timeouts.head.min(timeouts.idle).min(timeouts.send);
    (shortest / 4).clamp(Duration::from_millis(10), Duration::from_secs(1))
}

struct ListenerConnections {
    local: Arc<LocalNode>,
    endpoint: HttpEndpoint,
    max: usize,
    timeouts: ConnectionTimeouts,
    http: http1::Builder,
    start: Instant,
    tasks: JoinSet<()>,
    by_task: HashMap<Id, (Arc<ConnectionActivity>, AbortHandle)>,
    /// Has every connection close after its current request.
    closing: CancellationToken,
}

impl ListenerConnections {
    fn new(endpoint: HttpEndpoint, max: usize) -> Self {
        let config = &endpoint.server.local.config.http;
        let mut http = http1::Builder::new();
        http.timer(TokioTimer::new())
            // `close_timed_out` enforces this timeout instead, which saves a timer for each request.
            .header_read_timeout(None)
            .max_header_size(HEAD_LEN_MAX)
            .max_buf_size(BUFFER_LEN_MAX)
            // A client may close its write side after sending a request.
            .half_close(true);
        Self {
            timeouts: ConnectionTimeouts {
                head: config.header_timeout,
                idle: config.idle_timeout,
                send: config.send_idle_timeout,
            },
            local: Arc::clone(&endpoint.server.local),
            endpoint,
            max,
            http,
            start: Instant::now(),
            tasks: JoinSet::new(),
            by_task: HashMap::new(),
            closing: CancellationToken::new(),
        }
    }

    /// Serves a new connection, or closes it if the limit is reached and all others are busy.
    fn admit(
        &mut self,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        client: ConnectedClient,
    ) {
        if self.by_task.len() >= self.max && !self.close_longest_waiting() {
            self.local.metrics.connections_refused.inc();
            return;
        }
        let activity = Arc::new(ConnectionActivity::new(self.start));
        let service = ConnectionService {
            endpoint: self.endpoint.clone(),
            activity: Arc::clone(&activity),
            client: Arc::new(client),
        };
        // The stream is tracked below TLS, so that the time limit of a request's head covers the handshake.
        let stream = TrackedStream::new(stream, Arc::clone(&activity));
        let http = self.http.clone();
        // Each poll locks the token, so connections do not share one.
        let closing = self.closing.child_token();
        let tls = self.endpoint.tls.clone();
        let connection = async move {
            let served = match tls {
                None => serve_connection(http, stream, service, closing).await,
                Some(tls) => {
                    let stream = Box::new(tls.accept(stream).await?);
                    serve_connection(http, stream, service, closing).await
                }
            };
            served.map_err(std::io::Error::other)
        };
        let handle = self.tasks.spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!(cause = chain(&error), "connection ended");
            }
        });
        self.by_task.insert(handle.id(), (activity, handle));
        self.local.metrics.connections.inc();
    }

    fn forget(&mut self, done: Result<(Id, ()), JoinError>) {
        let id = done.as_ref().map_or_else(JoinError::id, |(id, ())| *id);
        log_panic(done.map(drop));
        if self.by_task.remove(&id).is_some() {
            self.local.metrics.connections.dec();
        }
    }

    fn close_timed_out(&mut self) {
        let now = Instant::now();
        for (activity, handle) in self.by_task.values() {
            if let ConnectionState::TimedOut(reason) = activity.state_at(now, &self.timeouts) {
                tracing::debug!(reason, "connection closed");
                handle.abort();
            }
        }
    }

    /// Closes the longest-waiting connection, preferring an idle one to one sending a head. False if all are busy.
    fn close_longest_waiting(&mut self) -> bool {
        let now = Instant::now();
        let waiting = self.by_task.iter().filter_map(|(id, (activity, _))| {
            match activity.state_at(now, &self.timeouts) {
                ConnectionState::TimedOut(_) => Some((0, 0, *id)),
                ConnectionState::Idle(since) => Some((1, since, *id)),
                ConnectionState::ReadingHead(since) => Some((2, since, *id)),
                ConnectionState::Busy => None,
            }
        });
        let longest = waiting.min_by_key(|(rank, since, _)| (*rank, *since));
        let Some((_, _, id)) = longest else {
            return false;
        };
        if let Some((_, handle)) = self.by_task.remove(&id) {
            handle.abort();
            self.local.metrics.connections.dec();
        }
        true
    }

    /// Drains requests in flight until the timeout; idle connections close at once.
    async fn shut_down(mut self) {
        let time_limit = self.local.config.http.shutdown_timeout;
        self.closing.cancel();
        let drain = async {
            while let Some(done) = self.tasks.join_next_with_id().await {
                self.forget(done);
            }
        };
        if timeout(time_limit, drain).await.is_err() {
            let connections = self.by_task.len();
            tracing::warn!(connections, "closing connections still in use");
        }
        self.tasks.shutdown().await;
        let left = i64::try_from(self.by_task.len()).unwrap_or(i64::MAX);
        self.local.metrics.connections.dec_by(left);
    }
}

/// Serves requests until the connection closes, or becomes a WebSocket. hyper-util's graceful shutdown cannot watch a
/// connection that may be upgraded.
async fn serve_connection<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
    http: http1::Builder,
    stream: S,
    service: ConnectionService,
    closing: CancellationToken,
) -> hyper::Result<()> {
    let connection = http.serve_connection(TokioIo::new(stream), service);
    let mut connection = pin!(connection.with_upgrades());
    let mut closing = pin!(closing.cancelled_owned().fuse());
    let served = poll_fn(|cx| {
        if closing.as_mut().poll(cx).is_ready() {
            connection.as_mut().graceful_shutdown();
        }
        connection.as_mut().poll(cx)
    });
    // hyper passes a body to its handler one frame at a time, and wakes this same task for each.
    repoll(served).await
}

/// The limit in bytes for a request's head, which is its request line and headers.
const HEAD_LEN_MAX: usize = 32 << 10;
/// The size of hyper's buffer for each direction. A stalled client occupies this much, plus one block of a NAR.
const BUFFER_LEN_MAX: usize = 64 << 10;
