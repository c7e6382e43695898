//! Network namespaces: several hosts, each with its own addresses, on one machine.

use std::fs::{self, File};
use std::os::fd::AsFd;
use std::panic::resume_unwind;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use rustix::process::{Pid, Signal, kill_process};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::program;
use crate::sys::{process_stat, require_root};

/// A network namespace with its loopback interface up, removed when dropped. Making one needs root.
#[derive(Debug)]
pub struct NetworkNamespace {
    name: String,
    is_wireless: AtomicBool,
}

impl NetworkNamespace {
    /// Creates a namespace with a machine-wide unique name ending in `role`.
    #[track_caller]
    pub fn new(role: &str) -> NetworkNamespace {
        static MADE: AtomicU64 = AtomicU64::new(0);
        require_root();
        let number = MADE.fetch_add(1, Ordering::Relaxed);
        let pid = std::process::id();
        let start = start_time("self").expect("a process");
        let name = format!("{PREFIX}{pid}-{start}-{number}-{role}");
        program::run(Command::new("ip").args(["netns", "add", &name])).succeeds();
        let namespace = NetworkNamespace {
            name,
            is_wireless: AtomicBool::new(false),
        };
        namespace.ip("link set lo up");
        namespace
    }

    /// Its name, for `ip netns`.
    pub fn name(&self) -> &str {
        &self.name
    }

    #[track_caller]
    pub(crate) fn ip(&self, words: &str) {
        self.run("ip", words);
    }

    /// Runs `ip` or `tc` on the namespace, with space-separated arguments.
    #[track_caller]
    pub(crate) fn run(&self, tool: &str, words: &str) {
        let mut command = Command::new(tool);
        program::run(command.args(["-n", &self.name]).args(words.split(' '))).succeeds();
    }

    #[track_caller]
    pub(crate) fn add_bridge(&self, name: &str) {
        let options = "type bridge stp_state 0 forward_delay 0 mcast_snooping 0";
        self.ip(&format!("link add {name} {options}"));
        self.ip(&format!("link set {name} up"));
    }

    /// Limits the rate at which an interface sends. `None` lifts the limit.
    #[track_caller]
    pub(crate) fn limit(&self, interface: &str, bytes_per_second: Option<u64>) {
        self.limit_with_queue(interface, bytes_per_second, "50ms");
    }

    /// Drops the packets that would wait for longer than `latency`, as `tc` writes it.
    pub(crate) fn limit_with_queue(
        &self,
        interface: &str,
        bytes_per_second: Option<u64>,
        latency: &str,
    ) {
        let queue = bytes_per_second.map_or("pfifo".to_owned(), |rate| {
            let burst = BURST_MIN.max(rate / BURSTS_PER_SECOND);
            format!("tbf rate {rate}bps burst {burst} latency {latency}")
        });
        self.run("tc", &format!("qdisc replace dev {interface} root {queue}"));
    }

    pub(crate) fn make_wireless(&self) {
        self.is_wireless.store(true, Ordering::Relaxed);
    }

    /// Lays a cable from a new `interface` to a new `port` of a bridge in `switch`.
    #[track_caller]
    pub(crate) fn plug_into(
        &self,
        interface: &str,
        switch: &NetworkNamespace,
        port: &str,
        bridge: &str,
    ) {
        let peer = format!("peer name {port} netns {}", switch.name);
        self.ip(&format!("link add {interface} type veth {peer}"));
        switch.ip(&format!("link set {port} master {bridge} up"));
    }
}

impl Drop for NetworkNamespace {
    fn drop(&mut self) {
        remove(&self.name);
    }
}

/// The network a program runs in: the machine's or a namespace. Clones share the namespace.
#[derive(Clone, Debug, Default)]
pub struct NetnsHandle(Option<Arc<NetworkNamespace>>);

impl NetnsHandle {
    /// The machine's own network.
    pub fn machine() -> NetnsHandle {
        NetnsHandle(None)
    }

    /// In this namespace.
    pub fn inside(namespace: &Arc<NetworkNamespace>) -> NetnsHandle {
        NetnsHandle(Some(Arc::clone(namespace)))
    }

    /// The namespace, if any.
    pub fn namespace(&self) -> Option<&NetworkNamespace> {
        self.0.as_deref()
    }

    /// `program`, ready to run there. Its process id is that of the program itself.
    pub fn command(&self, program: impl AsRef<std::ffi::OsStr>) -> Command {
        let Some(namespace) = &self.0 else {
            return Command::new(program);
        };
        let mut ip = Command::new("ip");
        ip.args(["netns", "exec", &namespace.name]);
        if namespace.is_wireless.load(Ordering::Relaxed) {
            ip.args(["sh", "-ec", AS_WIRELESS, "-"]);
        }
        ip.arg(program);
        ip
    }

    pub(crate) fn sysctl(&self, name: &str, value: &str) {
        let write = || fs::write(format!("/proc/sys/{name}"), value);
        self.enter(write).expect(name);
    }

    /// Runs `work` there, on a thread of its own. Sockets it opens stay there.
    #[track_caller]
    pub fn enter<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let Some(namespace) = &self.0 else {
            return work();
        };
        let worker = || {
            let file = File::open(Path::new(DIRECTORY).join(&namespace.name)).expect("a namespace");
            let kind = Some(LinkNameSpaceType::Network);
            move_into_link_name_space(file.as_fd(), kind).expect("enter the namespace");
            work()
        };
        thread::scope(|scope| scope.spawn(worker).join())
            .unwrap_or_else(|panic| resume_unwind(panic))
    }
}

/// Removes namespaces left by dead processes and kills any processes in them.
pub fn remove_leftovers() {
    for entry in fs::read_dir(DIRECTORY).into_iter().flatten().flatten() {
        let name = entry.file_name();
        if let Some(name) = name.to_str().filter(|name| is_leftover(name)) {
            remove(name);
        }
    }
}

/// Whether the process that made a namespace of this name has ended.
fn is_leftover(name: &str) -> bool {
    let mut parts = name.strip_prefix(PREFIX).unwrap_or_default().split('-');
    let (Some(pid), Some(start)) = (parts.next(), parts.next()) else {
        return false;
    };
    pid.parse::<u32>().is_ok() && start_time(pid).as_deref() != Some(start)
}

/// Process start time in clock ticks since boot; `None` after exit.
pub fn start_time(pid: &str) -> Option<String> {
    process_stat(pid, 19).map(|ticks| ticks.to_string())
}

/// Kills a namespace's processes and removes it. May race with another process.
fn remove(name: &str) {
    let output = Command::new("ip").args(["netns", "pids", name]).output();
    let pids = output.map(|output| output.stdout).unwrap_or_default();
    for pid in String::from_utf8_lossy(&pids).split_whitespace() {
        if let Some(pid) = pid.parse().ok().and_then(Pid::from_raw) {
            let _ = kill_process(pid, Signal::KILL);
        }
    }
    let _ = Command::new("ip").args(["netns", "del", name]).output();
}

/// The state directory of `ip netns`.
const DIRECTORY: &str = "/run/netns";
/// `ip netns exec` gives each program mounts of its own.
const AS_WIRELESS: &str =
    r#"mount -t tmpfs none /sys/class/net; mkdir -p /sys/class/net/eth0/phy80211; exec "$@""#;
const PREFIX: &str = "attic-";
/// The largest packet that the kernel hands to an interface at once.
const BURST_MIN: u64 = 64 << 10;
/// Timers of the kernel may be as coarse as this.
const BURSTS_PER_SECOND: u64 = 100;
