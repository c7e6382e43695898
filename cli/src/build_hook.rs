//! Nix's `build-hook`, which Nix consults before each build: postpones a build while another cluster member runs it.
//!
//! A hook that crashes or hangs fails every build. So the main thread only speaks Nix's `protocol`, passes requests to
//! Nix's own hook for remote builders (`relay`), and queries the `adviser` with a time limit (`adviser_thread`).
//!
//! A wrapper script runs this program as `build-hook ID HOOK… VERBOSITY`, where ID is Nix's process id and HOOK is the
//! command of Nix's own hook.
//!
//! **Limits**: Nix waits while this process is suspended. When a Nix command sends a build to a remote builder, members
//! may stop waiting for its local builds too early. The daemon of Nix 2.36 may name another store than the machine's
//! own, and its builds then do not wait.

use std::collections::HashMap;
use std::ffi::OsString;
use std::process::ExitCode;
use std::time::{Duration, Instant};
use std::{env, io};

use crate::build_hook::adviser::{AdviceQuery, BuildAdviser};
use crate::build_hook::adviser_thread::AdviserThread;
use crate::build_hook::protocol::{HookInput, HookReply, HookRequest, send_message};
use crate::build_hook::relay::NixHookRelay;
use crate::nix::settings::NixSettings;

mod adviser;
mod adviser_thread;
mod fetch;
pub(crate) mod protocol;
mod relay;
mod running;
mod slots;

/// Only the wrapper script uses this subcommand, so it has no help.
pub(crate) fn main() -> ExitCode {
    let args: Vec<_> = env::args_os().skip(2).collect();
    let id = args.first().and_then(|id| id.to_str()?.parse().ok());
    match (id, args.as_slice()) {
        // The wrapper script first checks with `--check` that this program can run.
        (None, [check]) if check == "--check" => {
            println!("ready");
            ExitCode::SUCCESS
        }
        (Some(id), [_, hook @ ..]) if !hook.is_empty() => {
            serve(id, hook).unwrap_or(ExitCode::FAILURE)
        }
        _ => {
            eprintln!("error: only Nix runs this command; see `attic-node build-once --help`");
            ExitCode::from(2)
        }
    }
}

/// Replies to Nix's requests until a remote build begins or the input ends. Fails if Nix has exited.
fn serve(id: u32, hook: &[OsString]) -> io::Result<ExitCode> {
    let mut input = HookInput::new(io::stdin());
    let settings = input.read_settings();
    let mut relay = NixHookRelay::start(hook, &input.take_bytes());
    let Some(settings) = settings else {
        return relay.hand_over(input);
    };
    let settings = NixSettings::from_pairs(&settings);
    let mut hook = HookSession {
        adviser: BuildAdviser::is_useful(&settings)
            .then(|| AdviserThread::spawn(move || BuildAdviser::new(id, settings))),
        postponed: HashMap::new(),
    };
    while let Some(request) = input.read_request() {
        let bytes = input.take_bytes();
        let reply = if request.system == CHECK_SYSTEM {
            send_message(CHECK_PASSED)?;
            HookReply::Decline
        } else {
            hook.reply(&request, &bytes, &mut relay)?
        };
        reply.send()?;
        if reply == HookReply::Accept {
            break;
        }
    }
    // Nix has begun a remote build, has finished, or speaks an unknown protocol. Its own hook handles the rest.
    relay.hand_over(input)
}

struct HookSession {
    adviser: Option<AdviserThread>,
    /// For each postponed derivation, the time at which the adviser last said to wait.
    postponed: HashMap<String, Instant>,
}

impl HookSession {
    /// Decides the reply. Remote builders are tried before a local build. Only a local build is claimed: a remote
    /// builder may be a member, which would then wait for this machine.
    fn reply(
        &mut self,
        request: &HookRequest,
        bytes: &[u8],
        relay: &mut NixHookRelay,
    ) -> io::Result<HookReply> {
        if relay.may_accept() {
            if self.must_wait(request, false)? {
                return Ok(HookReply::Postpone);
            }
            match relay.forward_request(bytes)? {
                HookReply::Decline => {}
                reply => return Ok(reply),
            }
        }
        Ok(match self.must_wait(request, true)? {
            true => HookReply::Postpone,
            false => HookReply::Decline,
        })
    }

    /// Whether to postpone the build. `is_local` says that it would run here. Shows the adviser's message, if any.
    fn must_wait(&mut self, request: &HookRequest, is_local: bool) -> io::Result<bool> {
        let postponed_at = self.postponed.remove(&request.derivation);
        let query = AdviceQuery {
            request: request.clone(),
            was_postponed: postponed_at.is_some(),
            is_local,
        };
        let adviser = self.adviser.as_mut();
        let since = match adviser.and_then(|adviser| adviser.request(query)) {
            Some(advice) => {
                advice.message.as_deref().map_or(Ok(()), send_message)?;
                advice.must_wait.then(Instant::now)
            }
            None => postponed_at.filter(|at| at.elapsed() < UNADVISED_WAIT_MAX),
        };
        self.postponed
            .extend(since.map(|at| (request.derivation.clone(), at)));
        Ok(since.is_some())
    }
}

/// The system of the derivation with which `doctor` checks that Nix calls this hook.
pub(crate) const CHECK_SYSTEM: &str = "attic-node-check";
pub(crate) const CHECK_PASSED: &str = "Nix has called the build hook of attic-node";
/// How long a build stays postponed without advice. One late reply or a node restart must not waste a long wait.
const UNADVISED_WAIT_MAX: Duration = Duration::from_secs(5);
