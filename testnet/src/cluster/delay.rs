//! Adds latency on kernels without `netem`: threads forward each frame between two tap devices after a delay.

use std::fs::File;
use std::io::{Read, Write};
use std::process::Command;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crate::netns::{NetnsHandle, NetworkNamespace};
use crate::program;
use crate::seed::TestRng;

/// What enters one interface leaves the other after a delay, in order. Removed when dropped.
#[derive(Debug)]
pub(super) struct DelayLine {
    namespace: Arc<NetworkNamespace>,
    ends: [String; 2],
    threads: Vec<JoinHandle<()>>,
}

struct DelayedFrame {
    due: Instant,
    bytes: Vec<u8>,
}

impl DelayLine {
    /// Makes the interfaces `ends` in `namespace`. Each direction loses `loss_percent` of its frames.
    #[track_caller]
    pub(super) fn new(
        namespace: &Arc<NetworkNamespace>,
        ends: [String; 2],
        delay: Duration,
        loss_percent: u64,
    ) -> DelayLine {
        let [a, b] = ends
            .each_ref()
            .map(|end| Arc::new(open_tap(namespace, end)));
        let mut threads = Vec::new();
        for (seed, from, to) in [(1, a.clone(), b.clone()), (2, b, a)] {
            let (sender, receiver) = sync_channel(FRAMES_MAX);
            let mut random = TestRng::new(seed);
            let is_lost = move || random.below(100) < loss_percent;
            threads.push(thread::spawn(move || receive(&from, delay, &sender)));
            threads.push(thread::spawn(move || deliver(receiver, &to, is_lost)));
        }
        DelayLine {
            namespace: Arc::clone(namespace),
            ends,
            threads,
        }
    }
}

impl Drop for DelayLine {
    fn drop(&mut self) {
        // This fails the reads, which ends the threads.
        for end in &self.ends {
            self.namespace.ip(&format!("link del {end}"));
        }
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

fn receive(mut tap: &File, delay: Duration, line: &SyncSender<DelayedFrame>) {
    let mut buffer = [0; FRAME_LEN_MAX];
    while let Ok(len) = tap.read(&mut buffer) {
        let due = Instant::now() + delay;
        let bytes = buffer[..len].to_vec();
        let _ = line.try_send(DelayedFrame { due, bytes });
    }
}

fn deliver(line: Receiver<DelayedFrame>, mut tap: &File, mut is_lost: impl FnMut() -> bool) {
    for DelayedFrame { due, bytes } in line {
        if is_lost() {
            continue;
        }
        thread::sleep(due.saturating_duration_since(Instant::now()));
        // An interface that is down loses the frame.
        let _ = tap.write_all(&bytes);
    }
}

/// A new tap device. Each read or write of the file is one Ethernet frame.
#[track_caller]
fn open_tap(namespace: &Arc<NetworkNamespace>, name: &str) -> File {
    let open = || File::options().read(true).write(true).open("/dev/net/tun");
    let tap = NetnsHandle::inside(namespace)
        .enter(open)
        .expect("open /dev/net/tun");
    let shared = tap.try_clone().expect("duplicate a descriptor");
    let mut python = Command::new("python3");
    python.args(["-c", ATTACH, name]);
    let attaching = program::start_reading(&mut python, shared.into());
    attaching.wait().succeeds();
    namespace.ip(&format!("link set {name} txqueuelen {FRAMES_MAX} up"));
    tap
}

/// Makes standard input a tap device. In Rust, this `ioctl` would need unsafe code.
const ATTACH: &str = "import fcntl, struct, sys
TUNSETIFF, IFF_TAP, IFF_NO_PI = 0x400454CA, 0x2, 0x1000
fcntl.ioctl(0, TUNSETIFF, struct.pack('16sH22x', sys.argv[1].encode(), IFF_TAP | IFF_NO_PI))";
/// Frames under way in one direction: about a second at 200 Mbit/s. Further ones are lost.
const FRAMES_MAX: usize = 16_384;
/// The MTU and an Ethernet header.
const FRAME_LEN_MAX: usize = 1514;
