//! Prints what an operation could not do, in the node's words.

use attic_node_core::api::caveats::{Caveat, CaveatKind, WithCaveats};

use crate::ui::Ui;

/// Prints the caveats, and returns the reply.
pub(crate) fn after_caveats<T>(ui: &Ui, response: WithCaveats<T>) -> T {
    show_caveats(ui, &response.caveats);
    response.reply
}

pub(crate) fn show_caveats(ui: &Ui, caveats: &[Caveat]) {
    for Caveat { kind, text } in caveats {
        match kind {
            CaveatKind::Warning => ui.warn(text),
            CaveatKind::Item => ui.note(format_args!("  {text}")),
            CaveatKind::Hint => ui.hint(text),
        }
    }
}
