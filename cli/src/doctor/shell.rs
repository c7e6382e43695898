//! Recognises a shell whose environment unattended pushes leave out. Blocking.

use attic_node_core::nix_store::derivation::{inputs, records_shell, sources};
use attic_node_core::nix_store::input_store::InputStore;
use attic_store::StorePath;

use crate::nix::LocalStore;

/// The tools of a shell that refers to a source directory. `None` for any other derivation.
pub(super) fn tools_if_left_out(derivation: &StorePath) -> Option<Vec<StorePath>> {
    let store = LocalStore::assumed();
    let parse = |path: &str| StorePath::parse_full(&store.store_dir, path).ok();
    let text = store.derivation(derivation)?;
    if !records_shell(&text) {
        return None;
    }
    let sources = store
        .closure(&sources(&text).filter_map(parse).collect())
        .ok()?;
    if !sources
        .iter()
        .any(|source| store.is_directory(&source.info.path))
    {
        return None;
    }
    let mut tools = Vec::new();
    for (input, names) in inputs(&text) {
        let names: Vec<String> = names.into_iter().map(str::to_owned).collect();
        let outputs = store.outputs_named(&parse(input)?, &names).ok()?;
        tools.extend(outputs.unwrap_or_default());
    }
    Some(tools)
}
