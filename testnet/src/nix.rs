//! The Nix under test, with nothing of the machine's or the user's configuration.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use serde_json::Value;
use tempfile::TempDir;

use crate::netns::NetnsHandle;
use crate::node::TestNode;
use crate::program::{self, ProgramOutcome};
use crate::sys::{read_trimmed, require_root, temp_dir, write_private};

/// A Nix with its own configuration, narinfo cache and, except for the host's Nix, store.
#[derive(Debug)]
pub struct NixClient {
    dir: TempDir,
    root: Option<PathBuf>,
    settings: Vec<(String, String)>,
    netns: NetnsHandle,
}

impl NixClient {
    /// The Nix of this machine: reads and writes `/nix/store`, has no substituters. Needs root.
    #[track_caller]
    pub fn host() -> NixClient {
        require_root();
        NixClient::new(temp_dir(), None)
    }

    /// A Nix with an empty store beside `node`, which substitutes from one of its caches and trusts
    /// its key.
    pub fn fresh(node: &TestNode, cache: &str) -> NixClient {
        NixClient::empty()
            .substituter(&node.url(cache))
            .trusting(&node.public_key(cache))
            .on_host_of(node)
    }

    /// The same Nix on the host that `node` runs on.
    pub fn on_host_of(self, node: &TestNode) -> NixClient {
        self.in_netns(node.netns().clone())
    }

    /// The same Nix on another host.
    pub fn in_netns(mut self, netns: NetnsHandle) -> NixClient {
        self.netns = netns;
        self
    }

    /// A Nix with an empty store, no trusted keys and no substituters.
    pub fn empty() -> NixClient {
        let dir = temp_dir();
        let root = dir.path().join("root");
        fs::create_dir(&root).expect("make a store");
        NixClient::new(dir, Some(root))
    }

    fn new(dir: TempDir, root: Option<PathBuf>) -> NixClient {
        let settings = [
            ("build-users-group", ""),
            ("experimental-features", "nix-command flakes"),
            ("filter-syscalls", "false"),
            ("sandbox", "false"),
            ("require-sigs", "true"),
            // Nix switches substituters off on a host that has only loopback addresses.
            ("substitute", "true"),
            ("substituters", ""),
            ("trusted-public-keys", ""),
        ];
        let own = |(name, value): (&str, &str)| (name.to_owned(), value.to_owned());
        let mut settings: Vec<_> = settings.into_iter().map(own).collect();
        if let Some(root) = &root {
            settings.push(("store".to_owned(), format!("local?root={}", root.display())));
        }
        NixClient {
            dir,
            root,
            settings,
            netns: NetnsHandle::machine(),
        }
    }

    /// The section with which a node shares this store, as in the README's recipe. `key` stands for
    /// that of cache.nixos.org.
    pub fn sharing_config(&self, key: &NixKeyPair) -> String {
        self.run_ok("nix-store", &["--init"]);
        let root = self.physical_path("/");
        let key = &key.public;
        format!("[nix-store]\nshare = true\nroot = {root:?}\npublic-keys = [{key:?}]\n")
    }

