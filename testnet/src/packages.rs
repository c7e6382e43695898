//! Packages that real Nix builds if it cannot fetch them, at the far end of a [`TwoHostLink`].

use std::path::Path;
use std::time::{Duration, Instant};

use crate::link::TwoHostLink;
use crate::nginx::NginxServer;
use crate::nix::{NixClient, NixKeyPair};
use crate::node::TestNode;
use crate::program::{self, ProgramOutcome};
use crate::sys::temp_dir;

/// Sixty derivations of random bytes and one that refers to them all, built and signed in a store
/// of their own. Deleted when dropped.
pub struct BuildablePackages {
    expression: String,
    root: String,
    key: NixKeyPair,
    store: NixClient,
    /// The `nix-store` program that fetches.
    nix_store: String,
}

/// How Nix got the packages.
pub struct RealiseResult {
    /// Nix's exit status and output.
    pub outcome: ProgramOutcome,
    /// How long Nix ran.
    pub time: Duration,
    /// Of all packets on the link. A receiver gets narinfos when it joins, so joining counts too.
    pub bytes: u64,
    /// The receiver's log. Empty for nginx.
    pub log: String,
}

impl RealiseResult {
    /// The number of derivations that Nix built.
    pub fn built(&self) -> usize {
        self.outcome.stderr.matches("building '/nix/store/").count()
    }
}

impl BuildablePackages {
    /// Builds about `total_len` bytes, for the program `nix_store` to fetch. The largest packages are
    /// 32 times as long as the smallest.
    pub fn build(total_len: u64, nix_store: String) -> BuildablePackages {
        let weights = (0..PACKAGE_COUNT).map(|number| 1_u64 << (number % 6));
        let unit = total_len / weights.clone().sum::<u64>();
        let mut references = String::new();
        for (number, weight) in weights.enumerate() {
            let script = format!("head -c {} /dev/urandom > $out", weight * unit);
            references += &format!(r#" ${{run "package{number}" "{script}"}}"#);
        }
        let expression = format!(r#"run "packages" "echo{references} > $out""#);
        let store = building_client();
        let root = store.build(&expression).remove(0);
        let key = NixKeyPair::generate("public-1");
        store.sign_closure(&root, &key);
        BuildablePackages {
            expression,
            root,
            key,
            store,
            nix_store,
        }
    }

    /// From nginx with TLS, HTTP/2 and zstd: one encrypted connection, as between two nodes.
    pub fn realise_from_nginx(&self, link: &TwoHostLink) -> RealiseResult {
        self.realise_from_files(link, TwoHostLink::serve_https)
    }

    /// From nginx with plain HTTP/1.1, for which Nix opens many connections.
    pub fn realise_over_http_1(&self, link: &TwoHostLink) -> RealiseResult {
        self.realise_from_files(link, TwoHostLink::serve_http)
    }

    fn realise_from_files(
        &self,
        link: &TwoHostLink,
        serve: fn(&TwoHostLink, &Path) -> NginxServer,
    ) -> RealiseResult {
        let cache = temp_dir();
        let url = format!("file://{}?compression=zstd", cache.path().display());
        self.store.copy_to(&url, &[&self.root]).succeeds();
        let nginx = serve(link, cache.path());
        self.realise(building_client(), link, &nginx.url(), &self.key.public)
    }

    /// Through a new node, from a member's cache.
    pub fn realise_from_cache(&self, link: &TwoHostLink) -> RealiseResult {
        let member = link.member("");
        let store = self.store.physical_path("/").display().to_string();
        member.run_ok(&["push", "main", "--store", &store, &self.root]);
        let client = building_client();
        let config = client.sharing_config(&self.key);
        let receiver = link.receiver_of_cache(&member, PACKAGE_COUNT + 1, &config);
        self.realise_through(client, link, &receiver)
    }

    /// Through a new node, from a member's Nix store.
    pub fn realise_from_nix_store(&self, link: &TwoHostLink) -> RealiseResult {
        let client = building_client();
        let config = client.sharing_config(&self.key);
        let [receiver, _member] = link.share_store(&self.store, &self.key, &config);
        self.realise_through(client, link, &receiver)
    }

    fn realise_through(
        &self,
        client: NixClient,
        link: &TwoHostLink,
        receiver: &TestNode,
    ) -> RealiseResult {
        let keys = format!("{} {}", receiver.public_key("main"), self.key.public);
        let mut realisation = self.realise(client, link, &receiver.url("main"), &keys);
        realisation.log = receiver.log();
        realisation
    }

    fn realise(
        &self,
        client: NixClient,
        link: &TwoHostLink,
        url: &str,
        keys: &str,
    ) -> RealiseResult {
        let client = client.in_netns(link.near());
        let derivation = client.instantiate(&self.expression);
        let client = client.substituter(url).trusting(keys);
        let mut command = client.command(&self.nix_store, &["--realise", &derivation]);
        command.envs(link.certificate.trusting_env());
        let started = Instant::now();
        let outcome = program::run(&mut command);
        RealiseResult {
            outcome,
            time: started.elapsed(),
            bytes: link.bytes(),
            log: String::new(),
        }
    }
}

/// A store outside `/nix` builds in a sandbox, which needs the machine's shell.
fn building_client() -> NixClient {
    NixClient::empty().set("sandbox-paths", "/bin /lib /lib64? /usr")
}

const PACKAGE_COUNT: usize = 60;
