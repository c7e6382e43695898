//! State shared by all commands: the configuration, the data directory, and the choice of a node and a token.
//!
//! An endpoint or a token is *named* if an option, a variable or a login gives it.

use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use attic_node_core::config::data_dir::DataDir;
use attic_node_core::config::{Config, ConfigLayers, ConfigSources};
use attic_node_core::sys::file::read_secret;
use attic_node_core::sys::redact::redact_url;
use attic_node_core::sys::tls::read_certificates;
use rustls::pki_types::CertificateDer;

use crate::args::GlobalArgs;
use crate::args::unattended::QueueDirArgs;
use crate::client::{
    BearerToken, Client, Endpoint, LocalNodeCheck, PortOwnerCheck, RetryPolicy, connectable_address,
};
use crate::exit::{CliError, Result};
use crate::input::secret;
use crate::logins::{LoginsFile, StoredLoginRef};
use crate::machine::{home, service};
use crate::ui::Ui;

mod login;
mod shell;

#[derive(Clone, Debug)]
pub(crate) struct Context {
    pub(crate) ui: Ui,
    pub(crate) sources: ConfigSources,
    /// The directory of the stored logins. It may be that of the user who ran sudo, if that user has logins.
    logins_dir: Option<PathBuf>,
    args: GlobalArgs,
    /// Whether `ATTIC_NODE_TOKEN` counts. It does not for a login, or for the service's context.
    reads_token_variable: bool,
    login_token: Option<BearerToken>,
    /// The login is read again for each client, so that a long-running command picks up a renewed one. Its endpoint
    /// never gets the admin token.
    stored_login: Option<StoredLoginRef>,
    /// Whether `service()` made this context, which then has the service's settings even before it is installed.
    is_service: bool,
}

impl Context {
    /// Captures flags and environment. Parses no configuration, so a bad file fails only the commands that need it.
    pub(crate) fn new(args: &GlobalArgs, ui: Ui) -> Self {
        let mut flags = Vec::new();
        if let Some(dir) = &args.data_dir {
            flags.push(("data-dir", dir.to_string_lossy().into_owned()));
        }
        let env = std::env::vars_os().collect();
        let mut sources = ConfigSources {
            file: args.config.clone(),
            env,
            flags,
        };
        let existing = sources.config_dir().filter(|dir| LoginsFile::exist_in(dir));
        // Under sudo, this switches to root's directories. The invoking user's logins, found above, stay usable.
        home::use_own_defaults(&mut sources);
        let logins_dir = existing.or_else(|| sources.config_dir());
        Self {
            ui,
            sources,
            logins_dir,
            args: args.clone(),
            reads_token_variable: true,
            login_token: None,
            stored_login: None,
            is_service: false,
        }
    }

    /// A context with the settings of the system's service, which sees neither this user's files nor variables.
    pub(crate) fn for_service(&self) -> Result<Self> {
        if self.sources.file.is_some() || !self.sources.flags.is_empty() {
            return Err(CliError::Usage(format!(
                "the service takes its settings from {}: put them there",
                service::CONFIG
            )));
        }
        // Otherwise the default data directory would be taken for the one that the file names.
        service::read_config()?;
        Ok(self.service())
    }

    fn service(&self) -> Self {
        Self {
            ui: self.ui.clone(),
            sources: ConfigSources {
                // systemd sets HOME like this.
                env: [("HOME".into(), service::DATA_DIR.into())].into(),
                ..ConfigSources::default()
            },
            logins_dir: None,
            args: GlobalArgs::default(),
            reads_token_variable: false,
            login_token: None,
            stored_login: None,
            is_service: true,
        }
    }

    pub(crate) fn ignoring_token_variable(self) -> Self {
        Self {
            reads_token_variable: false,
            ..self
        }
    }

    pub(crate) fn global_args(&self) -> &GlobalArgs {
        &self.args
    }

    pub(crate) fn has_named_token(&self) -> bool {
        self.args.token_file.is_some()
            || self.login_token.is_some()
            || token_in_environment().is_some()
    }

    /// Whether an endpoint was given, in which case the node may be remote.
    pub(crate) fn has_named_endpoint(&self) -> bool {
        self.args.endpoint.is_some()
    }

    pub(crate) fn named_endpoint(&self) -> Result<Option<Endpoint>> {
        let endpoint = self.args.endpoint.as_deref();
        endpoint.map(parse_endpoint).transpose()
    }

    /// The endpoint of the data directory's node, or its configured endpoint if it is not running.
    pub(crate) fn own_endpoint(&self) -> Result<Endpoint> {
        endpoint_at(LocalNodeCheck::from_config(&self.config()?).address())
    }

    pub(crate) fn queue_dir(&self, args: &QueueDirArgs) -> Result<PathBuf> {
        match &args.dir {
            Some(dir) => Ok(dir.clone()),
            None => Ok(DataDir::new(self.config()?.data_dir).queue()),
        }
    }

