//! A random dependency graph of numbered derivations for the build simulation. The last one depends on all others.

use std::time::Duration;

use attic_p2p::ids::BuildId;

use crate::seed::TestRng;

pub(super) struct DerivationGraph(Vec<Derivation>);

struct Derivation {
    inputs: Vec<usize>,
    time: Duration,
}

impl DerivationGraph {
    pub(super) fn random(random: &mut TestRng) -> DerivationGraph {
        let count = 20 + random.below(12) as usize;
        let derivation = |number: usize| Derivation {
            inputs: (0..number)
                .filter(|_| number + 1 == count || random.chance(0.03))
                .collect(),
            time: Duration::from_millis(2000 + random.below(6000)),
        };
        DerivationGraph((0..count).map(derivation).collect())
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn id(&self, number: usize) -> BuildId {
        BuildId::from_bytes([number as u8; 16])
    }

    pub(super) fn inputs(&self, number: usize) -> &[usize] {
        &self.0[number].inputs
    }

    pub(super) fn time(&self, number: usize) -> Duration {
        self.0[number].time
    }

    /// The time that one machine takes, which gives each derivation in turn its first free slot.
    pub(super) fn time_with_slots(&self, slots: usize) -> Duration {
        let mut free_at = vec![Duration::ZERO; slots];
        let mut ends = Vec::new();
        for derivation in &self.0 {
            free_at.sort();
            let inputs = derivation.inputs.iter().map(|input| ends[*input]);
            free_at[0] = inputs.fold(free_at[0], Duration::max) + derivation.time;
            ends.push(free_at[0]);
        }
        ends.last().copied().unwrap_or_default()
    }
}
