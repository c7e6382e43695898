//! Parses and writes one block of nix.conf between our two marker comments, and tells our lines from a person's.

use attic_node_core::config::nix_conf::syntax::{NixConfLine, lines};

use super::substituter::{KEYS_SETTING, Substituter, URLS_SETTING, cache_name, key_name};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct MarkedBlock {
    /// The name in the markers. A block that is not for a cache has a name that no cache can have.
    pub(super) name: String,
    pub(super) adjustment: AppendAdjustment,
    /// The lines between the markers, as they were saved.
    pub(super) body: Vec<u8>,
}

/// The change made to the file before appending a block. The begin marker records it, so that removal can undo it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AppendAdjustment {
    Nothing,
    /// A line break was added.
    LineBreak,
    /// The file was made.
    NewFile,
}

/// The body of a cache's block, taken apart.
pub(super) struct CacheBlockBody {
    /// Empty if somebody has deleted it.
    pub(super) url: String,
    pub(super) keys: Vec<String>,
    /// Whether the block's comment lists all `keys`, so that they are still recognised as ours after a key rotation.
    pub(super) are_keys_marked: bool,
    /// All that a person has added, as complete lines.
    pub(super) foreign: Vec<u8>,
}

impl MarkedBlock {
    /// Reads the block that starts at the first of `lines`, and returns how many lines it has.
    /// Without its end marker, a block consists of the lines for a cache that follow directly.
    pub(super) fn parse(lines: &[NixConfLine]) -> Option<(Self, usize)> {
        let (first, rest) = lines.split_first()?;
        let first = first.normalised();
        let (name, suffix) = first.strip_prefix(MARKER)?.split_once(": begin")?;
        let adjustments = [
            AppendAdjustment::Nothing,
            AppendAdjustment::LineBreak,
            AppendAdjustment::NewFile,
        ];
        let adjustment = adjustments
            .into_iter()
            .find(|adjustment| adjustment.note() == suffix)?;
        let mut texts = rest.iter().map(NixConfLine::normalised).enumerate();
        let marker = texts.find(|(_, text)| text.starts_with(MARKER));
        let end = marker
            .filter(|(_, text)| *text == end_marker(name))
            .map(|(at, _)| at);
        let is_of_cache = |line: &&NixConfLine| {
            matches!(line.setting(), Some((URLS_SETTING | KEYS_SETTING, _)))
                || line.normalised().starts_with(KEY_NAMES)
        };
        let len =
            end.or(Some(rest.iter().take_while(is_of_cache).count()).filter(|len| *len > 0))?;
        let raw = rest[..len].iter().flat_map(|line| line.raw);
        let mut body: Vec<_> = raw.copied().collect();
        if body.last().is_some_and(|last| *last != b'\n') {
            body.push(b'\n');
        }
        let name = name.to_owned();
        let block = Self {
            name,
            adjustment,
            body,
        };
        Some((block, 1 + len + usize::from(end.is_some())))
    }

    pub(super) fn write(&self, text: &mut Vec<u8>) {
        if self.adjustment == AppendAdjustment::LineBreak {
            text.push(b'\n');
        }
        text.extend(format!("{MARKER}{}: begin{}\n", self.name, self.adjustment.note()).bytes());
        text.extend(&self.body);
        text.extend(format!("{}\n", end_marker(&self.name)).bytes());
    }

    /// The lines of the body for which `is_ours` is false.
    pub(super) fn foreign_lines(&self, is_ours: impl Fn(&str) -> bool) -> Vec<u8> {
        let is_foreign = |text: String| !text.is_empty() && !is_ours(&text);
        let foreign = lines(&self.body).filter(|line| is_foreign(line.normalised()));
        foreign.flat_map(|line| line.raw).copied().collect()
    }

    /// Takes a cache's block apart. Our keys are the marked ones and the cache's `current` ones, or else the first key.
    pub(super) fn cache_body(&self, current: &[&str]) -> CacheBlockBody {
        let all = self.values(KEYS_SETTING);
        let is_ours = |key: &String| self.is_marked(key) || current.contains(&key.as_str());
        let mut keys: Vec<_> = all.iter().filter(|key| is_ours(key)).cloned().collect();
        if keys.is_empty() {
            keys.extend(all.into_iter().next());
        }
        let mut urls = self.values(URLS_SETTING).into_iter();
        let url = urls.find(|url| cache_name(url) == self.name);
        let mut foreign = Vec::new();
        for line in lines(&self.body) {
            match line.setting() {
                Some((URLS_SETTING, _)) => foreign.extend(line_without(&line, url.as_slice())),
                Some((KEYS_SETTING, _)) => foreign.extend(line_without(&line, &keys)),
                _ if line.raw.trim_ascii().is_empty() => {}
                _ if line.normalised().starts_with(KEY_NAMES) => {}
                _ => foreign.extend(line.raw),
            }
        }
        CacheBlockBody {
            url: url.unwrap_or_default(),
            are_keys_marked: keys.iter().all(|key| self.is_marked(key)),
            keys,
            foreign,
        }
    }

    /// Whether the block's comment lists the key as ours. Older blocks have no list: there a key is ours if it is named
    /// as nodes name keys, which is the cache's name, optionally with a dash and eight hex digits.
    fn is_marked(&self, key: &str) -> bool {
        let name = key_name(key);
        let mut texts = lines(&self.body).map(|line| line.normalised());
        if let Some(list) = texts.find_map(|text| Some(text.strip_prefix(KEY_NAMES)?.to_owned())) {
            return list.split(' ').any(|listed| listed == name);
        }
        let is_hex = |text: &str| text.len() == 8 && text.bytes().all(|c| c.is_ascii_hexdigit());
        let suffix = name.strip_prefix(&self.name);
        suffix
            .is_some_and(|suffix| suffix.is_empty() || suffix.strip_prefix('-').is_some_and(is_hex))
    }

    fn values(&self, setting: &str) -> Vec<String> {
        let values_of = |line: NixConfLine| {
            let (name, values) = line.setting()?;
            (name == setting).then(|| values.to_vec())
        };
        lines(&self.body).filter_map(values_of).flatten().collect()
    }
}

pub(super) fn body_of(substituter: &Substituter) -> Vec<u8> {
    let keys = substituter.writable_keys();
    let mut names: Vec<_> = keys.into_iter().map(key_name).collect();
    names.dedup();
    let settings = substituter.nix_conf_lines();
    format!("{KEY_NAMES} {}\n{settings}", names.join(" ")).into()
}

/// A setting's line without the words `ours`; empty if neither a value nor a comment is left.
fn line_without(line: &NixConfLine, ours: &[String]) -> Vec<u8> {
    let (name, value) = line.setting().unwrap_or_default();
    let mut theirs = value.to_vec();
    theirs.retain(|word| !ours.contains(word));
    let mut rest = Vec::new();
    if !theirs.is_empty() {
        rest.extend(format!("{name} = {} ", theirs.join(" ")).bytes());
    }
    rest.extend(line.comment);
    match rest.trim_ascii_end() {
        [] => Vec::new(),
        rest => [rest, b"\n"].concat(),
    }
}

fn end_marker(name: &str) -> String {
    format!("{MARKER}{name}: end")
}

impl AppendAdjustment {
    fn note(self) -> &'static str {
        match self {
            Self::Nothing => "",
            Self::LineBreak => " (after a line break)",
            Self::NewFile => " (in a new file)",
        }
    }
}

pub(crate) const MARKER: &str = "# attic-node use ";
const KEY_NAMES: &str = "# Keys of the cache:";