    pub(crate) fn config(&self) -> Result<Config> {
        Ok(self.layers()?.validate()?)
    }

    /// The patterns of `nix-store.exclude`, which also hold for a client of a remote node that has no data directory.
    pub(crate) fn excluded_names(&self) -> Result<Vec<String>> {
        let mut layers = self.layers()?;
        if !layers.has_data_dir() {
            layers.replace_data_dir(&service::data_dir());
        }
        Ok(layers.validate()?.nix_store.exclude)
    }

    /// Reads the configuration. With the service's file, the data directory is the service's, whatever `HOME` is.
    pub(crate) fn layers(&self) -> Result<ConfigLayers> {
        let mut layers = ConfigLayers::read(&self.sources)?;
        if layers.file().is_some_and(service::is_config)
            && (self.is_service || service::is_set_up())
        {
            let dir = service::data_dir();
            // A custom systemd unit may set another `HOME`. Its data directory stays if no node can have used `dir`.
            let has_own_data = || {
                layers
                    .validate()
                    .is_ok_and(|own| service::has_node(&own.data_dir))
            };
            if service::has_node(&dir) || service::is_unreadable(&dir) || !has_own_data() {
                layers.replace_data_dir(&dir);
            }
        }
        Ok(layers)
    }

    /// A node client with the named token, or else with the data directory's admin token if it is for that
    /// directory's own node.
    ///
    /// A named token may be for pushing only or for another node, so a read that this machine's node forbids to it is
    /// repeated as a guest, never as the admin. A named endpoint needs no data directory, as when `HOME` is unset.
    pub(crate) fn client(&self) -> Result<Client> {
        if self.stored_login.is_some() {
            let current = self.with_current_login();
            let mut client = current.client_with(current.named_token()?)?;
            client.is_from_login = true;
            return Ok(client);
        }
        if self.has_named_endpoint() && !self.layers()?.has_data_dir() {
            return self.client_with(self.named_token()?);
        }
        let config = self.config()?;
        let data = DataDir::new(&config.data_dir);
        match self.named_token()? {
            Some(token) if self.has_named_endpoint() => self.client_with(Some(token)),
            Some(token) => {
                let mut client = self.client_with(Some(token))?;
                client.guest = Some(Box::new(self.guest_client()?));
                Ok(client)
            }
            None if self.is_guest(&data)? => self.client_with(None),
            None => self.admin_client(&config),
        }
    }

    /// The admin token allows everything and never expires, so any other endpoint than its node's gets no token.
    fn admin_client(&self, config: &Config) -> Result<Client> {
        let file = DataDir::new(&config.data_dir).admin_token();
        let Some(endpoint) = self.named_endpoint()? else {
            return self.client_with(read_token(&file)?);
        };
        let Some(node) = LocalNodeCheck::at_endpoint(config, &endpoint) else {
            return self.client_with(None);
        };
        let certificates = self.extra_certificates()?;
        let token = read_token(&file)?;
        Ok(Client::build(endpoint, token, certificates, Some(node))?)
    }

    /// Any local user can listen on a free port, so the client sends its token only after checking that the service or
    /// the data directory's node is the listener. Only a named endpoint that is not the service's goes unchecked.
    fn client_with(&self, token: Option<BearerToken>) -> Result<Client> {
        let mut known_endpoint = self.named_endpoint()?;
        if let Some(endpoint) = &known_endpoint
            && !self.layers()?.has_data_dir()
        {
            let certificates = self.extra_certificates()?;
            return Ok(Client::build(endpoint.clone(), token, certificates, None)?);
        }
        let config = self.config()?;
        let data = DataDir::new(&config.data_dir);
        // A guest cannot read the node's address from the data directory, and uses the configured one.
        if known_endpoint.is_none() && self.is_guest(&data)? {
            known_endpoint = Some(endpoint_at(config.http.listen)?);
        }
        if let Some(endpoint) = known_endpoint {
            let port = config.http.listen.port();
            // An unnamed endpoint here is a guest's, and so the service's. A named one may be the service's port too.
            let targets_service = !self.has_named_endpoint()
                || (endpoint.local_port() == Some(port) && self.reads_service_config()?);
            let mut client = Client::build(endpoint, token, self.extra_certificates()?, None)?;
            client.service_port = targets_service.then(|| PortOwnerCheck {
                port,
                data_dir: data.root().to_owned(),
                guest_socket: service::guest_socket(),
            });
            return Ok(client);
        }
        let node = LocalNodeCheck::from_config(&config);
        let endpoint = match node.socket() {
            Some(socket) => endpoint_of_socket(socket)?,
            None => endpoint_at(node.address())?,
        };
        Ok(Client::build(endpoint, token, Vec::new(), Some(node))?)
    }

