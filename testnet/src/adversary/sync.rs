//! Log sync messages and false responses.

use attic_p2p::identity::Identity;
use attic_p2p::log::{LogStore, MemoryLog};
use attic_p2p::reconcile::{AbbreviatedTip, GROUPS, SyncRequest, SyncResponse};
use bytes::Bytes;

use super::mode::AdversaryMode;

/// Wraps a sync message in the nodes' message envelope.
///
/// **Shape**: postcard of an enum's first variant with bytes in it.
pub(super) fn wrap(bytes: &[u8]) -> Bytes {
    postcard::to_vec(&(0u8, bytes)).expect("plain data").into()
}

/// The inverse of [`wrap`]; `None` for other messages.
pub(super) fn unwrap(bytes: &[u8]) -> Option<Bytes> {
    match postcard::from_bytes::<(u8, &[u8])>(bytes) {
        Ok((0, inner)) => Some(Bytes::copy_from_slice(inner)),
        Ok(_) | Err(_) => None,
    }
}

/// Prompts the receiver to send a sync request back.
pub(super) fn hello() -> Bytes {
    let summary = 0x0bad;
    let sync_back = true;
    SyncRequest::Hello { summary, sync_back }.encode()
}

/// A false response, if `mode` calls for it.
pub(super) fn false_reply(
    mode: AdversaryMode,
    request: &Bytes,
    log: &MemoryLog,
    me: &Identity,
) -> Option<Bytes> {
    let request = SyncRequest::decode(request).ok()?;
    match (mode, request) {
        (AdversaryMode::GarbageSync, _) => Some(Bytes::from(vec![0xa5; 200_000])),
        (AdversaryMode::OversizedSync | AdversaryMode::ReplaySync, SyncRequest::Hello { .. }) => {
            Some(differs())
        }
        (AdversaryMode::OversizedSync | AdversaryMode::ReplaySync, SyncRequest::Tips { .. }) => {
            Some(inflated_tips(log, me))
        }
        (AdversaryMode::OversizedSync, SyncRequest::Pull { .. }) => {
            // An invalid segment of the maximum encodable length.
            let long = Bytes::from(vec![7; usize::from(u16::MAX)]);
            Some(SyncResponse::Segments(vec![long]).encode())
        }
        (AdversaryMode::ReplaySync, SyncRequest::Pull { .. }) => {
            let oldest = log.nodes().into_iter().filter_map(|node| {
                let (first, _) = log.range(node)?;
                log.read(node, first).ok().flatten()
            });
            Some(SyncResponse::Segments(oldest.collect()).encode())
        }
        _ => None,
    }
}

fn differs() -> Bytes {
    let groups = Some(vec![0x0bad; GROUPS]);
    SyncResponse::Hello {
        yours: 0,
        groups,
        is_joining: false,
    }
    .encode()
}

/// Advertises tips beyond the real end of other nodes' logs.
fn inflated_tips(log: &MemoryLog, me: &Identity) -> Bytes {
    let others = log.nodes().into_iter().filter(|node| *node != me.node_id());
    let tips = others.map(|node| AbbreviatedTip {
        node,
        seq: log.range(node).map_or(1, |(_, last)| last) + 1000,
        id: [0xbd; 8],
    });
    let tips = tips.collect();
    SyncResponse::Tips { tips, left: 0 }.encode()
}
