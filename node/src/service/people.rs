//! Says whose a machine is. An administrator names a person for a ticket, and all machines that use it are that person's.

use std::collections::BTreeMap;

use attic_p2p::ids::NodeId;

use crate::api::failure::Failure;
use crate::api::pushers::KnownNode;
use crate::api::tickets::{Person, is_same_person};
use crate::cluster::membership::members::now;
use crate::cluster::ticket_uses::ticket_histories;
use crate::service::cluster::Cluster;

/// Returns the name without the white space around it.
pub(super) fn check_name(name: &str) -> Result<String, Failure> {
    let name = name.trim();
    if !(1..=NAME_LEN_MAX).contains(&name.chars().count()) || name.contains(char::is_control) {
        return Err(Failure::bad_request(format!(
            "a person's name has 1 to {NAME_LEN_MAX} characters, on one line and without control characters"
        )));
    }
    Ok(name.to_owned())
}

pub(crate) fn list(cluster: &Cluster) -> Vec<Person> {
    let revocations = &cluster.context.members.view().revocations;
    let mut people: Vec<Person> = Vec::new();
    for (ticket, history) in ticket_histories(&cluster.context) {
        let Some(name) = history.person else {
            continue;
        };
        let person = match people
            .iter()
            .position(|person| is_same_person(&person.name, &name))
        {
            Some(index) => &mut people[index],
            None => people.push_mut(Person {
                name,
                ..Person::default()
            }),
        };
        person
            .machines
            .extend(history.nodes.iter().map(|node| known_node(cluster, *node)));
        person.machines.sort();
        person.machines.dedup();
        if Some(now()) <= history.not_after && !revocations.is_withdrawn(ticket) {
            person.tickets.push(ticket.to_string());
        }
    }
    people.sort_by_key(|person| person.name.to_lowercase());
    people
}

/// The names for each machine. It has several if it has used the tickets of several people.
pub(crate) fn by_machine(cluster: &Cluster) -> BTreeMap<NodeId, Vec<String>> {
    let mut names = BTreeMap::<_, Vec<_>>::new();
    for person in list(cluster) {
        for machine in &person.machines {
            names
                .entry(machine.node)
                .or_default()
                .push(person.name.clone());
        }
    }
    names
}

pub(super) fn known_node(cluster: &Cluster, node: NodeId) -> KnownNode {
    let name = cluster.member.label_of(node).name;
    KnownNode { node, name }
}

const NAME_LEN_MAX: usize = 64;