    /// A client for read-only requests. An ordinary user without a token gets the service's socket for guests.
    pub(crate) fn viewer(&self) -> Result<Client> {
        let is_guest =
            !self.has_named_endpoint() && self.is_guest(&DataDir::new(self.config()?.data_dir))?;
        if is_guest && self.named_token()?.is_none() {
            return self.guest_client();
        }
        self.client()
    }

    /// Like [`Context::viewer`], for this machine's node, whichever node the command talks to.
    pub(crate) fn own_node_client(&self) -> Result<Client> {
        let args = GlobalArgs {
            endpoint: None,
            token_file: None,
            ..self.args.clone()
        };
        let own = Self::new(&args, self.ui.clone()).ignoring_token_variable();
        Ok(own.viewer()?.with_retries(RetryPolicy::NONE))
    }

    /// A client of this machine's node without a token, at its socket for guests if it has one.
    fn guest_client(&self) -> Result<Client> {
        let socket = if self.is_for_service() {
            Some(service::guest_socket())
        } else {
            self.config()?.http.guest_socket
        };
        let Some(socket) = socket.filter(|socket| socket.exists()) else {
            return self.client_with(None);
        };
        Ok(Client::new(endpoint_of_socket(&socket)?, None)?)
    }

    /// Whether commands go to the installed service: no endpoint is named, and the data directory is the service's.
    pub(crate) fn is_for_service(&self) -> bool {
        if self.has_named_endpoint() || !service::is_set_up() {
            return false;
        }
        let data_dir = |context: &Self| context.config().ok().map(|config| config.data_dir);
        data_dir(self) == data_dir(&self.service())
    }

    /// Whether this user cannot enter the service's data directory, and so must reach it like a remote client.
    fn is_guest(&self, data: &DataDir) -> Result<bool> {
        Ok(service::is_unreadable(data.root()) && self.reads_service_config()?)
    }

    fn reads_service_config(&self) -> Result<bool> {
        let layers = ConfigLayers::read(&self.sources)?;
        Ok(layers.file().is_some_and(service::is_config))
    }

    /// The certificates of `--ca-file`, which are trusted beside those of the system.
    pub(crate) fn extra_certificates(&self) -> Result<Vec<CertificateDer<'static>>> {
        let Some(file) = &self.args.ca_file else {
            return Ok(Vec::new());
        };
        let certificates = match file.to_str() {
            Some("-") => read_certificates(io::stdin()),
            _ => File::open(file).and_then(read_certificates),
        };
        certificates.map_err(CliError::file("read", file))
    }

    /// The token from `--token-file`, or else from the login or the environment.
    fn named_token(&self) -> Result<Option<BearerToken>> {
        if let Some(file) = &self.args.token_file {
            let text = secret::token(&secret::read_private(file)?, file.display())?;
            return parse_token(&text, file).map(Some);
        }
        if !self.reads_token_variable {
            return Ok(self.login_token.clone());
        }
        token_in_environment()
            .map(|text| {
                parse_token(
                    &secret::token(&text, TOKEN_VARIABLE)?,
                    Path::new(TOKEN_VARIABLE),
                )
            })
            .transpose()
    }
}

fn token_in_environment() -> Option<String> {
    let variable = std::env::var(TOKEN_VARIABLE).ok();
    variable.filter(|text| !text.is_empty())
}

const TOKEN_VARIABLE: &str = "ATTIC_NODE_TOKEN";

pub(crate) fn endpoint_at(address: SocketAddr) -> Result<Endpoint> {
    parse_endpoint(&format!("http://{}", connectable_address(address)))
}

fn endpoint_of_socket(socket: &Path) -> Result<Endpoint> {
    parse_endpoint(&format!("unix:{}", socket.display()))
}

/// The user's `nix.conf` with the highest precedence.
pub(crate) fn user_nix_conf() -> Result<PathBuf> {
    let unknown = "none of NIX_USER_CONF_FILES, XDG_CONFIG_HOME and HOME says where your nix.conf is: set one to an absolute path";
    home::nix_conf().ok_or_else(|| CliError::Usage(unknown.to_owned()))
}

pub(crate) fn read_token(path: &Path) -> Result<Option<BearerToken>> {
    let text = match read_secret(path) {
        Err(error) if error.is_not_found() => return Ok(None),
        read => read?,
    };
    parse_token(&text, path).map(Some)
}

fn parse_token(text: &str, origin: &Path) -> Result<BearerToken> {
    text.parse().map_err(|reason| CliError::Token {
        origin: origin.to_owned(),
        reason,
    })
}

fn parse_endpoint(text: &str) -> Result<Endpoint> {
    text.parse()
        .map_err(|error| CliError::Usage(format!("endpoint {}: {error}", redact_url(text))))
}
