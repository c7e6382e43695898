//! Reads the CPU time of processes, user and kernel together, in seconds.

use rustix::process::Pid;

use crate::sys::process_stat;

/// Includes all waited-for children and their descendants.
pub(super) fn of_children() -> f64 {
    read("self", 13)
}

/// Includes all threads.
#[track_caller]
pub(super) fn of_process(pid: Pid) -> f64 {
    read(&pid.as_raw_nonzero().to_string(), 11)
}

/// Sums two adjacent fields of `/proc/<pid>/stat`.
#[track_caller]
fn read(pid: &str, first: usize) -> f64 {
    let ticks = |field| process_stat(pid, field).expect("the process is running");
    (ticks(first) + ticks(first + 1)) as f64 / rustix::param::clock_ticks_per_second() as f64
}
