//! Stacks the layers of a connection: TCP, a circuit or a WebSocket, noise, the admission gate, and yamux (streams).
//!
//! A relay or proxy cannot read the bytes it carries. Relayed and hole-punched connections pass the same gate.
//!
//! The secured upgrade is noise under a name of our own, so that other libp2p programs on the same
//! network do not even begin a handshake, followed by the gate's two messages inside the encrypted
//! channel. Noise proves both static keys, so a message captured here is of no use elsewhere.
//!
//! ```text
//! dialer                          listener
//!   hello   (u16 length, bytes) →
//!           ← reply (u16 length, bytes)
//!   1       (one byte: accepted) →
//! ```
//!
//! If the listener is a newcomer, the last byte is left out, and all three messages follow in the other direction.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;
use std::{io, iter};

use futures::future::{BoxFuture, FutureExt};
use futures::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use libp2p::core::muxing::StreamMuxerBox;
use libp2p::core::transport::{Boxed, OptionalTransport, Transport};
use libp2p::core::upgrade::{
    InboundConnectionUpgrade, OutboundConnectionUpgrade, UpgradeInfo, Version,
};
use libp2p::{PeerId, noise};
use thiserror::Error;
use tokio::time::timeout;

use crate::identity::Identity;
use crate::ids::NodeId;
use crate::link::LinkTable;
use crate::transport::circuits::CircuitTransport;
use crate::transport::gate::{AdmissionGate, GATE_MESSAGE_LEN_MAX, GateResponse, RefusalReason};
use crate::transport::handshakes::{self, BoundedHandshakes};
use crate::transport::meter::PeerTrafficReporter;
use crate::transport::muxer::YamuxUpgrade;
use crate::transport::relay_server::CIRCUITS_PER_PEER_MAX;
use crate::transport::tap::{HookedStream, StreamHook};
use crate::transport::tcp::TcpTransport;
use crate::transport::web::WebTransport;

const PROTOCOL: &str = "/attic-node/noise/1";

/// The timeout for noise and the gate together.
const UPGRADE_DEADLINE: Duration = Duration::from_secs(5);

/// The timeout for connecting, negotiating and the upgrade together.
const CONNECT_DEADLINE: Duration = Duration::from_secs(10);

/// Concurrent streams per connection, from both sides. Exceeding this closes the connection.
///
/// A peer that keeps to the protocols' limits uses at most 52 streams (32 for requests, 12 for NAR transfers, and 8 for
/// gossip, ping and identify), and one for each circuit.
pub(crate) const STREAMS_MAX: usize = 64 + CIRCUITS_PER_PEER_MAX;

const ACCEPTED: u8 = 1;

/// A transport over TCP alone, for a test peer that runs no [`Network`](crate::network::NetworkHandle).
#[cfg(feature = "testing")]
pub fn test_transport(
    identity: &Identity,
    gate: Arc<dyn AdmissionGate>,
    streams_max: usize,
) -> Result<Boxed<(PeerId, StreamMuxerBox)>, noise::Error> {
    let links = LinkTable::default();
    let tcp = TcpTransport::default();
    build_transport(identity, gate, links, tcp, None, None, streams_max)
}

/// Builds a node's transport, with `streams_max` streams per connection. Every connection passes `gate`, and then
/// reports its traffic to `links`. Fails if the identity cannot sign.
pub(crate) fn build_transport(
    identity: &Identity,
    gate: Arc<dyn AdmissionGate>,
    links: LinkTable,
    tcp: TcpTransport,
    circuits: Option<CircuitTransport>,
    web: Option<WebTransport>,
    streams_max: usize,
) -> Result<Boxed<(PeerId, StreamMuxerBox)>, noise::Error> {
    let secured = GatedNoise {
        noise: noise::Config::new(identity.keypair())?,
        gate,
        links,
        is_web: false,
    };
    let circuits = circuits.map_or_else(OptionalTransport::none, OptionalTransport::some);
    let sockets = add_layers(circuits.or_transport(tcp), secured.clone(), streams_max);
    let Some(web) = web else {
        return Ok(sockets);
    };
    let secured = GatedNoise {
        is_web: true,
        ..secured
    };
    let all = sockets
        .or_transport(add_layers(web, secured, streams_max))
        .map(|connection, _| connection.into_inner());
    Ok(BoundedHandshakes::new(all.boxed()).boxed())
}