    /// With another value of a `nix.conf` setting.
    pub fn set(mut self, name: &str, value: &str) -> NixClient {
        self.settings.retain(|(old, _)| old != name);
        self.settings.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Without the setting, so that another configuration file decides.
    pub fn unset(mut self, name: &str) -> NixClient {
        self.settings.retain(|(old, _)| old != name);
        self
    }

    /// With `url` as its only substituter.
    pub fn substituter(self, url: &str) -> NixClient {
        self.set("substituters", url)
    }

    /// With `key` as its only trusted key.
    pub fn trusting(self, key: &str) -> NixClient {
        self.set("trusted-public-keys", key)
    }

    /// With the store of `other`, which both use from now on.
    pub fn sharing_store_of(mut self, other: &NixClient) -> NixClient {
        self.root.clone_from(&other.root);
        let root = other.root.as_ref().expect("a store of its own");
        self.set("store", &format!("local?root={}", root.display()))
    }

    /// With the admin token of `node` in its netrc, so that it may upload.
    pub fn authorised(self, node: &TestNode) -> NixClient {
        self.with_token(&node.token())
    }

    /// With this token in its netrc.
    pub fn with_token(self, token: &str) -> NixClient {
        let netrc = self.dir.path().join("netrc");
        let entry = format!("machine 127.0.0.1\nlogin token\npassword {token}\n");
        write_private(&netrc, &entry);
        self.set("netrc-file", &netrc.display().to_string())
    }

    /// `program` of this Nix, ready to run.
    pub fn command(&self, program: &str, args: &[&str]) -> Command {
        let dir = self.dir.path();
        let line = |(name, value): &(String, String)| format!("{name} = {value}\n");
        let conf: String = self.settings.iter().map(line).collect();
        fs::write(dir.join("nix.conf"), conf).expect("write nix.conf");
        let mut command = self.netns.command(program);
        command
            .args(args)
            .env("NIX_CONF_DIR", dir)
            .env("XDG_CACHE_HOME", dir.join("cache"))
            .env("XDG_CONFIG_HOME", dir.join("config"))
            .env("HOME", dir)
            .env_remove("NIX_REMOTE")
            .env_remove("NIX_PATH")
            .env_remove("NIX_USER_CONF_FILES");
        command
    }

    /// Runs `program` to its end.
    #[track_caller]
    pub fn run(&self, program: &str, args: &[&str]) -> ProgramOutcome {
        program::run(&mut self.command(program, args))
    }

    /// Runs `program`, which must succeed.
    #[track_caller]
    pub fn run_ok(&self, program: &str, args: &[&str]) -> ProgramOutcome {
        self.run(program, args).succeeds()
    }

    /// `nix-store --realise paths…`.
    #[track_caller]
    pub fn realise(&self, paths: &[&str]) -> ProgramOutcome {
        self.run("nix-store", &[&["--realise"], paths].concat())
    }

    /// `nix copy --to url paths…`.
    #[track_caller]
    pub fn copy_to(&self, url: &str, paths: &[&str]) -> ProgramOutcome {
        self.run("nix", &[&["copy", "--to", url], paths].concat())
    }

    /// `nix copy --from url paths…`.
    #[track_caller]
    pub fn copy_from(&self, url: &str, paths: &[&str]) -> ProgramOutcome {
        self.run("nix", &[&["copy", "--from", url], paths].concat())
    }

    /// Adds a signature to a path in its store.
    #[track_caller]
    pub fn sign(&self, path: &str, key: &NixKeyPair) {
        let file = key.secret_file();
        self.run_ok("nix", &["store", "sign", "--key-file", &file, path]);
    }

    /// Adds a signature to each path in the closure of `root`.
    #[track_caller]
    pub fn sign_closure(&self, root: &str, key: &NixKeyPair) {
        let file = key.secret_file();
        self.run_ok("nix", &["store", "sign", "-r", "--key-file", &file, root]);
    }

    /// The file system location of store path `path`.
    pub fn physical_path(&self, path: &str) -> PathBuf {
        match &self.root {
            None => PathBuf::from(path),
            Some(root) => root.join(path.trim_start_matches('/')),
        }
    }

    /// Bytes of a file in its store.
    #[track_caller]
    pub fn read(&self, path: &str) -> Vec<u8> {
        let physical = self.physical_path(path);
        fs::read(&physical).unwrap_or_else(|error| panic!("{}: {error}", physical.display()))
    }

    /// Whether its store has `path`.
    pub fn has(&self, path: &str) -> bool {
        let checked = self.run("nix-store", &["--check-validity", path]);
        checked.status.success()
    }

    /// Adds files or directories to the store; each keeps its last component as its name.
    #[track_caller]
    pub fn add<P: AsRef<Path>>(&self, paths: &[P]) -> Vec<String> {
        let mut command = self.command("nix-store", &["--add"]);
        command.args(paths.iter().map(AsRef::as_ref));
        program::run(&mut command).succeeds().into_lines()
    }

    /// Adds one file to the store.
    #[track_caller]
    pub fn add_file(&self, name: &str, contents: &[u8]) -> String {
        self.add_files([(name.to_owned(), contents)]).remove(0)
    }

    /// Adds files to the store, as one path each.
    #[track_caller]
    pub fn add_files<B: AsRef<[u8]>>(
        &self,
        files: impl IntoIterator<Item = (String, B)>,
    ) -> Vec<String> {
        let dir = temp_dir();
        let write = |(name, contents): (String, B)| {
            let path = dir.path().join(name);
            fs::write(&path, contents).expect("write a file to add");
            path
        };
        self.add(&files.into_iter().map(write).collect::<Vec<_>>())
    }

    /// Builds a Nix expression and gives the paths of its outputs. A function `run name script` is
    /// in scope, which makes a derivation that runs a shell script. So does `package`, with a `src`.
    #[track_caller]
    pub fn build(&self, expression: &str) -> Vec<String> {
        let args = ["--no-out-link", "--quiet", "-E", &with_run(expression)];
        self.run_ok("nix-build", &args).into_lines()
    }

    /// The derivation that [`build`](NixClient::build) would build.
    #[track_caller]
    pub fn instantiate(&self, expression: &str) -> String {
        let made = self.run("nix-instantiate", &["--quiet", "-E", &with_run(expression)]);
        made.succeeds().stdout.trim().to_owned()
    }

    /// NAR hashes that its store records for `paths`, in their order.
    #[track_caller]
    pub fn nar_hashes(&self, paths: &[&str]) -> Vec<String> {
        self.query("--hash", paths)
    }

    /// The lines of `nix-store --query option paths…`.
    #[track_caller]
    pub fn query(&self, option: &str, paths: &[&str]) -> Vec<String> {
        let args = [&["--query", option], paths].concat();
        self.run_ok("nix-store", &args).into_lines()
    }

    /// Reads every byte of its store again and compares with the recorded hashes.
    #[track_caller]
    pub fn verify_store(&self) {
        self.run_ok("nix-store", &["--verify", "--check-contents"]);
    }
}

/// A signing key pair made by Nix: the file of the secret half, and the public half as text.
#[derive(Debug)]
pub struct NixKeyPair {
    dir: TempDir,
    /// `name:base64`.
    pub public: String,
}

impl NixKeyPair {
    /// Makes a pair of this name.
    #[track_caller]
    pub fn generate(name: &str) -> NixKeyPair {
        let dir = temp_dir();
        let secret = dir.path().join("secret");
        let public = dir.path().join("public");
        let mut command = Command::new("nix-store");
        command.args(["--generate-binary-cache-key", name]);
        program::run(command.args([&secret, &public])).succeeds();
        let public = read_trimmed(&public);
        NixKeyPair { dir, public }
    }

