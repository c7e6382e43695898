//! Edits a `nix.conf` so that the edit can be undone byte for byte.
//!
//! Each cache is appended as a block between two marker comments:
//!
//! ```text
//! # attic-node use main: begin
//! extra-substituters = http://127.0.0.1:7745/main
//! extra-trusted-public-keys = main:…
//! # attic-node use main: end
//! ```
//!
//! Several nodes may use the same cache name, so a block is identified by name and URL.
//!
//! `extra-` settings add to earlier values, so the rest of the file is unchanged. The begin marker
//! records whether a final line break had to be added or the file created.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use attic_store::cache_name::CacheName;

/// The settings Nix needs to use a cache.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Substituter {
    /// URL of the cache.
    pub url: String,
    /// Keys its paths are signed with, text form.
    pub public_keys: Vec<String>,
}

impl Substituter {
    /// The two lines of a `nix.conf`.
    pub fn nix_conf_lines(&self) -> String {
        let (url, keys) = (&self.url, self.public_keys.join(" "));
        format!("{URL_LINE}{url}\nextra-trusted-public-keys = {keys}\n")
    }

    /// The same as a NixOS module.
    pub fn nixos_module(&self) -> String {
        let keys = self.public_keys.iter().map(|key| format!("\"{key}\""));
        let (url, keys) = (&self.url, Vec::from_iter(keys).join(" "));
        format!(
            "{{\n  nix.settings = {{\n    extra-substituters = [ \"{url}\" ];\n    \
             extra-trusted-public-keys = [ {keys} ];\n  }};\n}}\n"
        )
    }
}

/// A `nix.conf`, taken apart into our blocks and the rest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NixConf {
    exists: bool,
    parts: Vec<Part>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Part {
    /// Text that is not ours, never empty.
    Other(String),
    Block {
        cache: String,
        seam: Seam,
        body: String,
    },
}

/// The change made to the file before appending a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Seam {
    Clean,
    /// A line break was added.
    Break,
    /// The file was made.
    File,
}

impl NixConf {
    /// Parses a file's text. Pass `None` for a missing file.
    pub fn parse(text: Option<&str>) -> NixConf {
        let mut parts: Vec<Part> = Vec::new();
        let mut rest = text.unwrap_or_default();
        while let Some((before, block, after)) = split_block(rest) {
            push_other(&mut parts, before);
            let block = settle(block, &mut parts);
            parts.push(block);
            rest = after;
        }
        push_other(&mut parts, rest);
        NixConf {
            exists: text.is_some(),
            parts,
        }
    }

    /// Sets the block for `cache` at the substituter's URL. Updates in place, or appends if the
    /// block is new or a later line would override it. Returns whether the file changed.
    pub fn add(&mut self, cache: &CacheName, substituter: &Substituter) -> bool {
        let lines = substituter.nix_conf_lines();
        self.put(cache.as_str(), &substituter.url, lines)
    }

    /// Sets or removes the block of settings that belong to no single cache.
    pub(crate) fn set_settings(&mut self, lines: Option<&str>) {
        match lines {
            Some(lines) => self.put(SETTINGS, "", lines.to_owned()),
            None => self.take(SETTINGS, ""),
        };
    }

    /// Sets or removes the block at the top, whose settings any other line overrides.
    pub(crate) fn set_defaults(&mut self, lines: Option<&str>) {
        self.take(DEFAULTS, "");
        let Some(lines) = lines else { return };
        let seam = match self.parts.first_mut() {
            Some(Part::Block { seam, .. }) => std::mem::replace(seam, Seam::Clean),
            None if !self.exists => Seam::File,
            Some(Part::Other(_)) | None => Seam::Clean,
        };
        self.parts.insert(0, Part::block(DEFAULTS, seam, lines));
    }

    /// The name and URL of each cache that has a block.
    pub(crate) fn caches(&self) -> Vec<(CacheName, String)> {
        let of = |part: &Part| match part {
            Part::Block { cache, body, .. } => Some((cache.parse().ok()?, url_of(body).to_owned())),
            Part::Other(_) => None,
        };
        self.parts.iter().filter_map(of).collect()
    }

