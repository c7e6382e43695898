//! A store whose paths are written by hand and then registered with real Nix.
//!
//! That is much faster than building them, and allows any references and missing or wrong files.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{Seek, Write};
use std::path::PathBuf;
use std::process::Command;

use attic_store::hash::ChunkId;
use testnet::cli::CliUser;
use testnet::native;
use testnet::nix::NixClient;
use testnet::node::TestNode;
use testnet::program::{self, ProgramOutcome, RunningProgram};
use testnet::seed::TestRng;
use testnet::upload::SyntheticUpload;

use crate::support::{assert_serves, json_lines};

/// A chroot store. Its paths are numbered from 0.
pub(super) struct HandWrittenStore {
    nix: NixClient,
    seed: TestRng,
    pub(super) paths: Vec<SyntheticUpload>,
    derivers: BTreeMap<usize, String>,
}

impl HandWrittenStore {
    pub(super) fn new() -> HandWrittenStore {
        let nix = NixClient::empty();
        fs::create_dir_all(nix.physical_path("/nix/store")).expect("make a store");
        HandWrittenStore {
            nix,
            seed: TestRng::new(1),
            paths: Vec::new(),
            derivers: BTreeMap::new(),
        }
    }

    /// A registered store with one path.
    pub(super) fn one_file(contents: impl Into<Vec<u8>>) -> HandWrittenStore {
        let mut store = HandWrittenStore::new();
        store.add(&[], contents);
        store.register();
        store
    }

    /// A registered chain of small paths, then of large paths that share most of their data.
    pub(super) fn mixed() -> HandWrittenStore {
        let mut store = HandWrittenStore::new();
        let mut last = store.add(&[], "first");
        for number in 0..100 {
            last = store.add(&[last], format!("small {number}").repeat(number));
        }
        let shared = TestRng::new(2).bytes(6 << 20);
        for number in 0..4 {
            let own = TestRng::new(10 + number).bytes(3 << 20);
            last = store.add(&[last], [shared.clone(), own, vec![0; 4 << 20]].concat());
        }
        store.register();
        store
    }

    /// Adds a path that is one file, and returns its number.
    pub(super) fn add(&mut self, references: &[usize], contents: impl Into<Vec<u8>>) -> usize {
        let contents: Vec<u8> = contents.into();
        let number = self.paths.len();
        let mut path =
            SyntheticUpload::file(&mut self.seed, &format!("path-{number}"), &contents[..]);
        path.references = references
            .iter()
            .map(|reference| self.paths[*reference].base_name())
            .collect();
        self.paths.push(path);
        fs::write(self.location(number), contents).expect("write a path");
        number
    }

    /// Adds a path that Nix knows but that has no file, and returns its number.
    pub(super) fn add_without_file(&mut self, name: &str) -> usize {
        self.paths
            .push(SyntheticUpload::file(&mut self.seed, name, "x"));
        self.paths.len() - 1
    }

    pub(super) fn set_deriver(&mut self, number: usize, base_name: &str) {
        self.derivers
            .insert(number, format!("/nix/store/{base_name}"));
    }

    /// Makes all paths valid.
    pub(super) fn register(&self) {
        let mut lines = Vec::new();
        for (number, path) in self.paths.iter().enumerate() {
            lines.extend([
                path.path(),
                path.nar_hash().to_string(),
                path.nar.len().to_string(),
                self.derivers.get(&number).cloned().unwrap_or_default(),
                path.references.len().to_string(),
            ]);
            let references = path.references.iter();
            lines.extend(references.map(|name| format!("/nix/store/{name}")));
        }
        let mut command = self.nix.command("nix-store", &["--load-db"]);
        start_reading_lines(&mut command, &lines).wait().succeeds();
    }

    pub(super) fn root(&self) -> PathBuf {
        self.nix.physical_path("/")
    }

    /// The file of a path.
    pub(super) fn location(&self, number: usize) -> PathBuf {
        self.nix.physical_path(&self.paths[number].path())
    }

    /// Pushes all paths to `main`, with `--json` and `options`.
    pub(super) fn push(&self, cli: &CliUser, options: &[&str]) -> ProgramOutcome {
        self.start_push(cli, "main", &self.paths, options).wait()
    }

    pub(super) fn start_push(
        &self,
        cli: &CliUser,
        cache: &str,
        paths: &[SyntheticUpload],
        options: &[&str],
    ) -> RunningProgram {
        let mut command = cli.command(&["push", cache, "--json", "--stdin"]);
        command.args(options).arg("--store").arg(self.root());
        let paths: Vec<String> = paths.iter().map(SyntheticUpload::path).collect();
        start_reading_lines(&mut command, &paths)
    }

    pub(super) fn nar_bytes(&self) -> u64 {
        self.paths.iter().map(|path| path.nar.len() as u64).sum()
    }

    /// The number of different chunks in all paths.
    pub(super) fn chunk_count(&self) -> u64 {
        let chunks = self.paths.iter().flat_map(|path| native::chunks(&path.nar));
        let ids: BTreeSet<ChunkId> = chunks.map(|chunk| ChunkId::of(&chunk)).collect();
        ids.len() as u64
    }

    /// Checks the end of a push of all paths: each has exactly one outcome, none was pushed before
    /// its references, and `main` serves those that were pushed and no others. Returns the reasons
    /// of the failed paths by number.
    #[track_caller]
    pub(super) fn failures(
        &self,
        node: &TestNode,
        push: &ProgramOutcome,
    ) -> BTreeMap<usize, String> {
        let mut events = json_lines(push);
        events.retain(|event| event["event"] == "path");
        let mut pushed = BTreeSet::new();
        let mut failures = BTreeMap::new();
        for event in &events {
            let name = event["path"].as_str().expect("a path");
            let number = self.paths.iter().position(|path| path.base_name() == name);
            let number = number.expect("a path of the store");
            let path = &self.paths[number];
            if event["status"] == "pushed" {
                let mut references = path.references.iter();
                let is_closed = references.all(|reference| pushed.contains(reference));
                assert!(is_closed, "{name} came before a reference: {push}");
                assert_serves(node, path);
                pushed.insert(name.to_owned());
            } else {
                assert_eq!(node.narinfo("main", &path.path()).status, 404, "{name}");
                let reason = event["reason"].as_str().expect("a reason");
                failures.insert(number, reason.to_owned());
            }
        }
        assert_eq!(events.len(), self.paths.len(), "{push}");
        assert_eq!(pushed.len() + failures.len(), self.paths.len(), "{push}");
        failures
    }

    /// Like [`failures`](HandWrittenStore::failures), for a push that must have none.
    #[track_caller]
    pub(super) fn assert_arrived(&self, node: &TestNode, push: &ProgramOutcome) {
        assert_eq!(self.failures(node, push), BTreeMap::new());
    }
}

fn start_reading_lines(command: &mut Command, lines: &[String]) -> RunningProgram {
    let mut file = tempfile::tempfile().expect("make a file");
    let text = lines.join("\n") + "\n";
    file.write_all(text.as_bytes()).expect("write the lines");
    file.rewind().expect("rewind");
    program::start_reading(command, file.into())
}
