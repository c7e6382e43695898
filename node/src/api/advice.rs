//! Fits the commands in a message to the machine on which they are typed.
//!
//! Messages name a command as the owner of a node types it. The admin token of the service is closed
//! to ordinary users, so there the same command needs `sudo`.

/// `text` with `sudo` before each command that an ordinary user cannot run against the service.
pub fn with_sudo(text: &str) -> String {
    let mut pieces = text.split(PROGRAM);
    let mut fitted = pieces.next().unwrap_or_default().to_owned();
    for arguments in pieces {
        if begins_command(&fitted) && needs_root(arguments) {
            fitted.push_str("sudo ");
        }
        fitted.extend([PROGRAM, arguments]);
    }
    fitted
}

/// After other text, the program's name is part of a path, a sentence or a longer command.
fn begins_command(before: &str) -> bool {
    before.is_empty() || LEADS.iter().any(|lead| before.ends_with(lead))
}

fn needs_root(arguments: &str) -> bool {
    ROOT_COMMANDS
        .iter()
        .filter_map(|command| arguments.strip_prefix(command))
        .any(|rest| !rest.starts_with(char::is_alphanumeric))
}

const PROGRAM: &str = "attic-node ";
const LEADS: [&str; 4] = ["`", ": ", " or ", " then "];
/// Without `exec`, which would build as root; its error names the token that it needs.
const ROOT_COMMANDS: &[&str] = &[
    "admin",
    "build-once off",
    "build-once on",
    "cache configure",
    "cache create",
    "cache destroy",
    "cache list",
    "cluster",
    "du",
    "gc",
    "import",
    "install",
    "invite",
    "join",
    "key import",
    "key retire",
    "key rotate",
    "leave",
    "member",
    "peers",
    "pin",
    "push",
    "quarantine",
    "queue list",
    "revoke",
    "rm",
    "s3",
    "share off",
    "share on",
    "share pause",
    "share resume",
    "ticket",
    "token create",
    "token inspect",
    "token list",
    "token revoke",
    "uninstall",
    "verify",
];

#[cfg(test)]
mod tests {
    use super::with_sudo;

    #[test]
    fn only_commands_that_need_root_get_sudo_and_only_once() {
        for fitted in [
            "Run `sudo attic-node leave`, and see `attic-node status`.",
            "no backup: sudo attic-node cluster backup FILE, or sudo attic-node admin add NODE",
            "sudo attic-node ticket revoke 1",
            "`attic-node share status`, `sudo attic-node share on`",
            "ExecStart=/usr/bin/attic-node gc",
            "ATTIC_NODE_TOKEN=TOKEN attic-node push main",
            "attic-node pushes each build",
        ] {
            assert_eq!(with_sudo(&fitted.replace("sudo ", "")), fitted);
            assert_eq!(with_sudo(fitted), fitted);
        }
    }
}
