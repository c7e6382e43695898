//! The advice that both the command line and the web page give. The page gets it from `GET advice`, so that the two
//! cannot differ. Text in backticks is a command or a setting.

use serde::Serialize;

use crate::api::command_hints::quote;
use crate::api::tickets::TicketView;
use crate::api::token::CachePattern;
use crate::api::{InviteRequest, NodeId, Role};

/// The texts of this module, for the web page.
#[derive(Serialize)]
pub(crate) struct PageAdvice {
    office_commands: String,
    what_leaves: &'static str,
    trust: &'static str,
    loopback_address: &'static str,
    needed_paths: &'static str,
    module_for_public_cache: String,
    module_for_private_cache: String,
}

impl PageAdvice {
    pub(crate) fn new() -> Self {
        Self {
            office_commands: office_commands(),
            what_leaves: WHAT_LEAVES,
            trust: TRUST,
            loopback_address: LOOPBACK_ADDRESS,
            needed_paths: NEEDED_PATHS,
            module_for_public_cache: add_to_module("the cache", true),
            module_for_private_cache: add_to_module("the cache", false),
        }
    }
}

/// The commands that set up an office.
pub fn office_commands() -> String {
    format!(
        "# on the machine that stays on
sudo attic-node install {OFFICE_OPTIONS} --copies all
sudo attic-node cache configure main --retention-period 30d
sudo attic-node invite --write main --uses 10
# on each laptop; it asks for the ticket that invite has printed
sudo attic-node install - {OFFICE_OPTIONS} {LAPTOP_CAP}"
    )
}

/// The command that sets a machine up. It has the options of an office if the invitation allows them. It reads the
/// ticket from standard input, because sudo logs its arguments.
pub fn install_command(invitation: &InviteRequest) -> String {
    let command = "sudo attic-node install -".to_owned();
    if invitation.write.iter().any(|cache| cache == "main") {
        format!("{command} {OFFICE_OPTIONS} {LAPTOP_CAP}")
    } else {
        command
    }
}

/// The command that prints a ticket with the terms of this one, which is valid for `days`.
pub(crate) fn invite_command(ticket: &TicketView, days: u64) -> String {
    let mut command = "attic-node invite".to_owned();
    if ticket.role == Role::Keeper {
        command += " --role keeper";
    }
    if ticket.role == Role::Keeper || ticket.read != [CachePattern::PUBLIC] {
        for pattern in &ticket.read {
            command += &format!(" --read={}", quote(pattern));
        }
    }
    for pattern in &ticket.write {
        command += &format!(" --write {}", quote(pattern));
    }
    if ticket.no_key {
        command += " --no-key";
    }
    if let Some(person) = &ticket.person {
        command += &format!(" --for={}", quote(person));
    }
    match ticket.uses_left {
        Some(uses) => format!("{command} --expires {days}d --uses {uses}"),
        None => format!("{command} --expires {days}d --open"),
    }
}

/// How to use `cache` with the module for NixOS or nix-darwin. It names no key, since that would never be updated.
pub fn add_to_module(cache: &str, is_public: bool) -> String {
    let option = if is_public {
        "followCaches"
    } else {
        "privateCaches"
    };
    format!("add {cache} to `services.attic-node.{option}`, and rebuild")
}

/// The arguments that add `cache` to a member's `--read` or `--write`. The option replaces the list, so they repeat the
/// `present` patterns.
pub fn add_right(node: NodeId, option: &str, present: &[impl ToString], cache: &str) -> String {
    let mut arguments = format!("member set {node}");
    for pattern in present.iter().map(ToString::to_string) {
        if pattern != cache {
            arguments += &format!(" {option}={}", quote(&pattern));
        }
    }
    format!("{arguments} {option}={cache}")
}

/// The command that lets a member write `cache`, for a caller that does not know the member's rights.
pub fn allow_writing(cache: &str) -> String {
    format!(
        "`sudo attic-node member set NODE --write {cache}`, with one more --write for each cache that NODE writes already"
    )
}

/// The short version of the README's table.
pub const WHAT_LEAVES: &str = "What a laptop builds from a `src` goes to the team, with all that it copies or refers \
    to. Dotfiles, systems, images and working trees stay, and so do build logs unless you ask for them.";
/// What the members of an office allow each other.
pub const TRUST: &str = "Members learn which programs the others have, and anybody who can use Nix on one member \
    can run code on all the others.";
/// Accompanies a URL on the loopback interface.
pub const LOOPBACK_ADDRESS: &str = "Only the node's own machine reaches it at this address. For other machines, set \
    `http.listen` to an address that they reach, and use that address.";
/// Precedes the paths that a removal would break.
pub const NEEDED_PATHS: &str =
    "These paths need what you remove, so Nix could no longer fetch them:";

const OFFICE_OPTIONS: &str = "--share-store --push main --build-once";
const LAPTOP_CAP: &str = "--size-cap 50GiB";
