//! Prints what an operation could not do, in the node's words.

use attic_node_core::api::caveats::{Caveat, CaveatKind};

use crate::ui::Ui;

pub(crate) fn show_caveats(ui: &Ui, caveats: &[Caveat]) {
    for Caveat { kind, text } in caveats {
        match kind {
            CaveatKind::Warning => ui.warn(text),
            CaveatKind::Item => ui.note(format_args!("  {text}")),
            CaveatKind::Hint => ui.hint(text),
        }
    }
}
