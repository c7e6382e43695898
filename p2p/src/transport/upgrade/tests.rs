//! Tests of the timeout and the message limit of the connection handshake.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures::future::ready;
use libp2p::Multiaddr;
use libp2p::core::Endpoint;
use libp2p::core::transport::{DialOpts, PortUse};

use super::*;

/// A gate that admits everybody.
pub(crate) struct OpenGate;

impl AdmissionGate for OpenGate {
    fn hello(&self, _: NodeId) -> Vec<u8> {
        Vec::new()
    }

    fn respond(&self, _: NodeId, _: &[u8]) -> BoxFuture<'_, GateResponse> {
        let reply = Vec::new();
        let admit = true;
        ready(GateResponse { reply, admit }).boxed()
    }

    fn accept(&self, _: NodeId, _: &[u8]) -> Result<(), RefusalReason> {
        Ok(())
    }
}

/// A connection to `address` that keeps to no limit of ours.
pub(crate) async fn connect(seed: u8, address: Multiaddr) -> StreamMuxerBox {
    let identity = Identity::from_seed([seed; 32]);
    let mut transport = test_transport(&identity, Arc::new(OpenGate), 2000).unwrap();
    let opts = DialOpts {
        role: Endpoint::Dialer,
        port_use: PortUse::New,
    };
    transport.dial(address, opts).unwrap().await.unwrap().1
}

/// A peer that connects and sends nothing.
struct SilentPeer;

impl AsyncRead for SilentPeer {
    fn poll_read(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        _: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        Poll::Pending
    }
}

impl AsyncWrite for SilentPeer {
    fn poll_write(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Poll::Ready(Ok(buf.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_close(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

#[tokio::test(start_paused = true)]
async fn silent_peer_times_out() {
    let secured = GatedNoise {
        links: LinkTable::default(),
        noise: noise::Config::new(Identity::from_seed([1; 32]).keypair()).unwrap(),
        gate: Arc::new(OpenGate),
        is_web: false,
    };
    let begun = tokio::time::Instant::now();
    let listened = secured.clone().upgrade_inbound(SilentPeer, PROTOCOL).await;
    assert!(matches!(listened, Err(UpgradeError::Deadline)));
    let dialed = secured.upgrade_outbound(SilentPeer, PROTOCOL).await;
    assert!(matches!(dialed, Err(UpgradeError::Deadline)));
    assert!(begun.elapsed() < UPGRADE_DEADLINE * 2 + Duration::from_secs(1));
}

#[tokio::test]
async fn messages_have_a_bound_both_ways() {
    use futures::io::Cursor;

    let longest = vec![7; GATE_MESSAGE_LEN_MAX];
    let mut channel = Cursor::new(Vec::new());
    send(&mut channel, &longest).await.unwrap();
    channel.set_position(0);
    assert_eq!(receive(&mut channel).await.unwrap(), longest);

    let mut channel = Cursor::new(Vec::new());
    for len in [GATE_MESSAGE_LEN_MAX + 1, 65_536 + 1] {
        let sent = send(&mut channel, &vec![7; len]).await;
        assert!(matches!(sent, Err(UpgradeError::Length(_))));
    }
    assert!(channel.get_ref().is_empty());
    let mut channel = Cursor::new(vec![0xff; 70_000]);
    let received = receive(&mut channel).await;
    assert!(matches!(received, Err(UpgradeError::Length(65_535))));
}
