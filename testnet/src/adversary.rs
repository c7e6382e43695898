//! A member of a cluster that misbehaves: `testnet adversary`.
//!
//! It joins with a real ticket, gets a real certificate, follows the logs, and claims to hold every
//! NAR. It then acts out its [`AdversaryMode`] until killed. It runs as a separate process and shares only
//! the wire with the nodes.

use std::error::Error;
use std::sync::Arc;

use attic_p2p::identity::Identity;
use attic_p2p::membership::gate::MemberGate;
use attic_p2p::membership::ticket::Ticket;
use attic_p2p::network::{GossipTopic, NetworkHandle, NetworkOptions};
use clap::Args;

use self::admission::AdversaryGateState;
use self::member::AdversaryMember;
pub use self::mode::AdversaryMode;

mod admission;
mod bulk;
mod forge;
mod member;
mod mode;
mod pull;
mod raw;
mod store;
mod sync;

/// Arguments of `testnet adversary`.
#[derive(Args, Clone, Debug)]
pub struct AdversaryArgs {
    /// Ticket to join with
    #[arg(long)]
    pub ticket: String,
    /// Key seed, for a predictable node id
    #[arg(long)]
    pub seed: u8,
    /// Listen address
    #[arg(long, default_value = "/ip4/0.0.0.0/tcp/7746")]
    pub listen: libp2p::Multiaddr,
    /// Kind of misbehaviour
    #[arg(value_enum)]
    pub mode: AdversaryMode,
}

/// The key of the adversary with this seed.
pub fn identity(seed: u8) -> Identity {
    Identity::from_seed([seed; 32])
}

/// Joins and misbehaves. Ends only when it cannot join, or its network ends.
pub async fn run(args: AdversaryArgs) -> Result<(), Box<dyn Error>> {
    let ticket: Ticket = args.ticket.trim().parse()?;
    let identity = identity(args.seed);
    let cluster = ticket.genesis().cluster_id();
    let topic = GossipTopic::new(format!("attic-node/{cluster}/log"));
    let admission = AdversaryGateState::new(&identity, &ticket);
    let addresses: Vec<libp2p::Multiaddr> = { ticket.addresses() }
        .iter()
        .filter_map(|address| address.multiaddr().parse().ok())
        .collect();
    let options = NetworkOptions {
        listen: vec![args.listen],
        peers: addresses.clone(),
        mdns: true,
        topics: vec![topic.clone()],
        agent: format!("attic-node/6.6.6 adversary-{}", args.mode.name()),
        seed: args.seed.into(),
        ..NetworkOptions::default()
    };
    let gate = Arc::new(MemberGate::new(admission.clone()));
    let (network, inbox) = NetworkHandle::start(options, gate.clone(), identity.clone())?;
    let certificate = admission.certificate().await;
    println!("joined as {}", identity.node_id());
    let mut member = AdversaryMember::new(
        &identity,
        &ticket,
        certificate,
        (network, inbox),
        topic,
        args.mode,
    )?;
    match args.mode {
        AdversaryMode::Streams | AdversaryMode::SlowLoris => {
            member.until_known().await;
            member.network.shutdown().await;
            raw::run(args.mode, &identity, gate, &addresses).await
        }
        _ => member.run().await,
    }
}