fn add_layers<T>(
    transport: T,
    secured: GatedNoise,
    streams_max: usize,
) -> Boxed<(PeerId, StreamMuxerBox)>
where
    T: Transport + Send + Unpin + 'static,
    T::Output: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    T::Error: Send + Sync + 'static,
    T::Dial: Send + 'static,
    T::ListenerUpgrade: Send + 'static,
{
    transport
        .upgrade(Version::V1Lazy)
        .authenticate(secured)
        .multiplex(YamuxUpgrade { streams_max })
        .timeout(CONNECT_DEADLINE)
        .boxed()
}

/// The connection upgrade that runs the noise handshake, then the gate's messages.
#[derive(Clone)]
struct GatedNoise {
    noise: noise::Config,
    gate: Arc<dyn AdmissionGate>,
    links: LinkTable,
    /// Whether the connections come through a public URL.
    is_web: bool,
}

impl UpgradeInfo for GatedNoise {
    type Info = &'static str;
    type InfoIter = iter::Once<&'static str>;

    fn protocol_info(&self) -> Self::InfoIter {
        iter::once(PROTOCOL)
    }
}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> InboundConnectionUpgrade<T>
    for GatedNoise
{
    type Output = (PeerId, noise::Output<HookedStream<T, PeerTrafficReporter>>);
    type Error = UpgradeError;
    type Future = BoxFuture<'static, Result<Self::Output, UpgradeError>>;

    fn upgrade_inbound(self, socket: T, info: Self::Info) -> Self::Future {
        handshakes::record_protocol();
        with_deadline(async move {
            // The meter sits below the encryption, so that it sees the bytes of a message before that is complete.
            let meter = PeerTrafficReporter::default();
            let socket = meter.clone().wrap(socket);
            let (peer, mut channel) = self.noise.upgrade_inbound(socket, info).await?;
            let remote = node_of(&peer)?;
            let gate = &*self.gate;
            respond_to_hello(gate, remote, self.is_web, &mut channel).await?;
            if gate.is_newcomer() {
                send(&mut channel, &gate.hello(remote)).await?;
                let reply = receive(&mut channel).await?;
                accept_reply(gate, remote, &reply, &mut channel).await?;
            } else {
                expect_accepted(&mut channel).await?;
            }
            meter.report_to(self.links.link_to(remote));
            Ok((peer, channel))
        })
    }
}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> OutboundConnectionUpgrade<T>
    for GatedNoise
{
    type Output = (PeerId, noise::Output<HookedStream<T, PeerTrafficReporter>>);
    type Error = UpgradeError;
    type Future = BoxFuture<'static, Result<Self::Output, UpgradeError>>;

    fn upgrade_outbound(self, socket: T, info: Self::Info) -> Self::Future {
        with_deadline(async move {
            let meter = PeerTrafficReporter::default();
            let socket = meter.clone().wrap(socket);
            let (peer, mut channel) = self.noise.upgrade_outbound(socket, info).await?;
            let remote = node_of(&peer)?;
            let gate = &*self.gate;
            send(&mut channel, &gate.hello(remote)).await?;
            let reply = receive(&mut channel).await?;
            if gate.is_from_newcomer(&reply) {
                respond_to_hello(gate, remote, self.is_web, &mut channel).await?;
                expect_accepted(&mut channel).await?;
            } else {
                accept_reply(gate, remote, &reply, &mut channel).await?;
            }
            meter.report_to(self.links.link_to(remote));
            Ok((peer, channel))
        })
    }
}

