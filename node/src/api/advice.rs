//! Fits the commands in a remedy to the machine on which they are typed.
//!
//! The admin token of the service is closed to ordinary users, so there some commands need `sudo`.
//! Make a command with [`Shell::command`]. A message that crosses the API is text, and marks its
//! commands with backticks for [`Shell::fit`].

/// Who types the commands.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Shell {
    /// The owner of the node.
    #[default]
    Owner,
    /// Any user of a machine on which the node is the service.
    BesideService,
}

impl Shell {
    /// The command line that runs the program with `arguments`.
    pub fn command(self, arguments: &str) -> String {
        if self == Shell::BesideService && needs_root(arguments) {
            format!("sudo {PROGRAM}{arguments}")
        } else {
            format!("{PROGRAM}{arguments}")
        }
    }

    /// `text` with the commands in backticks as they are typed here.
    pub fn fit(self, text: &str) -> String {
        let mut spans: Vec<String> = text.split('`').map(str::to_owned).collect();
        for span in spans.iter_mut().skip(1) {
            if let Some(arguments) = span.strip_prefix(PROGRAM) {
                *span = self.command(arguments);
            }
        }
        spans.join("`")
    }
}

fn needs_root(arguments: &str) -> bool {
    ROOT_COMMANDS
        .iter()
        .filter_map(|command| arguments.strip_prefix(command))
        .any(|rest| !rest.starts_with(char::is_alphanumeric))
}

const PROGRAM: &str = "attic-node ";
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
    use super::Shell;

    #[test]
    fn only_commands_that_need_root_get_sudo_and_only_beside_the_service() {
        assert_eq!(
            Shell::BesideService.command("share on"),
            "sudo attic-node share on"
        );
        assert_eq!(
            Shell::BesideService.command("share status"),
            "attic-node share status"
        );
        assert_eq!(Shell::BesideService.command("pinch"), "attic-node pinch");
        assert_eq!(Shell::Owner.command("share on"), "attic-node share on");
    }

    #[test]
    fn a_message_is_fitted_only_inside_its_backticks_and_only_once() {
        for fitted in [
            "Run `sudo attic-node leave`, and see `attic-node status`.",
            "`attic-node share status`, `sudo attic-node share on`",
            "ExecStart=/usr/bin/attic-node gc",
            "`ATTIC_NODE_TOKEN=TOKEN attic-node push main`",
            "failed: attic-node push is not a path",
        ] {
            assert_eq!(
                Shell::BesideService.fit(&fitted.replace("sudo ", "")),
                fitted
            );
            assert_eq!(Shell::BesideService.fit(fitted), fitted);
        }
    }
}
