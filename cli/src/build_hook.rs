//! Nix's `build-hook`: postpones a build while another member of the cluster runs it.
//!
//! A hook that crashes or hangs fails every build. So the main thread only relays requests to Nix's own hook, and
//! queries the `adviser`, which runs on another thread, with a time limit. A wrapper script runs this program as
//! `build-hook ID HOOK… VERBOSITY`, where ID is Nix's process id and HOOK is the command of Nix's own hook.

use std::collections::HashMap;
use std::ffi::OsString;
use std::process::ExitCode;
use std::time::{Duration, Instant};
use std::{env, io};

use crate::build_hook::adviser::{Adviser, Answer, Question};
use crate::build_hook::line::Line;
use crate::build_hook::protocol::{Input, Reply, Request, say};
use crate::build_hook::relay::Relay;
use crate::nix::effect::Settings;

mod adviser;
mod fetch;
mod line;
pub(crate) mod protocol;
mod relay;
mod running;
mod slots;

/// Whether the first argument is `build-hook`. Only the wrapper script uses this subcommand, so it has no help.
pub(crate) fn is_called() -> bool {
    env::args_os()
        .nth(1)
        .is_some_and(|verb| verb == "build-hook")
}

pub(crate) fn main() -> ExitCode {
    let args: Vec<_> = env::args_os().skip(2).collect();
    let id = args.first().and_then(|id| id.to_str()?.parse().ok());
    match (id, args.as_slice()) {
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
    let mut input = Input::new(io::stdin());
    let settings = input.settings();
    let mut relay = Relay::start(hook, &input.take());
    let Some(settings) = settings else {
        return relay.hand_over(input);
    };
    let settings = Settings::of_pairs(&settings);
    let mut hook = Hook {
        line: Adviser::is_useful(&settings).then(|| Line::open(move || Adviser::new(id, settings))),
        postponed: HashMap::new(),
    };
    while let Some(request) = input.request() {
        let bytes = input.take();
        let reply = if request.system == CHECK_SYSTEM {
            say(CHECK_PASSED)?;
            Reply::Decline
        } else {
            hook.reply(&request, &bytes, &mut relay)?
        };
        reply.send()?;
        if reply == Reply::Accept {
            break;
        }
    }
    // A remote build has begun, or Nix has finished, or speaks a protocol that is not known here.
    relay.hand_over(input)
}

struct Hook {
    line: Option<Line>,
    /// The time at which the adviser last had each derivation postponed.
    postponed: HashMap<String, Instant>,
}

impl Hook {
    /// Decides the reply. A remote build is never claimed: its builder may be a member, which would await the claim.
    fn reply(&mut self, request: &Request, bytes: &[u8], relay: &mut Relay) -> io::Result<Reply> {
        if relay.may_accept() {
            if self.must_wait(request, false)? {
                return Ok(Reply::Postpone);
            }
            match relay.ask(bytes)? {
                Reply::Decline => {}
                reply => return Ok(reply),
            }
        }
        Ok(match self.must_wait(request, true)? {
            true => Reply::Postpone,
            false => Reply::Decline,
        })
    }

    fn must_wait(&mut self, request: &Request, is_local: bool) -> io::Result<bool> {
        let before = self.postponed.remove(&request.derivation);
        let question = Question {
            request: request.clone(),
            was_postponed: before.is_some(),
            is_local,
        };
        let since = match self.line.as_mut().and_then(|line| line.ask(question)) {
            Some(Answer {
                must_wait, note, ..
            }) => {
                note.as_deref().map_or(Ok(()), say)?;
                must_wait.then(Instant::now)
            }
            None => before.filter(|at| at.elapsed() < UNADVISED_WAIT_MAX),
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
