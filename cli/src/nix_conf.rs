//! Edits a `nix.conf` so that the edit can be undone byte for byte.
//!
//! Each cache is appended as a block between two marker comments:
//!
//! ```text
//! # attic-node use main: begin
//! # Keys of the cache: main-5f8d2316
//! extra-substituters = http://127.0.0.1:7745/main
//! extra-trusted-public-keys = main-5f8d2316:…
//! # attic-node use main: end
//! ```
//!
//! Several nodes may use the same cache name, so a block is identified by name and URL.
//!
//! `extra-` settings add to earlier values, so the rest of the file is unchanged. The begin marker records the block's
//! *adjustment*: whether a final line break had to be added, or the file created. Lines that a person writes into a
//! block are *foreign*, and move below it when it changes.

use attic_node_core::config::nix_conf::syntax::{NixConfLine, lines};
use attic_store::cache_name::CacheName;

use self::block::{AppendAdjustment, MarkedBlock, body_of};

pub(crate) use self::block::MARKER;
pub use self::substituter::Substituter;
pub(crate) use self::substituter::{
    KEYS_SETTING, URLS_SETTING, cache_name, is_same_cache, node_url,
};

mod block;
mod substituter;

/// A `nix.conf`, taken apart into our blocks and the rest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NixConf {
    exists: bool,
    parts: Vec<ConfPart>,
    warnings: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum ConfPart {
    /// One line that is not ours, never empty.
    Other(Vec<u8>),
    Block(MarkedBlock),
}

/// Identifies a kind of block whose settings belong to no single cache.
pub(crate) struct SettingsBlockKind {
    /// Takes the place of the cache's name in the markers. No cache can have this name.
    pub(crate) name: &'static str,
    /// Whether any version of attic-node writes this line, given with single spaces and no line break.
    pub(crate) is_ours: fn(&str) -> bool,
}

impl NixConf {
    /// Parses a file's contents. Pass `None` for a missing file.
    pub fn parse(text: Option<impl AsRef<[u8]>>) -> Self {
        let mut conf = Self {
            exists: text.is_some(),
            parts: Vec::new(),
            warnings: Vec::new(),
        };
        let lines: Vec<_> = text.iter().flat_map(|text| lines(text.as_ref())).collect();
        let mut rest = lines.as_slice();
        while let Some(line) = rest.first() {
            let mut len = 1;
            match MarkedBlock::parse(rest) {
                Some((block, block_len)) => {
                    conf.push_parsed(block);
                    len = block_len;
                }
                None => conf.parts.push(ConfPart::Other(line.raw.to_vec())),
            }
            rest = &rest[len..];
        }
        conf
    }

    /// Sets the block for `cache` at the substituter's URL. Updates in place, or appends if the
    /// block is new or a later line would override it. Returns whether the file changed.
    pub fn add(&mut self, cache: &CacheName, substituter: &Substituter) -> bool {
        let before = self.render();
        self.warnings.extend(substituter.key_error());
        let keys = substituter.writable_keys();
        let mut desired = substituter.clone();
        let positions = self.positions(cache, &substituter.url);
        for copy in positions.iter().skip(1).rev() {
            self.remove_cache_block(*copy, &keys);
        }
        if let Some(&at) = positions.first() {
            let old = self.block(at).cache_body(&keys);
            let is_current = !old.url.is_empty() && old.keys == keys && old.are_keys_marked;
            if !old.url.is_empty() {
                // It may have parameters that a person added.
                desired.url = old.url;
            }
            if !is_current || replaces_lists(&old.foreign) {
                self.block(at).body = body_of(&desired);
                self.keep_foreign_lines(at, old.foreign);
            }
            // A later line would cancel the block, in which case it is moved to the end of the file.
            if !self.parts[at..].iter().any(ConfPart::replaces_lists) {
                return self.render() != before;
            }
            self.remove_cache_block(at, &keys);
        }
        self.append(cache.as_str(), body_of(&desired));
        true
    }

    /// Removes the block of `cache` at `url`. Returns whether it existed.
    ///
    /// An added line break or created file is reverted too, or recorded in the following block.
    pub fn remove(&mut self, cache: &CacheName, url: &str) -> bool {
        let positions = self.positions(cache, url);
        for at in positions.iter().rev() {
            self.remove_cache_block(*at, &[]);
        }
        !positions.is_empty()
    }