    /// File of the secret half.
    pub fn secret_file(&self) -> String {
        self.dir.path().join("secret").display().to_string()
    }

    /// The secret half as text.
    pub fn secret(&self) -> String {
        read_trimmed(&self.dir.path().join("secret"))
    }
}

fn with_run(expression: &str) -> String {
    let make = "more: name: script: derivation (more // { inherit name; system = builtins.currentSystem; \
                builder = \"/bin/sh\"; PATH = \"/usr/bin:/bin\"; args = [ \"-ec\" script ]; })";
    format!(
        "let make = {make}; run = make {{}}; package = make {{ src = {EMPTY_TREE}; }}; in {expression}"
    )
}

/// An expression for a source tree, which makes a build a package.
pub const EMPTY_TREE: &str =
    r#"builtins.path { name = "empty"; path = /usr; filter = _: _: false; }"#;

/// Builds a path in the host's store with a shell script. Unlike an added path, it needs a signature.
#[track_caller]
pub fn built_path(name: &str, script: &str) -> String {
    let expression = format!("run \"{name}\" ''{script}''");
    NixClient::host().build(&expression).remove(0)
}

/// Like [`built_path`], for a package of `len` incompressible bytes.
#[track_caller]
pub fn random_path(name: &str, len: usize) -> String {
    let expression = format!("package \"{name}\" ''head -c {len} /dev/urandom > $out''");
    NixClient::host().build(&expression).remove(0)
}

/// The settings of a store URL for this compression. Nix's own level of xz would take most of a test's time.
pub fn quick_compression(method: &str) -> String {
    match method {
        "xz" => "compression=xz&compression-level=0".to_owned(),
        _ => format!("compression={method}"),
    }
}

/// `nix` or `nix-store` of Debian's Nix 2.8, whichever Nix is under test.
pub fn debian_program(program: &str) -> String {
    match env::var("ATTIC_NODE_TEST_NIX_ROOT") {
        Ok(root) => format!("{root}/debian/{program}"),
        Err(_) => format!("/usr/bin/{program}"),
    }
}

/// The entries that `nix path-info --json` has printed, each with its `path`. Since 2.19, Nix prints
/// an object instead of a list.
#[track_caller]
pub fn path_infos(printed: &ProgramOutcome) -> Vec<Value> {
    let with_path = |(path, mut info): (String, Value)| {
        info["path"] = path.into();
        info
    };
    match printed.json() {
        Value::Array(infos) => infos,
        Value::Object(infos) => infos.into_iter().map(with_path).collect(),
        _ => panic!("neither a list nor an object in {printed}"),
    }
}

/// The NAR of a file or directory.
pub fn dump(path: &str) -> Vec<u8> {
    let mut command = NixClient::host().command("nix-store", &["--dump", path]);
    let dumped = command.output().expect("run nix-store");
    assert!(dumped.status.success(), "{dumped:?}");
    dumped.stdout
}
