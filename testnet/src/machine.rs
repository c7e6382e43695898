//! A Debian machine with systemd and a multi-user Nix, in a container on a test network. Needs root.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::{env, fs};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::cluster::SwitchedNetwork;
use crate::netns::NetnsHandle;
use crate::program::{self, ProgramOutcome, soon, user_cache};
use crate::sys::temp_dir;

/// A booted machine whose changes lie on top of a shared image.
pub struct DebianContainer {
    dir: TempDir,
    name: String,
    netns: NetnsHandle,
    container: Option<Child>,
    /// Without a control group of its own, one machine's systemd stops the services of another.
    cgroups: Vec<PathBuf>,
}

impl DebianContainer {
    /// Boots a new machine with the Nix under test. It sees the host's directory `shared` as `/mnt`,
    /// and has no name server.
    pub fn boot(network: &mut SwitchedNetwork, shared: &Path) -> DebianContainer {
        DebianContainer::boot_with_debians_nix(network, shared).with_nix_under_test()
    }

    /// Like [`DebianContainer::boot`], on a host of any network.
    pub fn boot_on(netns: NetnsHandle, shared: &Path) -> DebianContainer {
        let name = netns.namespace().expect("a host").name().to_owned();
        DebianContainer::new(name, netns, shared).with_nix_under_test()
    }

    /// Like [`DebianContainer::boot`], with the Nix of the image.
    pub fn boot_with_debians_nix(network: &mut SwitchedNetwork, shared: &Path) -> DebianContainer {
        let host = network.add_host();
        let name = format!("m{}-{host}", std::process::id());
        DebianContainer::new(name, network.netns(host), shared)
    }

    fn with_nix_under_test(self) -> DebianContainer {
        if let Ok(version) = env::var("ATTIC_NODE_TEST_NIX")
            && version != "system"
        {
            self.use_nix(&version);
        }
        self
    }

    fn new(name: String, netns: NetnsHandle, shared: &Path) -> DebianContainer {
        let hint = "hint: `testnet/scripts/prepare.sh long` makes it";
        assert!(image().is_dir(), "{:?} is missing\n{hint}", image());
        let dir = temp_dir();
        for part in ["changes/etc", "work", "root"] {
            fs::create_dir_all(dir.path().join(part)).expect("make a directory");
        }

        fs::write(dir.path().join("changes/etc/resolv.conf"), "").expect("write");
        std::os::unix::fs::symlink(shared, dir.path().join("shared")).expect("link");
        let mut machine = DebianContainer {
            dir,
            netns,
            container: None,
            cgroups: cgroups(&name),
            name,
        };
        machine.start();
        machine
    }

    /// Its network, in which a program of the host reaches its loopback ports.
    pub fn netns(&self) -> &NetnsHandle {
        &self.netns
    }

    /// Shuts down in order, and boots again.
    pub fn reboot(&mut self) {
        self.root("systemctl poweroff");
        let container = self.container.as_mut().expect("it runs");
        soon("the machine to halt", || {
            container.try_wait().expect("wait")
        });
        self.start();
    }

