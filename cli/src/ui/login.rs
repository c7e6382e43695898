//! Fits advice to a user who reaches somebody else's node through a login.

use std::fmt::Display;

use attic_node_core::api::ErrorKind;

use crate::client::ClientError;

#[derive(Clone, Debug)]
pub(crate) struct LoginAdvice {
    pub(crate) name: String,
    /// The words with which root runs this program, and finds this user's logins.
    pub(crate) as_root: String,
}

impl LoginAdvice {
    pub(crate) fn use_for_all(&self, cache: impl Display) -> String {
        format!("{} use {}:{cache} --system", self.as_root, self.name)
    }

    /// `text` with the login's name in the commands in backticks.
    pub(super) fn fit(&self, text: &str) -> String {
        let spans: Vec<String> = text
            .split('`')
            .map(|span| self.fit_command(span).unwrap_or_else(|| span.to_owned()))
            .collect();
        spans.join("`")
    }

    fn fit_command(&self, command: &str) -> Option<String> {
        let name = &self.name;
        if command.contains(':') || command.contains("--endpoint") {
            return None;
        }
        let (program, arguments) = match command.strip_prefix("sudo attic-node ") {
            Some(arguments) => (self.as_root.as_str(), arguments),
            None => ("attic-node", command.strip_prefix("attic-node ")?),
        };
        if arguments == "cache list" {
            return Some(format!("attic-node cache list {name}:"));
        }
        [
            "use ",
            "unuse ",
            "push ",
            "exec ",
            "cache info ",
            "cache create ",
        ]
        .iter()
        .find_map(|verb| {
            Some(format!(
                "{program} {verb}{name}:{}",
                arguments.strip_prefix(verb)?
            ))
        })
    }

    /// The remedy for a refusal. The usual ones are for the node's owner.
    pub(super) fn hint(&self, error: &ClientError) -> Option<String> {
        let name = &self.name;
        let renew = format!(
            "ask the node's owner for a token, and run `attic-node login {name} ENDPOINT TOKEN`"
        );
        let list = format!("`attic-node cache list {name}:` lists your caches");
        Some(match error.kind() {
            Some(ErrorKind::Unauthorized | ErrorKind::WrongToken) => renew,
            Some(ErrorKind::NoSuchCache) => list,
            _ if error.needs_admin() => "ask the node's owner to do this".to_owned(),
            _ if error.is_token_insufficient() => format!("{renew}; with a valid one, {list}"),
            _ if error.status() == Some(507) => {
                "remove paths, or ask the node's owner for more room".to_owned()
            }
            _ if matches!(error, ClientError::Unreachable(_, cause) if !cause.to_string().contains("certificate")) => {
                "check your network and proxy, or ask the node's owner whether it runs".to_owned()
            }
            _ => return None,
        })
    }
}