    fn put(&mut self, cache: &str, url: &str, wanted: String) -> bool {
        let at = self.position(cache, url);
        if at.is_some_and(|at| self.parts[at..].iter().any(Part::replaces_lists)) {
            self.take(cache, url);
        } else if let Some(Part::Block { body, .. }) = at.map(|at| &mut self.parts[at]) {
            let changed = *body != wanted;
            *body = wanted;
            return changed;
        }
        let seam = match self.parts.last() {
            None if !self.exists => Seam::File,
            Some(Part::Other(text)) if !text.ends_with('\n') => Seam::Break,
            None | Some(_) => Seam::Clean,
        };
        self.parts.push(Part::block(cache, seam, &wanted));
        true
    }

    /// URLs of the blocks of `cache`, in the order of the file.
    pub fn urls(&self, cache: &CacheName) -> Vec<String> {
        self.caches()
            .into_iter()
            .filter_map(|(name, url)| (name == *cache).then_some(url))
            .collect()
    }

    /// Removes the block of `cache` at `url`. Returns whether it existed.
    ///
    /// An added line break or created file is reverted too, or recorded in the following block.
    pub fn remove(&mut self, cache: &CacheName, url: &str) -> bool {
        self.take(cache.as_str(), url)
    }

    fn take(&mut self, cache: &str, url: &str) -> bool {
        let Some(at) = self.position(cache, url) else {
            return false;
        };
        let Part::Block { seam: removed, .. } = self.parts.remove(at) else {
            return false;
        };
        match self.parts.get_mut(at) {
            Some(Part::Block { seam, .. }) => *seam = removed,
            Some(Part::Other(text)) if removed == Seam::Break => text.insert(0, '\n'),
            Some(Part::Other(_)) => {}
            None if removed == Seam::File => self.exists = !self.parts.is_empty(),
            None => {}
        }
        true
    }

    /// The file's text; `None` when there should be no file.
    pub fn render(&self) -> Option<String> {
        if !self.exists && self.parts.is_empty() {
            return None;
        }
        let mut text = String::new();
        for part in &self.parts {
            match part {
                Part::Other(other) => text.push_str(other),
                Part::Block { cache, seam, body } => write_block(&mut text, cache, *seam, body),
            }
        }
        Some(text)
    }

    fn position(&self, name: &str, url: &str) -> Option<usize> {
        self.parts.iter().position(|part| match part {
            Part::Block { cache, body, .. } => cache == name && url_of(body) == url,
            Part::Other(_) => false,
        })
    }
}

impl Part {
    fn block(cache: &str, seam: Seam, body: &str) -> Part {
        let (cache, body) = (cache.to_owned(), body.to_owned());
        Part::Block { cache, seam, body }
    }

    /// Whether this part overrides the lists that blocks extend, or includes a file that might.
    fn replaces_lists(&self) -> bool {
        let Part::Other(text) = self else {
            return false;
        };
        let mut names = text
            .lines()
            .filter_map(|line| line.split_whitespace().next());
        names.any(|name| REPLACING.contains(&name))
    }
}

/// The URL in a block; empty if the line was deleted.
fn url_of(body: &str) -> &str {
    let mut urls = body.lines().filter_map(|line| line.strip_prefix(URL_LINE));
    urls.next().unwrap_or_default().trim()
}

/// Applies `edit` to the file at `path` and returns its result. Writes nothing if `edit` returns
/// false.
///
/// Symlinks are followed and preserved. The file is replaced atomically and keeps its permissions.
///
/// **Errors**: I/O errors; [`io::ErrorKind::InvalidData`] for a file that is not UTF-8,
/// [`io::ErrorKind::ReadOnlyFilesystem`] for a file in the Nix store. The file is then unchanged.
pub fn edit(path: &Path, edit: impl FnOnce(&mut NixConf) -> bool) -> io::Result<bool> {
    let target = real_path(path)?;
    let old = match fs::read_to_string(&target) {
        Ok(text) => Some(text),
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) => return Err(error),
    };
    let mut conf = NixConf::parse(old.as_deref());
    if !edit(&mut conf) {
        return Ok(false);
    }
    if target.starts_with("/nix/store") {
        return Err(io::ErrorKind::ReadOnlyFilesystem.into());
    }
    match conf.render() {
        Some(text) => replace(&target, &text)?,
        None => fs::remove_file(&target)?,
    }
    Ok(true)
}