    /// Removes the block, and puts one with `settings` at the top, where any other line overrides it.
    pub(crate) fn set_settings(&mut self, kind: &SettingsBlockKind, settings: Option<&str>) {
        let is_of_kind =
            |part: &ConfPart| matches!(part, ConfPart::Block(block) if block.name == kind.name);
        while let Some(at) = self.parts.iter().position(is_of_kind) {
            let foreign = self.block(at).foreign_lines(kind.is_ours);
            self.remove_block(at, foreign);
        }
        let Some(settings) = settings else { return };
        // Only the first block can record that we created the file, so the new one takes over the adjustment.
        let adjustment = match self.parts.first_mut() {
            Some(ConfPart::Block(first)) => {
                std::mem::replace(&mut first.adjustment, AppendAdjustment::Nothing)
            }
            None if !self.exists => AppendAdjustment::NewFile,
            Some(ConfPart::Other(_)) | None => AppendAdjustment::Nothing,
        };
        let name = kind.name.to_owned();
        let body = settings.into();
        let block = MarkedBlock {
            name,
            adjustment,
            body,
        };
        self.parts.insert(0, ConfPart::Block(block));
    }

    /// Like [`NixConf::set_settings`], but at the end, where it overrides any other line.
    pub(crate) fn set_last_settings(&mut self, kind: &SettingsBlockKind, settings: &str) {
        self.set_settings(kind, None);
        self.append(kind.name, settings.into());
    }

    /// Our lines in the block, with single spaces.
    pub(crate) fn settings(&self, kind: &SettingsBlockKind) -> Vec<String> {
        self.blocks()
            .filter(|(_, block)| block.name == kind.name)
            .flat_map(|(_, block)| lines(&block.body))
            .map(|line| line.normalised())
            .filter(|line| (kind.is_ours)(line))
            .collect()
    }

    pub(crate) fn has_setting(&self, name: &str, value: &str) -> bool {
        lines(&self.render().unwrap_or_default()).any(|line| line.sets(name, value))
    }

    pub(crate) fn has_blocks(&self) -> bool {
        self.blocks().next().is_some()
    }

    /// Removes the lines outside our blocks that give a setting this value.
    pub(crate) fn remove_setting(&mut self, name: &str, value: &str) {
        self.parts.retain(|part| match part {
            ConfPart::Other(text) => !lines(text).all(|line| line.sets(name, value)),
            ConfPart::Block(_) => true,
        });
    }

    pub(crate) fn caches(&self) -> Vec<(CacheName, String)> {
        let caches = self.substituters().into_iter();
        caches.map(|(name, cache)| (name, cache.url)).collect()
    }

    /// Each cache that has a block, with the keys that are ours.
    pub(crate) fn substituters(&self) -> Vec<(CacheName, Substituter)> {
        let mut caches: Vec<(CacheName, Substituter)> = Vec::new();
        for (_, block) in self.blocks() {
            let Ok(name) = block.name.parse() else {
                continue;
            };
            let body = block.cache_body(&[]);
            let is_copy = caches
                .iter()
                .any(|(known, cache)| *known == name && cache.url == body.url);
            if !is_copy {
                let substituter = Substituter {
                    url: body.url,
                    public_keys: body.keys,
                };
                caches.push((name, substituter));
            }
        }
        caches
    }

    /// URLs of the blocks of `cache`, in the order of the file.
    pub fn urls(&self, cache: &CacheName) -> Vec<String> {
        self.caches()
            .into_iter()
            .filter_map(|(name, url)| (name == *cache).then_some(url))
            .collect()
    }

    /// Warnings from the changes so far: a person's lines that were kept, and keys that were left out.
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// The file's contents; `None` when there should be no file.
    pub fn render(&self) -> Option<Vec<u8>> {
        let mut text = Vec::new();
        for part in &self.parts {
            match part {
                ConfPart::Other(other) => text.extend(other),
                ConfPart::Block(block) => block.write(&mut text),
            }
        }
        (self.exists || !text.is_empty()).then_some(text)
    }

