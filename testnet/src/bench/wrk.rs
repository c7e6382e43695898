//! The load generator `wrk`.

use std::fs;
use std::net::SocketAddr;
use std::process::Command;

use tempfile::NamedTempFile;

use crate::program::{self, ProgramOutcome};

/// Requests a set of targets repeatedly, by default on 16 connections.
pub(super) struct WrkLoadGenerator {
    script: NamedTempFile,
    connections: u32,
}

impl WrkLoadGenerator {
    pub(super) fn requesting(targets: &[String]) -> WrkLoadGenerator {
        let list = targets.join("\",\"");
        // wrk's own line for the bytes changes its unit. `duration` is in microseconds.
        let text = format!(
            "local targets = {{\"{list}\"}}\nlocal next = 0\n\
             request = function()\n  next = next % #targets + 1\n\
             return wrk.format(\"GET\", targets[next])\nend\n\
             done = function(summary)\n\
             print(\"MB/sec: \" .. summary.bytes / summary.duration)\nend\n"
        );
        let script = NamedTempFile::new().expect("make a file");
        fs::write(&script, text).expect("write a script");
        WrkLoadGenerator {
            script,
            connections: 16,
        }
    }

    pub(super) fn on_connections(self, connections: u32) -> WrkLoadGenerator {
        WrkLoadGenerator {
            connections,
            ..self
        }
    }

    /// Requests per second. Panics at an answer with an error status.
    pub(super) fn rate(&self, address: SocketAddr, seconds: u32) -> f64 {
        figure(&self.run_without_errors(address, seconds), "Requests/sec:")
    }

    /// Megabytes received per second. Panics at an answer with an error status.
    pub(super) fn throughput(&self, address: SocketAddr, seconds: u32) -> f64 {
        figure(&self.run_without_errors(address, seconds), "MB/sec:")
    }

    /// Requests per second. Panics unless all answers have an error status.
    pub(super) fn miss_rate(&self, address: SocketAddr, seconds: u32) -> f64 {
        let outcome = self.run(address, seconds);
        let misses = figure(&outcome, "Non-2xx or 3xx responses:");
        let outcome = outcome.prints(&format!(" {misses} requests in"));
        figure(&outcome, "Requests/sec:")
    }

    fn run_without_errors(&self, address: SocketAddr, seconds: u32) -> ProgramOutcome {
        let outcome = self.run(address, seconds);
        assert!(!outcome.stdout.contains("Non-2xx"), "{outcome}");
        outcome
    }

    fn run(&self, address: SocketAddr, seconds: u32) -> ProgramOutcome {
        let connections = self.connections;
        let options =
            format!("--threads 1 --connections {connections} --duration {seconds}s --script");
        let mut command = Command::new("wrk");
        command.args(options.split(' ')).arg(self.script.path());
        program::run(command.arg(format!("http://{address}"))).succeeds()
    }
}

fn figure(outcome: &ProgramOutcome, label: &str) -> f64 {
    let line = outcome
        .lines()
        .find_map(|line| line.trim().strip_prefix(label));
    line.and_then(|figure| figure.trim().parse().ok())
        .unwrap_or_else(|| panic!("{outcome}"))
}
