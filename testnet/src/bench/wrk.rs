//! The load generator `wrk`.

use std::fs;
use std::net::SocketAddr;
use std::process::Command;

use tempfile::NamedTempFile;

use crate::program;

/// Asks for some targets over and over, on 16 connections.
pub(super) struct Wrk {
    script: NamedTempFile,
}

impl Wrk {
    pub(super) fn requesting(targets: &[String]) -> Wrk {
        let list = targets.join("\",\"");
        let text = format!(
            "local targets = {{\"{list}\"}}\nlocal next = 0\n\
             request = function()\n  next = next % #targets + 1\n\
             return wrk.format(\"GET\", targets[next])\nend\n"
        );
        let script = NamedTempFile::new().expect("make a file");
        fs::write(&script, text).expect("write a script");
        Wrk { script }
    }

    /// Requests per second. Panics at an answer with an error status.
    pub(super) fn rate(&self, address: SocketAddr, seconds: u32) -> f64 {
        let options = format!("--threads 1 --connections 16 --duration {seconds}s --script");
        let mut command = Command::new("wrk");
        command.args(options.split(' ')).arg(self.script.path());
        let outcome = program::run(command.arg(format!("http://{address}"))).succeeds();
        assert!(!outcome.stdout.contains("Non-2xx"), "{outcome}");
        let line = outcome
            .lines()
            .find_map(|line| line.trim().strip_prefix("Requests/sec:"));
        line.and_then(|figure| figure.trim().parse().ok())
            .unwrap_or_else(|| panic!("{outcome}"))
    }
}
