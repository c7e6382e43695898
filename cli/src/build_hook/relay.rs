//! This program replaces Nix's own build hook, which runs builds on the machines in `builders`. To keep remote builds
//! working, this module runs that hook as a child process, and relays Nix's requests to it.

use std::ffi::OsString;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::process::{Child, ChildStderr, ChildStdin, Command, ExitCode, Stdio};
use std::thread;

use crate::build_hook::protocol::{HookInput, HookReply};

/// The connection to Nix's own hook. It is empty if there are no builders, or if that hook is not running.
pub(super) struct NixHookRelay(Option<NixHookProcess>);

struct NixHookProcess {
    child: Child,
    input: ChildStdin,
    output: BufReader<ChildStderr>,
}

impl NixHookRelay {
    /// Starts Nix's hook. It inherits descriptors 4 and 5, which carry the log of a remote build.
    pub(super) fn start(command: &[OsString], settings: &[u8]) -> Self {
        let start = || {
            let (program, args) = command.split_first()?;
            let mut command = Command::new(program);
            command
                .args(args)
                .stdin(Stdio::piped())
                .stderr(Stdio::piped());
            let mut child = command.spawn().ok()?;
            let mut input = child.stdin.take()?;
            let output = BufReader::new(child.stderr.take()?);
            // A write error is ignored: a hook that has exited says why in its output.
            let _ = input.write_all(settings);
            Some(NixHookProcess {
                child,
                input,
                output,
            })
        };
        Self(start())
    }

    pub(super) fn may_accept(&self) -> bool {
        self.0.is_some()
    }

    /// Sends a request to Nix's hook and returns its reply. Its log lines are passed back to Nix.
    pub(super) fn forward_request(&mut self, request: &[u8]) -> io::Result<HookReply> {
        let Some(process) = &mut self.0 else {
            return Ok(HookReply::Decline);
        };
        let _ = process.input.write_all(request);
        for line in (&mut process.output).split(b'\n').map_while(Result::ok) {
            match line.strip_prefix(b"# ") {
                Some(b"accept") => return Ok(HookReply::Accept),
                Some(b"postpone") => return Ok(HookReply::Postpone),
                Some(b"decline") => return Ok(HookReply::Decline),
                // This is `decline-permanently`. It is not passed on, or Nix would stop calling this program too.
                Some(_) => break,
                None => io::stderr().write_all(&[&line[..], b"\n"].concat())?,
            }
        }
        let _ = process.child.kill();
        let _ = process.child.wait();
        self.0 = None;
        Ok(HookReply::Decline)
    }

    /// Connects Nix directly to its own hook until the hook exits, and returns its exit code. Without a hook this
    /// returns failure, so that the shell script through which Nix calls this program declines any pending request.
    pub(super) fn hand_over(
        self,
        from_nix: HookInput<impl Read + Send + 'static>,
    ) -> io::Result<ExitCode> {
        let Some(mut hook) = self.0 else {
            return Ok(ExitCode::FAILURE);
        };
        let mut input = hook.input;
        thread::Builder::new().spawn(move || io::copy(&mut from_nix.into_rest(), &mut input))?;
        if io::copy(&mut hook.output, &mut io::stderr()).is_err() {
            hook.child.kill()?;
        }
        let status = hook.child.wait()?;
        let code = status.code().and_then(|code| u8::try_from(code).ok());
        Ok(code.map_or(ExitCode::FAILURE, ExitCode::from))
    }
}
