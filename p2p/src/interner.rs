//! Assigns small numbers to the long ids of nodes, caches and packs, so that index rows stay small.

use std::collections::BTreeMap;

/// A two-way map between names of type `N` and numbers of type `I`. A released number is reused.
#[derive(Clone, Debug)]
pub(crate) struct Interner<N, I> {
    pub(crate) names: Vec<N>,
    numbers: BTreeMap<N, I>,
    free: Vec<I>,
    len_max: usize,
}

impl<N: Copy + Ord, I: Copy + Into<u32> + TryFrom<usize>> Default for Interner<N, I> {
    fn default() -> Interner<N, I> {
        Interner::new(usize::MAX)
    }
}

impl<N: Copy + Ord, I: Copy + Into<u32> + TryFrom<usize>> Interner<N, I> {
    pub(crate) fn new(len_max: usize) -> Interner<N, I> {
        Interner {
            names: Vec::new(),
            numbers: BTreeMap::new(),
            free: Vec::new(),
            len_max,
        }
    }

    pub(crate) fn number(&self, name: &N) -> Option<I> {
        self.numbers.get(name).copied()
    }

    pub(crate) fn name(&self, number: I) -> N {
        self.names[number.into() as usize]
    }

    pub(crate) fn is_full(&self) -> bool {
        self.numbers.len() >= self.len_max
    }

    /// Returns or assigns the number of `name`. `None` when numbers are exhausted.
    pub(crate) fn intern(&mut self, name: N) -> Option<I> {
        if let Some(number) = self.number(&name) {
            return Some(number);
        }
        if self.is_full() {
            return None;
        }
        if self.free.is_empty() {
            self.free.push(I::try_from(self.names.len()).ok()?);
            self.names.push(name);
        }
        let number = self.free.pop()?;
        self.names[number.into() as usize] = name;
        self.numbers.insert(name, number);
        Some(number)
    }

    /// Frees the number of `name` for reuse. No row may refer to that number any more.
    pub(crate) fn release(&mut self, name: &N) {
        self.free.extend(self.numbers.remove(name));
    }
}
