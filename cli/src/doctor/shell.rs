//! Recognises shells and generated files, which unattended pushes leave out. Blocking.

use std::collections::BTreeSet;

use attic_node_core::nix_store::derivation::{allows_substitutes, inputs, is_shell};
use attic_node_core::nix_store::holds::facts::Kind;
use attic_node_core::nix_store::holds::kind::Classifier;
use attic_node_core::nix_store::input_store::InputStore;
use attic_store::StorePath;

use crate::nix::{Extent, LocalStore, NixError};

/// The packages that a shell names. `None` for any other derivation.
pub(super) fn tools_if_left_out(derivation: &StorePath) -> Option<Vec<StorePath>> {
    let store = LocalStore::assumed();
    let text = store.derivation(derivation)?;
    if !is_shell(&text) {
        return None;
    }
    let mut classifier = Classifier::new(&store);
    let mut tools = BTreeSet::new();
    let mut seen = BTreeSet::new();
    let mut todo = vec![text];
    while let Some(text) = todo.pop() {
        for (input, names) in inputs(&text) {
            let input = StorePath::parse_full(&store.store_dir, input).ok()?;
            let text = store.derivation(&input)?;
            if !matches!(classifier.of_unbuilt(&text), Kind::Generated | Kind::Shell) {
                let names: Vec<String> = names.into_iter().map(str::to_owned).collect();
                tools.extend(
                    store
                        .outputs_named(&input, &names)
                        .ok()?
                        .unwrap_or_default(),
                );
            } else if !allows_substitutes(&text) && seen.insert(input) {
                // Nix builds it in any case, and so needs its inputs.
                todo.push(text);
            }
        }
    }
    Some(tools.into_iter().collect())
}

/// Whether this machine has the path, and `--packages-only` would leave it out.
pub(super) fn is_generated(path: &StorePath) -> Result<bool, NixError> {
    let store = LocalStore::system();
    let found = store
        .query(&BTreeSet::from([path.clone()]), Extent::Paths)?
        .paths
        .pop();
    Ok(found.is_some_and(|local| Classifier::new(&store).of_path(local.into()) == Kind::Generated))
}
