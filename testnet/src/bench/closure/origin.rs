//! A signed copy of a corpus in a Nix store and in static caches, from which benchmarks fetch.

use std::path::PathBuf;

use tempfile::TempDir;

use crate::bench::progress;
use crate::corpus::CorpusClosure;
use crate::nix::{NixClient, NixKeyPair, built_path};
use crate::sys::temp_dir;

/// Copies of a corpus, deleted when dropped.
pub(super) struct SignedCorpus {
    pub(super) root: String,
    pub(super) path_count: usize,
    /// Stands for the key of cache.nixos.org.
    pub(super) key: NixKeyPair,
    /// Holds the corpus and nothing else.
    pub(super) store: NixClient,
    caches: TempDir,
}

impl SignedCorpus {
    pub(super) fn from_corpus(corpus: &str) -> SignedCorpus {
        SignedCorpus::signed_by(corpus, "public-1")
    }

    pub(super) fn signed_by(corpus: &str, key_name: &str) -> SignedCorpus {
        progress(&format!("copy and sign {corpus}"));
        SignedCorpus::from_host(CorpusClosure::load(corpus).root, key_name)
    }

    /// One path of 50,000 tiny files, like a `node_modules`.
    pub(super) fn of_many_files() -> SignedCorpus {
        let script = "mkdir $out; cd $out; for module in $(seq 2000); do mkdir $module; \
                      head -c 1875 /dev/urandom | base64 -w 100 | split -l 1 - $module/; done";
        SignedCorpus::from_host(built_path("many-files", script), "public-1")
    }

    fn from_host(root: String, key_name: &str) -> SignedCorpus {
        let key = NixKeyPair::generate(key_name);
        let store = NixClient::empty();
        install_signed(&store, &root, &key);
        SignedCorpus::new(root, key, store)
    }

    /// One path for each name and contents, below a root that refers to them all.
    pub(super) fn from_files(
        files: impl Iterator<Item = (String, Vec<u8>)>,
        key_name: &str,
    ) -> SignedCorpus {
        let store = NixClient::empty();
        let paths: Vec<String> = files
            .map(|(name, bytes)| store.add_file(&name, &bytes))
            .collect();
        let paths = paths.join(" ");
        let list =
            format!(r#"builtins.toFile "all" (toString (map builtins.storePath [ {paths} ]))"#);
        let printed = store.run_ok(
            "nix-instantiate",
            &["--eval", "--read-write-mode", "--expr", &list],
        );
        let root = printed.stdout.trim().trim_matches('"').to_owned();
        let key = NixKeyPair::generate(key_name);
        store.sign_closure(&root, &key);
        SignedCorpus::new(root, key, store)
    }

    fn new(root: String, key: NixKeyPair, store: NixClient) -> SignedCorpus {
        SignedCorpus {
            path_count: store.query("--requisites", &[&root]).len(),
            root,
            key,
            store,
            caches: temp_dir(),
        }
    }

    /// The directory of a binary cache with this compression, which Nix writes on first use.
    pub(super) fn static_cache(&self, compression: &str) -> PathBuf {
        let dir = self.caches.path().join(compression);
        if !dir.exists() {
            let url = format!("file://{}?compression={compression}", dir.display());
            self.store.copy_to(&url, &[&self.root]).succeeds();
        }
        dir
    }
}

/// Copies a closure from this machine's Nix store into another, and signs it there.
pub(super) fn install_signed(store: &NixClient, root: &str, key: &NixKeyPair) {
    store.run_ok(
        "nix",
        &["copy", "--no-check-sigs", "--from", "local?root=/", root],
    );
    store.sign_closure(root, key);
}
