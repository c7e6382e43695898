//! `revoke --for`: finds what a person has, and ends the tickets and tokens among it.

use std::collections::BTreeSet;

use attic_node_core::api::caveats::Caveat;
use attic_node_core::api::pushers::KnownNode;
use attic_node_core::api::tickets::{TicketRevoke, is_same_person};
use attic_node_core::api::token::TokenRevoke;

use crate::client::Client;
use crate::exit::{CliError, Result};
use crate::format::count;
use crate::show::cluster::{describe_machine, warn_of_unaware};
use crate::ui::{Ui, inline};

/// The machines, tickets and tokens of one person.
pub(super) struct Belongings {
    pub(super) name: String,
    pub(super) machines: Vec<KnownNode>,
    pub(super) tickets: Vec<String>,
    /// The spellings of the name that tokens may have as their subject.
    subjects: BTreeSet<String>,
}

impl Belongings {
    /// Fails for a name that no ticket and no token of this node has, since it is probably misspelt.
    pub(super) async fn find(client: &Client, name: &str) -> Result<Self> {
        let people = client.people().await?;
        let person = people
            .iter()
            .find(|person| is_same_person(&person.name, name));
        let tokens = client.tokens().await?.into_iter();
        let mut subjects: BTreeSet<String> = tokens.map(|token| token.subject).collect();
        subjects.retain(|subject| is_same_person(subject, name));
        if person.is_none() && subjects.is_empty() {
            let known: Vec<String> = people.iter().map(|person| inline(&person.name)).collect();
            let hint = if known.is_empty() {
                "only `invite --for NAME` names a person, so revoke each machine by its name in `attic-node peers`".to_owned()
            } else {
                format!("there are tickets for {}", known.join(", "))
            };
            return Err(CliError::Incomplete(format!(
                "no ticket or token is for \"{}\": {hint}",
                inline(name)
            )));
        }
        let person = person.cloned().unwrap_or_default();
        let spellings = [person.name.as_str(), name.trim()].into_iter();
        subjects.extend(spellings.filter(|name| !name.is_empty()).map(str::to_owned));
        Ok(Self {
            name: if person.name.is_empty() {
                name.trim().to_owned()
            } else {
                person.name
            },
            machines: person.machines,
            tickets: person.tickets,
            subjects,
        })
    }

    pub(super) fn describe(&self) -> String {
        let name = inline(&self.name);
        let machines: Vec<String> = self.machines.iter().map(describe_machine).collect();
        match machines.as_slice() {
            [] => format!("all tickets and tokens of {name}, who has no machine"),
            _ => format!(
                "{}, and all tickets and tokens of {name}",
                machines.join(", ")
            ),
        }
    }

    /// This comes before the machines, so that no new one can join meanwhile. Returns the caveats.
    pub(super) async fn end_tickets_and_tokens(
        &self,
        ui: &Ui,
        client: &Client,
        is_quiet: bool,
    ) -> Result<Vec<Caveat>> {
        let mut unaware = Vec::new();
        for id in &self.tickets {
            unaware = client
                .revoke_ticket(&TicketRevoke::Id(id.clone()))
                .await?
                .unheeding;
        }
        // The spellings all have the same caveats.
        let mut caveats = Vec::new();
        for subject in &self.subjects {
            caveats = client
                .revoke_token(&TokenRevoke::Subject(subject.clone()))
                .await?;
        }
        if !is_quiet {
            let tickets = count(self.tickets.len() as u64, "ticket");
            ui.note(format_args!(
                "✅ Withdrew {tickets}, and revoked all tokens of {}",
                inline(&self.name)
            ));
        }
        unaware.retain(|member| self.machines.iter().all(|own| own.node != member.node));
        warn_of_unaware(ui, &unaware);
        Ok(caveats)
    }
}