    /// Checks the block's adjustment against the text before it, and strips an added line break from that text.
    fn push_parsed(&mut self, mut block: MarkedBlock) {
        match (block.adjustment, self.parts.last_mut()) {
            (AppendAdjustment::LineBreak, Some(ConfPart::Other(text)))
                if text.len() > 1 && !text.ends_with(b"\r\n") =>
            {
                text.pop();
            }
            (AppendAdjustment::NewFile, None) => {}
            _ => block.adjustment = AppendAdjustment::Nothing,
        }
        self.parts.push(ConfPart::Block(block));
    }

    fn append(&mut self, name: &str, body: Vec<u8>) {
        let adjustment = match self.parts.last() {
            None if !self.exists => AppendAdjustment::NewFile,
            Some(ConfPart::Other(text)) if !text.ends_with(b"\n") => AppendAdjustment::LineBreak,
            None | Some(_) => AppendAdjustment::Nothing,
        };
        let name = name.to_owned();
        self.parts.push(ConfPart::Block(MarkedBlock {
            name,
            adjustment,
            body,
        }));
    }

    fn remove_cache_block(&mut self, at: usize, current_keys: &[&str]) {
        let foreign = self.block(at).cache_body(current_keys).foreign;
        self.remove_block(at, foreign);
    }

    /// Replaces the block at index `at` by its `foreign` lines. Its adjustment is undone, or passed to the next block.
    fn remove_block(&mut self, at: usize, foreign: Vec<u8>) {
        let removed = self.block(at).adjustment;
        self.keep_foreign_lines(at, foreign);
        self.parts.remove(at);
        match self.parts.get_mut(at) {
            Some(ConfPart::Block(next)) => next.adjustment = removed,
            Some(ConfPart::Other(text)) if removed == AppendAdjustment::LineBreak => {
                text.insert(0, b'\n')
            }
            Some(ConfPart::Other(_)) => {}
            None if removed == AppendAdjustment::NewFile => self.exists = !self.parts.is_empty(),
            None => {}
        }
    }

    /// Puts a person's lines below the block at index `at`.
    fn keep_foreign_lines(&mut self, at: usize, foreign: Vec<u8>) {
        let kept = |line: NixConfLine| {
            format!("kept, since it is not attic-node's: {}", line.normalised())
        };
        self.warnings.extend(lines(&foreign).map(kept));
        let others = lines(&foreign).map(|line| ConfPart::Other(line.raw.to_vec()));
        self.parts.splice(at + 1..at + 1, others);
    }

    /// The blocks of `cache` that name `url`, or have lost their URL.
    fn positions(&self, cache: &CacheName, url: &str) -> Vec<usize> {
        let is_for_url = |found: String| found.is_empty() || is_same_cache(&found, url);
        let blocks = self.blocks().filter(|(_, block)| {
            block.name == cache.as_str() && is_for_url(block.cache_body(&[]).url)
        });
        blocks.map(|(at, _)| at).collect()
    }

    fn blocks(&self) -> impl Iterator<Item = (usize, &MarkedBlock)> {
        let parts = self.parts.iter().enumerate();
        parts.filter_map(|(at, part)| match part {
            ConfPart::Block(block) => Some((at, block)),
            ConfPart::Other(_) => None,
        })
    }

    fn block(&mut self, at: usize) -> &mut MarkedBlock {
        match &mut self.parts[at] {
            ConfPart::Block(block) => block,
            ConfPart::Other(_) => unreachable!("positions are those of blocks"),
        }
    }
}

impl ConfPart {
    fn replaces_lists(&self) -> bool {
        matches!(self, Self::Other(text) if replaces_lists(text))
    }
}

/// Whether `text` overrides the lists that blocks extend, or includes a file that might.
fn replaces_lists(text: &[u8]) -> bool {
    lines(text).any(|line| {
        let name = line.setting().map(|(name, _)| name);
        line.included().is_some() || name.is_some_and(|name| LISTS.contains(&name))
    })
}

/// The lists that blocks extend, with their old names.
const LISTS: [&str; 4] = [
    "substituters",
    "binary-caches",
    "trusted-public-keys",
    "binary-cache-public-keys",
];
