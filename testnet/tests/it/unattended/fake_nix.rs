//! A fake Nix: a script that responds in a millisecond and supports any number of paths.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;

use attic_store::{NarHash, StorePath, StorePathHash};
use data_encoding::{BASE64, HEXLOWER};
use rusqlite::Connection;
use tempfile::TempDir;
use testnet::nar::NarNode;

/// A chroot store, and a `nix` and a `nix-store` that know its paths. Its database lists only their
/// names, so that the program must run `nix` for the rest.
pub(super) struct FakeNix(TempDir);

impl FakeNix {
    pub(super) fn new() -> FakeNix {
        let dir = tempfile::tempdir().unwrap();
        for name in ["bin", "info", "root/nix/store", "root/nix/var/nix/db"] {
            fs::create_dir_all(dir.path().join(name)).unwrap();
        }
        for name in ["nix", "nix-store"] {
            let program = dir.path().join("bin").join(name);
            fs::write(&program, SCRIPT).unwrap();
            fs::set_permissions(&program, Permissions::from_mode(0o755)).unwrap();
        }
        let nix = FakeNix(dir);
        let schema = "CREATE TABLE ValidPaths (id INTEGER PRIMARY KEY AUTOINCREMENT, path)";
        nix.database().execute_batch(schema).unwrap();
        nix
    }

    fn database(&self) -> Connection {
        let database = Connection::open(self.root().join("nix/var/nix/db/db.sqlite")).unwrap();
        database.execute_batch("PRAGMA synchronous = OFF").unwrap();
        database
    }

    fn root(&self) -> PathBuf {
        self.0.path().join("root")
    }

    fn store(&self) -> PathBuf {
        self.root().join("nix/store")
    }

    fn info(&self, path: &StorePath) -> PathBuf {
        self.0.path().join("info").join(path.to_string())
    }

    /// Points `command` at this fake Nix.
    pub(super) fn used_by(&self, mut command: Command) -> Command {
        let path = std::env::var("PATH").unwrap();
        let bin = self.0.path().join("bin");
        command.env("PATH", format!("{}:{path}", bin.display()));
        command.arg("--store").arg(self.root());
        command
    }

    /// Makes a path valid.
    pub(super) fn build(&self, number: u64) -> StorePath {
        self.build_with(number, &contents(number))
    }

    /// Like `build`, but the file does not match its hash, so that a node refuses the path.
    pub(super) fn build_damaged(&self, number: u64) -> StorePath {
        self.build_with(number, &contents(number).to_uppercase())
    }

    /// Undoes the damage of `build_damaged`.
    pub(super) fn repair(&self, number: u64) {
        let draft = self.0.path().join("draft");
        fs::write(&draft, contents(number)).unwrap();
        fs::rename(&draft, self.store().join(numbered(number).to_string())).unwrap();
    }

    fn build_with(&self, number: u64, on_disk: &str) -> StorePath {
        let path = numbered(number);
        fs::write(self.store().join(path.to_string()), on_disk).unwrap();
        let nar = NarNode::file(contents(number)).to_nar();
        let hash = HEXLOWER.encode(NarHash::of(&nar).as_bytes());
        let info = format!("\"narHash\":\"sha256:{hash}\",\"narSize\":{}", nar.len());
        let draft = self.0.path().join("draft");
        fs::write(&draft, info).unwrap();
        fs::rename(&draft, self.info(&path)).unwrap();
        self.register(number..number + 1);
        path
    }

    /// Deletes a path.
    pub(super) fn collect(&self, path: &StorePath) {
        fs::remove_file(self.info(path)).unwrap();
        fs::remove_file(self.store().join(path.to_string())).unwrap();
    }

    /// Makes every other path valid, without contents, and with a signature that names `key`.
    pub(super) fn know_all(&self, key: &str) {
        let info = format!(
            "\"narHash\":\"sha256:{}\",\"narSize\":1,\"signatures\":[\"{key}:{}\"]",
            "0".repeat(64),
            BASE64.encode(&[0; 64])
        );
        fs::write(self.0.path().join("info/any"), info).unwrap();
    }

    /// Adds paths to the database, as if they had become valid.
    pub(super) fn register(&self, numbers: std::ops::Range<u64>) {
        let mut database = self.database();
        let transaction = database.transaction().unwrap();
        for number in numbers {
            let insert = "INSERT INTO ValidPaths (path) VALUES (?1)";
            transaction
                .execute(insert, [full(&numbered(number))])
                .unwrap();
        }
        transaction.commit().unwrap();
    }

    /// Starts or ends a simulated daemon outage.
    pub(super) fn set_away(&self, away: bool) {
        let sign = self.0.path().join("away");
        if away {
            fs::write(sign, "").unwrap()
        } else {
            fs::remove_file(sign).unwrap()
        }
    }

    /// Failed calls since the outage began.
    pub(super) fn failures(&self) -> usize {
        fs::read(self.0.path().join("away")).unwrap().len()
    }
}

pub(super) fn numbered(number: u64) -> StorePath {
    let mut hash = [0; 20];
    hash[..8].copy_from_slice(&number.to_le_bytes());
    StorePath::new(StorePathHash::from_bytes(hash), "path").unwrap()
}

fn contents(number: u64) -> String {
    format!("contents {number}")
}

/// The path including the store directory.
pub(super) fn full(path: &StorePath) -> String {
    format!("/nix/store/{path}")
}

const SCRIPT: &str = r#"#!/bin/sh
dir=${0%/*/*}
if [ -e "$dir/away" ]; then
    echo >> "$dir/away"
    echo 'error: cannot connect to the daemon' >&2
    exit 1
fi
any=
[ -e "$dir/info/any" ] && read -r any < "$dir/info/any"
separator='['
for path; do
    case $path in /nix/store/*) ;; *) continue ;; esac
    info=$any
    [ -e "$dir/info/${path##*/}" ] && { read -r info < "$dir/info/${path##*/}" || :; }
    case $0 in
    *nix-store) [ "$info" ] || echo "$path" ;;
    *)
        if [ "$info" ]; then info="$info,\"references\":[]"; else info='"valid":false'; fi
        printf '%s{"path":"%s",%s}' "$separator" "$path" "$info"
        separator=,
        ;;
    esac
done
case $0 in
*nix-store) ;;
*) [ "$separator" = , ] && echo ']' || echo '[]' ;;
esac
"#;
