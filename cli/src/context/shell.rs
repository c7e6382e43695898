//! Works out the program name and the options that a command in a hint needs to reach the same node as the current
//! command, when it is run by this user and when it is run by root.

use std::env;
use std::ffi::OsStr;

use attic_node_core::api::command_hints::{NodeLocation, PIPED_TOKEN, ShellContext};
use rustix::process::geteuid;

use crate::context::{Context, token_in_environment};
use crate::machine::conf::sudo_user;
use crate::shell::{file_option, quote, quote_path};

impl Context {
    pub(crate) fn shell(&self) -> ShellContext {
        let token_file = file_option("--token-file", self.args.token_file.as_deref());
        if let Some(login) = &self.stored_login {
            let base = login.dir.parent().unwrap_or(&login.dir);
            let options = token_file + &file_option("--ca-file", login.ca_file.as_deref());
            let variable = format!("XDG_CONFIG_HOME={}", quote_path(base));
            return ShellContext {
                location: NodeLocation::Login(login.name.to_string()),
                options: options.clone(),
                root_program: format!("sudo env {variable} {}", program_for_root()),
                root_options: options,
            };
        }
        if self.is_for_service() {
            return ShellContext::new(NodeLocation::Service);
        }
        let uses_sudo = !geteuid().is_root() || sudo_user().is_some();
        // Root's own shell needs no sudo, which that machine may not have.
        let sudo = if uses_sudo { "sudo " } else { "" };
        let mut root_options = self.options_for_root() + &token_file;
        if uses_sudo && token_file.is_empty() && token_in_environment().is_some() {
            root_options += PIPED_TOKEN;
        }
        ShellContext {
            location: if self.has_named_endpoint() {
                NodeLocation::Endpoint
            } else {
                NodeLocation::RunByUser
            },
            options: self.options_for_user() + &token_file,
            root_program: format!("{sudo}{}", program_for_root()),
            root_options,
        }
    }

    /// The options of this command, without those that come from variables of the user's shell.
    fn options_for_user(&self) -> String {
        let args = &self.args;
        let mut options = String::new();
        if !is_variable("ATTIC_NODE_ENDPOINT", args.endpoint.as_deref()) {
            options += &self.endpoint_option();
        }
        if !is_variable("ATTIC_NODE_CA_FILE", args.ca_file.as_deref()) {
            options += &file_option("--ca-file", args.ca_file.as_deref());
        }
        options += &file_option("--config", args.config.as_deref());
        options + &file_option("--data-dir", args.data_dir.as_deref())
    }

    /// Root has another home, so it needs the data directory. That has the node's address and token, so no `--config`.
    fn options_for_root(&self) -> String {
        let dir = self.config().ok().map(|config| config.data_dir);
        let dir = dir.filter(|dir| !self.has_named_endpoint() || dir.exists());
        self.endpoint_option()
            + &file_option("--ca-file", self.args.ca_file.as_deref())
            + &file_option("--data-dir", dir.as_deref())
    }

    fn endpoint_option(&self) -> String {
        let url = self.args.endpoint.as_deref();
        url.map(|url| format!(" --endpoint {}", quote(url)))
            .unwrap_or_default()
    }
}

/// Whether the environment variable `name` has this value, so that a hint need not repeat it as an option.
fn is_variable(name: &str, value: Option<impl AsRef<OsStr>>) -> bool {
    env::var_os(name).as_deref() == value.as_ref().map(AsRef::as_ref)
}

/// The name by which root can run this program. It may be a full path, since sudo replaces the user's `PATH`.
fn program_for_root() -> String {
    match env::current_exe() {
        Ok(program) if !program.starts_with("/usr/bin") => quote_path(&program),
        Ok(_) | Err(_) => "attic-node".to_owned(),
    }
}
