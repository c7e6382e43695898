//! Searches a test node's files and memory for leaked secrets.
//!
//! Decrypted data stays in memory only until overwritten, so search soon after it may have arrived.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::OnceLock;

use aho_corasick::{AhoCorasick, Match};
use attic_store::{NarHash, StorePath};
use data_encoding::BASE64;
use rustix::process::Pid;

use crate::node::TestNode;
use crate::sys::entries_below;

/// Named secrets, each in every encoding that would reveal it.
#[derive(Clone, Debug, Default)]
pub struct SecretScanner {
    forms: Vec<(String, Vec<u8>)>,
    searcher: OnceLock<AhoCorasick>,
}

impl SecretScanner {
    /// An empty set.
    pub fn new() -> SecretScanner {
        SecretScanner::default()
    }

    /// With one more form of the secret `name`: at least 8 bytes.
    #[track_caller]
    pub fn with(mut self, name: &str, form: &[u8]) -> SecretScanner {
        assert!(form.len() >= 8, "{name}: found by chance");
        self.forms.push((name.to_owned(), form.to_owned()));
        self.searcher.take();
        self
    }

    /// With a store path: its hash part and its name.
    #[track_caller]
    pub fn with_name(self, path: &str) -> SecretScanner {
        let base = path.rsplit('/').next().expect("a path");
        let parsed: StorePath = base.parse().expect("a store path");
        let hash = format!("hash of {base}");
        self.with(&hash, parsed.hash().to_string().as_bytes())
            .with(&hash, parsed.hash().as_bytes())
            .with(&format!("name of {base}"), parsed.name().as_bytes())
    }

    /// With a store path: its hash part, its name, and the hash of its NAR.
    #[track_caller]
    pub fn with_path(self, path: &str, nar_hash: &NarHash) -> SecretScanner {
        let base = path.rsplit('/').next().expect("a path");
        let nar = format!("nar of {base}");
        let raw = nar_hash.as_bytes();
        self.with_name(path)
            .with(&nar, nar_hash.nix32().as_bytes())
            .with(&nar, nar_hash.hex().as_bytes())
            .with(&nar, BASE64.encode(raw).as_bytes())
            // This prefix matches both the raw hash and the tag in holder announcements.
            .with(&nar, &raw[..8])
    }

    /// The distinct secret names.
    pub fn names(&self) -> BTreeSet<String> {
        self.forms.iter().map(|(name, _)| name.clone()).collect()
    }

    /// The secrets found in `bytes`.
    pub fn in_bytes(&self, bytes: &[u8]) -> BTreeSet<String> {
        let searcher = self.searcher.get_or_init(|| {
            let forms = self.forms.iter().map(|(_, form)| form);
            AhoCorasick::new(forms).expect("secrets are few and short")
        });
        let name = |found: Match| self.forms[found.pattern().as_usize()].0.clone();
        searcher.find_overlapping_iter(bytes).map(name).collect()
    }

    /// The secrets found in file names or contents below `dir`.
    #[track_caller]
    pub fn in_files(&self, dir: &Path) -> BTreeSet<String> {
        assert!(dir.is_dir(), "no directory {dir:?}");
        let mut found = BTreeSet::new();
        for path in entries_below(dir) {
            found.extend(self.in_bytes(path.file_name().expect("a name").as_encoded_bytes()));
            // Reading fails for a directory, a socket, and a file that the node has just deleted.
            found.extend(self.in_bytes(&fs::read(&path).unwrap_or_default()));
        }
        found
    }

    /// The secrets found in a process's writable memory.
    #[track_caller]
    pub fn in_memory(&self, pid: Pid) -> BTreeSet<String> {
        let of = |file: &str| format!("/proc/{}/{file}", pid.as_raw_nonzero());
        let maps = fs::read_to_string(of("maps")).expect("the process runs");
        let memory = File::open(of("mem")).expect("memory can be read by root");
        let longest = self.forms.iter().map(|(_, form)| form.len()).max();
        let overlap = longest.unwrap_or(0) as u64;
        let mut found = BTreeSet::new();
        let mut read = 0;
        let mut buffer = vec![0; WINDOW + overlap as usize];
        for (start, end) in maps.lines().filter_map(writable) {
            for at in (start..end).step_by(WINDOW) {
                let len = (end - at).min(buffer.len() as u64) as usize;
                // A mapping may go while it is read.
                if let Ok(len) = memory.read_at(&mut buffer[..len], at) {
                    read += len;
                    found.extend(self.in_bytes(&buffer[..len]));
                }
            }
        }
        assert!(read > 1 << 20, "only {read} bytes of memory were read");
        found
    }

    /// The secrets that a running node has in its files or in its memory.
    #[track_caller]
    pub fn known_to(&self, node: &TestNode) -> BTreeSet<String> {
        let mut known = self.in_memory(node.pid());
        known.extend(self.in_files(node.data_dir()));
        known
    }
}

/// The address range of a read-write mapping.
fn writable(line: &str) -> Option<(u64, u64)> {
    let (range, rest) = line.split_once(' ')?;
    let (start, end) = range.split_once('-')?;
    let address = |digits| u64::from_str_radix(digits, 16).ok();
    let range = (address(start)?, address(end)?);
    rest.starts_with("rw").then_some(range)
}

const WINDOW: usize = 1 << 20;
