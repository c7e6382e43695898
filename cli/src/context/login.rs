//! Points a command's [`Context`] at the remote node of a login. An argument `NAME:CACHE` selects a login, and
//! otherwise the user's default one applies.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use rustix::process::geteuid;

use crate::args::login::LoginChoice;
use crate::client::{Client, ClientError};
use crate::context::{Context, TOKEN_VARIABLE, token_in_environment};
use crate::exit::{CliError, Result};
use crate::logins::{Login, LoginName, LoginsFile, StoredLoginRef};
use crate::machine::conf::sudo_user;
use crate::machine::service::home_of;

impl Context {
    /// Applies the chosen login. Without one, the command goes to the endpoint given, or to this machine's node.
    pub(crate) fn choose_login(&mut self, choice: LoginChoice) -> Result<()> {
        let (dir, name) = match choice {
            LoginChoice::None => return Ok(()),
            LoginChoice::Named(name) => (self.dir_with_login(&name)?, name),
            LoginChoice::Default => {
                // Another user's default must not redirect this one's commands.
                let me = geteuid().as_raw();
                let is_own = |dir: &PathBuf| dir.metadata().is_ok_and(|dir| dir.uid() == me);
                let Some(dir) = self.logins_dir.clone().filter(is_own) else {
                    return Ok(());
                };
                let logins = LoginsFile::read(&dir)?;
                let Some(name) = logins.default else {
                    // If no local node is found, the error suggests this login.
                    self.ui.unused_login = logins.logins.keys().next().map(ToString::to_string);
                    return Ok(());
                };
                if self.args.token_file.is_none() && token_in_environment().is_some() {
                    self.ui.warn(format_args!(
                        "{TOKEN_VARIABLE} is ignored, since the default login \"{name}\" has its own token: set ATTIC_NODE_ENDPOINT too, or use --token-file"
                    ));
                }
                (dir, name)
            }
        };
        self.stored_login = Some(StoredLoginRef {
            dir: dir.clone(),
            name: name.clone(),
            ca_file: self.args.ca_file.clone(),
        });
        // `remove` takes the login out of the copy in memory only.
        self.apply_login(&LoginsFile::read(&dir)?.remove(&name)?)
    }

    /// Prints the error of a command. A user who has only a login needs no advice on starting a node.
    pub(crate) fn fail(&self, error: &CliError) {
        if matches!(error.client_error(), Some(ClientError::NotRunning(_)))
            && self.ui.unused_login.is_none()
            && let Some(name) = self.login_without_local_node()
        {
            let hint = format!(
                "this command goes to a node on this machine, even with a default login: name a cache as {name}:CACHE, or check that login's node with `attic-node doctor {name}:`"
            );
            self.ui.fail_with_hint(error, Some(hint));
        } else {
            self.ui.fail(error);
        }
    }

    /// A login to suggest, if this user has never run a node and has not pointed the command at one.
    fn login_without_local_node(&self) -> Option<LoginName> {
        let names_node = self.args.data_dir.is_some() || self.args.config.is_some();
        if names_node || self.config().ok()?.data_dir.exists() {
            return None;
        }
        let logins = LoginsFile::read(self.logins_dir.as_ref()?).ok()?;
        logins.default.or(logins.logins.into_keys().next())
    }

    /// Finds the directory that has the login. Under sudo, that is the invoking user's unless root has such a login.
    fn dir_with_login(&self, name: &LoginName) -> Result<PathBuf> {
        let own = self.logins_dir()?;
        for dir in [own.clone()].into_iter().chain(self.sources.config_dir()) {
            if LoginsFile::read(&dir)?.logins.contains_key(name) {
                return Ok(dir);
            }
        }
        Ok(sudo_user().and_then(|user| dir_of(&user)).unwrap_or(own))
    }

    /// The directory of the user's logins. A hook or a service has no HOME, so the account's home is used then.
    pub(crate) fn logins_dir(&self) -> Result<PathBuf> {
        let unknown = "neither XDG_CONFIG_HOME nor HOME says where your logins are: set one to an absolute path";
        self.logins_dir
            .clone()
            .or_else(|| dir_of(&geteuid().as_raw().to_string()))
            .ok_or_else(|| CliError::Usage(unknown.to_owned()))
    }

    fn apply_login(&mut self, login: &Login) -> Result<()> {
        self.args.endpoint = Some(login.endpoint.to_string());
        self.args.ca_file = self.args.ca_file.take().or(login.ca_file.clone());
        self.reads_token_variable = false;
        let token = login.token.as_deref().map(str::parse).transpose();
        self.login_token =
            token.map_err(|error| CliError::Usage(format!("the login's token is {error}")))?;
        Ok(())
    }

    /// This context with its login as it is stored now. If that is gone or damaged, the old login stays in use.
    pub(super) fn with_current_login(&self) -> Self {
        let mut current = self.clone();
        if let Some(StoredLoginRef { dir, name, ca_file }) = &self.stored_login
            && let Ok(login) = LoginsFile::read(dir).and_then(|mut logins| logins.remove(name))
        {
            current.args.ca_file.clone_from(ca_file);
            if current.apply_login(&login).is_err() {
                return self.clone();
            }
        }
        current
    }

    /// A client for a login that is not stored yet.
    pub(crate) fn client_for_login(&self, login: &Login) -> Result<Client> {
        let mut context = self.clone();
        context.apply_login(login)?;
        context.client_with(context.login_token.clone())
    }
}

fn dir_of(user: &str) -> Option<PathBuf> {
    Some(home_of(user)?.join(".config/attic-node"))
}