    /// Replaces its Nix, client and daemon, by the one in this folder of `~/.cache/attic-node-nix`.
    /// If it has units in `lib/systemd/system`, they replace Debian's: Lix 2.95 cannot run under those.
    pub fn use_nix(&self, version: &str) {
        self.root_ok(&format!(
            "ln -sf /opt/{version}/bin/nix /usr/bin/nix
            if [ -d /opt/{version}/lib/systemd/system ]; then
              systemctl disable --now nix-daemon.service nix-daemon.socket
              cp /opt/{version}/lib/systemd/system/* /etc/systemd/system
              systemctl enable --now nix-daemon.socket
            fi
            systemctl try-restart nix-daemon"
        ));
    }

    /// A shell script for `user`, which stops at its first failure.
    pub fn command(&self, user: &str, script: &str) -> Command {
        let mut command = Command::new("nsenter");
        let init = self.init().expect("it runs").to_string();
        command.args(["--all", "--target", &init, "setpriv", "--reset-env"]);
        command.args(["--init-groups", "--reuid", user, "--regid", user]);
        command.args(["sh", "-ec", &format!("cd; {script}")]);
        command
    }

    /// Runs a script as root.
    #[track_caller]
    pub fn root(&self, script: &str) -> ProgramOutcome {
        program::run(&mut self.command("root", script))
    }

    /// Runs a script as root, which must succeed.
    #[track_caller]
    pub fn root_ok(&self, script: &str) -> ProgramOutcome {
        self.root(script).succeeds()
    }

    /// Runs a script as an ordinary user, whom the Nix daemon does not trust.
    #[track_caller]
    pub fn user(&self, script: &str) -> ProgramOutcome {
        program::run(&mut self.command("alice", script))
    }

    fn start(&mut self) {
        self.remove_cgroups();
        let mut command = Command::new("unshare");
        command
            .args(["--mount", "sh", "-ec", BOOT, "boot"])
            .args(&self.cgroups)
            .current_dir(self.dir.path())
            .env("IMAGE", image())
            .env("NAME", &self.name)
            .env("NETWORK", self.netns.namespace().expect("a host").name())
            .stdin(Stdio::null())
            .stdout(Stdio::null());
        self.container = Some(command.spawn().expect("run unshare"));
        soon("the machine to boot", || {
            let ended = self.container.as_mut()?.try_wait().expect("wait");
            assert_eq!(ended, None, "systemd-nspawn ended");
            self.init()?;
            let state = self.root("systemctl is-system-running --wait").stdout;
            matches!(state.trim(), "running" | "degraded").then_some(())
        });
    }

    fn init(&self) -> Option<Pid> {
        let parent = self.container.as_ref()?.id().to_string();
        let found =
            program::run(Command::new("pgrep").args(["--parent", &parent, "--exact", "systemd"]));
        Pid::from_raw(found.stdout.trim().parse().ok()?)
    }

    fn remove_cgroups(&self) {
        for cgroup in &self.cgroups {
            let mut find = Command::new("find");
            program::run(find.arg(cgroup).args(["-type", "d", "-delete"]));
        }
    }
}

impl Drop for DebianContainer {
    fn drop(&mut self) {
        let init = self.init();
        if init.is_some() && std::thread::panicking() {
            let journal = self.root("journalctl --lines=30 --unit=attic-node --unit=nix-daemon");
            eprintln!("{}", journal.stdout);
        }
        if let Some(container) = &mut self.container {
            let _ = init.map_or_else(
                || container.kill(),
                |init| Ok(kill_process(init, Signal::KILL)?),
            );
            let _ = container.wait();
        }
        self.remove_cgroups();
    }
}

fn image() -> PathBuf {
    user_cache().join("attic-node-machine")
}

/// Groups below those of this process, in the hierarchies by which systemd tracks processes.
fn cgroups(name: &str) -> Vec<PathBuf> {
    let own = fs::read_to_string("/proc/self/cgroup").expect("read the control groups");
    let hierarchies = [
        ("", "0::"),
        ("unified", "0::"),
        ("systemd", "name=systemd:"),
    ];
    let groups = hierarchies.into_iter().filter_map(|(mount, mark)| {
        let (_, group) = own.lines().find_map(|line| line.split_once(mark))?;
        let group = PathBuf::from(format!("/sys/fs/cgroup/{mount}{group}"));
        let is_mounted = group.join("cgroup.procs").exists();
        is_mounted.then(|| group.join(name))
    });
    groups.collect()
}

const BOOT: &str = r#"
for group; do mkdir "$group"; echo $$ > "$group/cgroup.procs"; done
mount -t overlay -o "lowerdir=$IMAGE,upperdir=changes,workdir=work" overlay root
exec systemd-nspawn --quiet --boot --directory root --machine "$NAME" --register=no --keep-unit \
  --resolv-conf=off --console=read-only --network-namespace-path="/run/netns/$NETWORK" \
  --bind-ro="$(readlink shared):/mnt" --bind-ro="${IMAGE%/*}/attic-node-nix:/opt"
"#;
