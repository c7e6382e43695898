//! A fake Nix store with the database tables that a node reads, for the tests of shared builds.

use std::fs;
use std::time::Duration;

use attic_store::{NarHash, PathInfo, SecretKey, StoreDir, StorePathHash};
use rusqlite::Connection;
use tempfile::TempDir;
use tokio::time::{interval, timeout_at};

use crate::api::path_filter::{PathFilter, QueuePushTarget};
use crate::auto_push::queue::TARGET_FILE;
use crate::caches::samples::nar_of_file;
use crate::tests::member::TestMember;
use crate::tests::world::{generous_deadline, path_info};

pub(super) struct FakeNixStore {
    root: TempDir,
    database: Connection,
}

impl FakeNixStore {
    pub(super) fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        for dir in ["nix/store", "nix/var/nix/db"] {
            fs::create_dir_all(root.path().join(dir)).unwrap();
        }
        let database = Connection::open(root.path().join("nix/var/nix/db/db.sqlite")).unwrap();
        let tables = "CREATE TABLE Refs (referrer, reference); CREATE TABLE ValidPaths \
            (id INTEGER PRIMARY KEY, path, hash, narSize, ultimate, deriver, sigs, ca, registrationTime DEFAULT 1)";
        database.execute_batch(tables).unwrap();
        Self { root, database }
    }

    /// Starts a node that shares the builds of this store, although they are no packages.
    pub(super) async fn start(&self) -> TestMember {
        let flags = [
            ("nix-store.root", self.root.path().to_str().unwrap()),
            ("nix-store.share", "true"),
            ("nix-store.share-local-builds", "true"),
            LONG_DEADLINE,
        ];
        let member = TestMember::with(&flags).await;
        let target = QueuePushTarget {
            cache: "main".parse().unwrap(),
            filter: PathFilter::default(),
            pushes_all_builds: true,
        };
        let queue = member.services.local.data.queue();
        fs::create_dir_all(&queue).unwrap();
        fs::write(
            queue.join(TARGET_FILE),
            serde_json::to_vec(&target).unwrap(),
        )
        .unwrap();
        member
    }

    pub(super) fn build(&self, hash: StorePathHash, contents: &[u8]) -> PathInfo {
        let path = format!("/nix/store/{hash}-file");
        fs::write(self.root.path().join(&path[1..]), contents).unwrap();
        let nar = nar_of_file(contents);
        let row = (path, NarHash::of(&nar).to_string(), nar.len() as i64);
        let insert = "INSERT INTO ValidPaths (path, hash, narSize, ultimate) VALUES (?, ?, ?, 1)";
        self.database.execute(insert, row).unwrap();
        path_info(hash, NarHash::of(&nar), nar.len() as u64)
    }

    pub(super) fn sign(&self, info: &mut PathInfo, key: &SecretKey) {
        let dir = StoreDir::default();
        let signature = key.sign(info.fingerprint(&dir).as_ref());
        let row = (signature.to_string(), info.path.full(&dir));
        let update = "UPDATE ValidPaths SET sigs = ? WHERE path = ?";
        assert_eq!(self.database.execute(update, row), Ok(1));
        info.add_signature(signature);
    }

    /// Has this store's Nix trust a key, as `use` does.
    pub(super) fn trust(&self, key: &SecretKey) {
        let dir = self.root.path().join("etc/nix");
        fs::create_dir_all(&dir).unwrap();
        let line = format!("extra-trusted-public-keys = {}\n", key.public());
        fs::write(dir.join("nix.conf"), line).unwrap();
    }

    pub(super) fn refer(&self, referrer: StorePathHash, reference: StorePathHash) {
        let insert = "INSERT INTO Refs SELECT a.id, b.id FROM ValidPaths a, ValidPaths b \
            WHERE a.path = ? AND b.path = ?";
        let paths = [referrer, reference].map(|hash| format!("/nix/store/{hash}-file"));
        assert_eq!(self.database.execute(insert, paths), Ok(1));
    }

    /// Gives a build a derivation with a source tree and this input, to which it keeps no reference.
    pub(super) fn derive(&self, build: StorePathHash, input: StorePathHash) {
        let derivation = |hash| format!("/nix/store/{hash}-file.drv");
        let tree = format!("/nix/store/{:032}-source", 0);
        fs::create_dir_all(self.root.path().join(&tree[1..])).unwrap();
        let write = |hash, inputs: &str| {
            let text = format!(
                r#"Derive([("out","/nix/store/{hash}-file","","")],[{inputs}],["{tree}"],"s","b",[],[])"#
            );
            fs::write(self.root.path().join(&derivation(hash)[1..]), text).unwrap();
        };
        if !self.root.path().join(&derivation(input)[1..]).exists() {
            write(input, "");
        }
        write(build, &format!(r#"("{}",["out"])"#, derivation(input)));
        let update = "UPDATE ValidPaths SET deriver = ? WHERE path = ?";
        let row = (derivation(build), format!("/nix/store/{build}-file"));
        assert_eq!(self.database.execute(update, row), Ok(1));
    }

    /// Builds a public path. Once `other` serves that, it knows of all earlier builds.
    pub(super) async fn await_offer_at(&self, other: &TestMember, number: u8) {
        let hash = StorePathHash::from_bytes([number; 20]);
        self.build(hash, b"open");
        let mut ticks = interval(Duration::from_millis(20));
        let served = async {
            while other.get_narinfo(hash).await.status() != 200 {
                ticks.tick().await;
            }
        };
        timeout_at(generous_deadline(), served)
            .await
            .expect("the offer");
    }
}

/// On a busy machine a member must not be taken for asleep.
pub(super) const LONG_DEADLINE: (&str, &str) = ("mesh.deadline", "20s");