async fn respond_to_hello<C: AsyncRead + AsyncWrite + Unpin>(
    gate: &dyn AdmissionGate,
    remote: NodeId,
    is_web: bool,
    channel: &mut C,
) -> Result<(), UpgradeError> {
    let hello = receive(channel).await?;
    let response = if is_web && let Some(reply) = gate.refusal_on_web(remote, &hello) {
        let admit = false;
        GateResponse { reply, admit }
    } else {
        gate.respond(remote, &hello).await
    };
    send(channel, &response.reply).await?;
    if !response.admit {
        // The remote reads the reply before it sees the end.
        channel.close().await?;
        return Err(UpgradeError::Denied);
    }
    Ok(())
}

async fn accept_reply<C: AsyncWrite + Unpin>(
    gate: &dyn AdmissionGate,
    remote: NodeId,
    reply: &[u8],
    channel: &mut C,
) -> Result<(), UpgradeError> {
    gate.accept(remote, reply)
        .map_err(|refusal| UpgradeError::Refused { remote, refusal })?;
    channel.write_all(&[ACCEPTED]).await?;
    Ok(channel.flush().await?)
}

async fn expect_accepted<C: AsyncRead + Unpin>(channel: &mut C) -> Result<(), UpgradeError> {
    let mut acceptance = [0];
    channel.read_exact(&mut acceptance).await?;
    if acceptance != [ACCEPTED] {
        return Err(UpgradeError::NotAccepted);
    }
    Ok(())
}

/// Runs the upgrade with a deadline. A panic in it, or in the gate, fails only this connection.
fn with_deadline<F, O>(upgrade: F) -> BoxFuture<'static, Result<O, UpgradeError>>
where
    F: Future<Output = Result<O, UpgradeError>> + Send + 'static,
{
    let caught = AssertUnwindSafe(timeout(UPGRADE_DEADLINE, upgrade)).catch_unwind();
    Box::pin(async move {
        let timed = caught.await.map_err(|_| UpgradeError::Panicked)?;
        timed.map_err(|_| UpgradeError::Deadline)?
    })
}

fn node_of(peer: &PeerId) -> Result<NodeId, UpgradeError> {
    NodeId::from_peer_id(peer).ok_or(UpgradeError::KeyType)
}

async fn send<C: AsyncWrite + Unpin>(channel: &mut C, message: &[u8]) -> Result<(), UpgradeError> {
    let len = u16::try_from(message.len())
        .ok()
        .filter(|len| usize::from(*len) <= GATE_MESSAGE_LEN_MAX)
        .ok_or(UpgradeError::Length(message.len()))?;
    channel.write_all(&len.to_be_bytes()).await?;
    channel.write_all(message).await?;
    channel.flush().await?;
    Ok(())
}

async fn receive<C: AsyncRead + Unpin>(channel: &mut C) -> Result<Vec<u8>, UpgradeError> {
    let mut len = [0; 2];
    channel.read_exact(&mut len).await?;
    let len = usize::from(u16::from_be_bytes(len));
    if len > GATE_MESSAGE_LEN_MAX {
        return Err(UpgradeError::Length(len));
    }
    let mut message = vec![0; len];
    channel.read_exact(&mut message).await?;
    Ok(message)
}

#[derive(Debug, Error)]
pub(crate) enum UpgradeError {
    /// Either side refused an outbound connection.
    #[error("{refusal}")]
    Refused {
        remote: NodeId,
        refusal: RefusalReason,
    },
    /// Our gate refused a hello and sent the reason.
    #[error("the remote is not admitted")]
    Denied,
    /// The remote refused our reply.
    #[error("the remote did not accept the answer")]
    NotAccepted,
    #[error("message of {0} bytes is too long")]
    Length(usize),
    #[error("the remote's key is not an ed25519 one")]
    KeyType,
    #[error("handshake not complete within {} s", UPGRADE_DEADLINE.as_secs())]
    Deadline,
    #[error("panic")]
    Panicked,
    #[error("handshake")]
    Noise(#[from] noise::Error),
    #[error("read or write")]
    Io(#[from] io::Error),
}

#[cfg(test)]
pub(crate) mod tests;
