//! `revoke`: permanently removes a member from the cluster, or all that a person has, and says what else must be done.

use attic_node_core::api::caveats::Caveat;
use attic_node_core::api::pushers::KnownNode;
use attic_node_core::api::tickets::RevocationPlan;
use attic_node_core::api::{NodeId, PeerView, RevokeReply};
use serde_json::{Value, json};

use self::person::Belongings;
use self::theft::TheftRecovery;
use crate::args::cluster::RevokeArgs;
use crate::client::Client;
use crate::context::Context;
use crate::exit::Result;
use crate::input::members::{find_known, find_member, name_of, require_cluster};
use crate::show::caveats::show_caveats;
use crate::show::cluster::{describe_machine, name_or_id};
use crate::ui::{Ui, unix_now};

mod person;
mod theft;

pub(super) async fn run(context: &Context, args: &RevokeArgs) -> Result<()> {
    let ui = &context.ui;
    let client = context.client()?;
    let peers = require_cluster(&client, client.peers().await?).await?;
    let person = match &args.person {
        Some(name) => Some(Belongings::find(&client, name).await?),
        None => None,
    };
    let machines = match (&person, &args.peer) {
        (Some(person), _) => person.machines.clone(),
        (None, Some(text)) => vec![find_machine(&client, &peers, text, args.stolen).await?],
        (None, None) => unreachable!("the parser requires one of them"),
    };
    let nodes: Vec<NodeId> = machines.iter().map(|machine| machine.node).collect();
    let mut plans = Vec::new();
    for node in &nodes {
        plans.push(client.revocation_plan(node).await?);
    }
    let theft = args
        .stolen
        .then(|| TheftRecovery::new(&nodes, &plans, args));
    let announced = announce(ui, &nodes, &plans);
    let question = match (&person, &theft) {
        (_, Some(theft)) => {
            let whom = person
                .as_ref()
                .map_or_else(|| describe_machine(&machines[0]), Belongings::describe);
            theft.show_plan(ui, &whom);
            "Take these steps? They cannot be undone.".to_owned()
        }
        (Some(person), None) => format!("Revoke {} for good?", person.describe()),
        (None, None) => format!(
            "Revoke {}? It can never rejoin under this id.",
            describe_machine(&machines[0])
        ),
    };
    ui.confirm(args.confirm, question)?;

    let mut caveats = Vec::new();
    if let Some(person) = &person {
        caveats = person
            .end_tickets_and_tokens(ui, &client, args.json.json)
            .await?;
    }
    let caches = client.caches().await.unwrap_or_default();
    let mut reports = Vec::new();
    for machine in &machines {
        let node = machine.node;
        let mut reply = client.revoke(&node).await?;
        reports.push(json_report(node, &reply));
        if !args.json.json {
            show_revoked(ui, machine, &reply);
        }
        if theft.is_some() {
            // The steps that follow deal with the keys and the paths.
            reply.keys_to_rotate.clear();
            reply.without_copy = Default::default();
        } else if reply.keys_to_rotate.is_empty()
            && peers.iter().any(|peer| peer.node == node && peer.no_key)
        {
            ui.hint(format_args!("it never had a signing key, and its builds stay; only if you distrust them, as after a theft, remove them with `attic-node quarantine CACHE --by-member {node}`"));
        }
        add_new(&mut caveats, reply.caveats(node, &caches));
    }
    caveats.retain(|caveat| !announced.contains(caveat));
    show_caveats(ui, &caveats);
    match (theft, person) {
        (Some(theft), _) => theft.run(context, &client).await,
        (None, _) if !args.json.json => Ok(()),
        (None, Some(person)) => ui.json(
            &json!({ "person": person.name, "tickets": person.tickets, "machines": reports }),
        ),
        (None, None) => ui.json(&reports[0]),
    }
}

/// The recovery from a theft can be repeated, so it also finds a machine that is revoked already.
async fn find_machine(
    client: &Client,
    peers: &[PeerView],
    text: &str,
    is_stolen: bool,
) -> Result<KnownNode> {
    let found = find_member(peers, text);
    let is_unlisted = !found
        .as_ref()
        .is_ok_and(|node| name_of(peers, *node).is_some());
    if is_stolen
        && is_unlisted
        && let Some(cache) = client.caches().await?.iter().find(|cache| cache.shared)
    {
        let known = client.known_nodes(&cache.name).await?;
        let node = find_known(&known, text)?;
        let named = known.into_iter().find(|known| known.node == node);
        return Ok(named.unwrap_or(KnownNode { node, name: None }));
    }
    let node = found?;
    let name = name_of(peers, node).map(str::to_owned);
    Ok(KnownNode { node, name })
}

/// Shows and returns the consequences that the user must know before the question.
fn announce(ui: &Ui, nodes: &[NodeId], plans: &[RevocationPlan]) -> Vec<Caveat> {
    let mut caveats = Vec::new();
    for plan in plans {
        add_new(&mut caveats, plan.caveats(nodes, unix_now()));
    }
    show_caveats(ui, &caveats);
    caveats
}

/// The machines of one person have many caveats in common.
fn add_new(caveats: &mut Vec<Caveat>, mut more: Vec<Caveat>) {
    more.retain(|caveat| !caveats.contains(caveat));
    caveats.extend(more);
}

fn show_revoked(ui: &Ui, machine: &KnownNode, reply: &RevokeReply) {
    let member = name_or_id(ui, machine.node, machine.name.as_deref());
    if reply.unheard {
        ui.note(format_args!("Revoked {member}, so far only on this node"));
    } else {
        ui.note(format_args!(
            "✅ Revoked {member}; no node of the cluster talks to it any more"
        ));
    }
}

fn json_report(node: NodeId, reply: &RevokeReply) -> Value {
    json!({
        "node": node.to_string(), "tickets_withdrawn": reply.tickets_withdrawn, "caches": reply.caches,
        "keys_to_rotate": reply.keys_to_rotate, "was_admin": reply.was_admin,
        "open_tickets": reply.open_tickets, "unheard": reply.unheard,
        "without_copy": reply.without_copy, "lacks_keeper": reply.lacks_keeper,
    })
}
