//! Answers queries from the administrators' [notes](crate::membership::admin_note).

use std::collections::BTreeMap;

use crate::directory::Directory;
use crate::directory::changes::DirectoryChange;
use crate::directory::views::{TeamMark, TicketHistory};
use crate::ids::{CacheId, NodeId};
use crate::membership::admin_note::{AdminFact, AdminNote, NoteSubject};
use crate::signed::Signed;

impl Directory {
    /// Returns `None` for a cache that was never marked.
    pub fn team_mark(&self, cache: CacheId) -> Option<TeamMark> {
        match self.admin_note(NoteSubject::TeamCache(cache))?.value().fact {
            AdminFact::TeamCache {
                version, is_set, ..
            } => Some(TeamMark { version, is_set }),
            _ => None,
        }
    }

    /// Whether a cache of the cluster is or was marked as a team cache, so that members must keep visitors from it.
    pub fn has_team_marks(&self) -> bool {
        let mut subjects = self.admin_notes.subjects();
        // These subjects sort first.
        while let Some(NoteSubject::TeamCache(cache)) = subjects.next() {
            if self.live_cache(*cache).is_some() {
                return true;
            }
        }
        false
    }

    /// The history of each ticket of which a note or a certificate speaks.
    pub fn tickets(&self) -> BTreeMap<NodeId, TicketHistory> {
        let notes = self.admin_notes.iter();
        let noted = notes.map(|(_, _, carried)| carried.value.value().fact.clone());
        let mut tickets = BTreeMap::<_, TicketHistory>::new();
        for fact in noted.chain(self.open_ticket_uses()) {
            match fact {
                AdminFact::TicketFor {
                    ticket,
                    person,
                    not_after,
                } => {
                    let history = tickets.entry(ticket).or_default();
                    history.person = Some(person);
                    history.not_after = Some(not_after);
                }
                AdminFact::UsedBy { ticket, node } => {
                    tickets.entry(ticket).or_default().nodes.insert(node);
                }
                AdminFact::UsedByJobs { ticket } => {
                    tickets.entry(ticket).or_default().is_used_by_jobs = true;
                }
                AdminFact::TeamCache { .. } => {}
            }
        }
        tickets
    }

    /// The uses of open tickets that the certificates in the logs show. A node's heartbeat tells whether it is a job.
    pub fn open_ticket_uses(&self) -> impl Iterator<Item = AdminFact> {
        self.members.iter().filter_map(|(&node, _, carried)| {
            let ticket = carried.value.value().open_ticket()?.key;
            Some(if self.presence(node)?.is_temporary {
                AdminFact::UsedByJobs { ticket }
            } else {
                AdminFact::UsedBy { ticket, node }
            })
        })
    }

    /// Whether a log has a note on the subject of `fact`.
    pub fn has_note_on(&self, fact: &AdminFact) -> bool {
        self.admin_note(fact.subject()).is_some()
    }

    pub(super) fn admin_note(&self, subject: NoteSubject) -> Option<&Signed<AdminNote>> {
        Some(&self.admin_notes.of(&subject).next()?.value)
    }

    /// Notes about tickets are only read on request, so nothing has to react to them.
    pub(super) fn report_note(&mut self, subject: NoteSubject) {
        if let NoteSubject::TeamCache(cache) = subject {
            self.changes.add(DirectoryChange::Cache(cache));
        }
    }
}