/// Resolves symlinks. A path that does not exist is returned unchanged.
fn real_path(path: &Path) -> io::Result<PathBuf> {
    match path.canonicalize() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(path.to_owned()),
        canonical => canonical,
    }
}

fn replace(path: &Path, text: &str) -> io::Result<()> {
    let dir = path.parent().unwrap_or(Path::new("/"));
    fs::create_dir_all(dir)?;
    let draft = dir.join(format!(".nix.conf.{}", std::process::id()));
    let written = write_draft(&draft, path, text).and_then(|()| fs::rename(&draft, path));
    if written.is_err() {
        // Best-effort cleanup; report the original error.
        let _ = fs::remove_file(&draft);
    }
    written?;
    File::open(dir)?.sync_all()
}

fn write_draft(draft: &Path, original: &Path, text: &str) -> io::Result<()> {
    let mut file = File::create(draft)?;
    if let Ok(metadata) = fs::metadata(original) {
        file.set_permissions(metadata.permissions())?;
    }
    file.write_all(text.as_bytes())?;
    file.sync_all()
}

fn push_other(parts: &mut Vec<Part>, text: &str) {
    if !text.is_empty() {
        parts.push(Part::Other(text.to_owned()));
    }
}

/// Validates a block's seam against the preceding text, and strips an added line break from that
/// text.
fn settle(block: Block<'_>, before: &mut Vec<Part>) -> Part {
    let seam = match (block.seam, before.last_mut()) {
        (Seam::Break, Some(Part::Other(text))) if text.ends_with('\n') => {
            text.pop();
            Seam::Break
        }
        (Seam::File, None) => Seam::File,
        (Seam::Break | Seam::File | Seam::Clean, _) => Seam::Clean,
    };
    if matches!(before.last(), Some(Part::Other(text)) if text.is_empty()) {
        before.pop();
    }
    Part::block(block.cache, seam, block.body)
}

struct Block<'a> {
    cache: &'a str,
    seam: Seam,
    body: &'a str,
}

/// Splits at the first whole block: text before it, the block, text after it. A first marker whose
/// second does not follow before any other marker is not a block.
fn split_block(text: &str) -> Option<(&str, Block<'_>, &str)> {
    let mut at = 0;
    for line in text.split_inclusive('\n') {
        at += line.len();
        let Some((cache, seam)) = parse_begin(line) else {
            continue;
        };
        let (body, after) = split_before_marker(&text[at..]);
        if let Some(after) = after.strip_prefix(&end_marker(cache)) {
            return Some((&text[..at - line.len()], Block { cache, seam, body }, after));
        }
    }
    None
}

/// Splits before the first line that begins as a marker does.
fn split_before_marker(text: &str) -> (&str, &str) {
    let lines = text.split_inclusive('\n');
    let before = lines.take_while(|line| !line.starts_with(MARKER));
    text.split_at(before.map(str::len).sum())
}

fn parse_begin(line: &str) -> Option<(&str, Seam)> {
    let rest = line.strip_prefix(MARKER)?.strip_suffix('\n')?;
    let (cache, note) = rest.split_once(": begin")?;
    let seams = [Seam::Clean, Seam::Break, Seam::File];
    Some((cache, seams.into_iter().find(|seam| seam.note() == note)?))
}

fn write_block(text: &mut String, cache: &str, seam: Seam, body: &str) {
    if seam == Seam::Break {
        text.push('\n');
    }
    *text += &format!("{MARKER}{cache}: begin{}\n{body}", seam.note());
    *text += &end_marker(cache);
}

fn end_marker(cache: &str) -> String {
    format!("{MARKER}{cache}: end\n")
}

impl Seam {
    fn note(self) -> &'static str {
        match self {
            Seam::Clean => "",
            Seam::Break => " (after a line break)",
            Seam::File => " (in a new file)",
        }
    }
}

/// Settings that replace the lists, with their old names, and those that include another file.
const REPLACING: [&str; 6] = [
    "substituters",
    "binary-caches",
    "trusted-public-keys",
    "binary-cache-public-keys",
    "include",
    "!include",
];
const URL_LINE: &str = "extra-substituters = ";
pub(crate) const MARKER: &str = "# attic-node use ";
/// Stands for the cache in the markers of the settings; no cache can have this name.
const SETTINGS: &str = "--system";
const DEFAULTS: &str = "--system (defaults)";
