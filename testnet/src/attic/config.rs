//! `~/.config/attic/config.toml`: servers and their tokens.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::api::{AtticError, Result};
use crate::sys::write_private;

#[derive(Debug, Default, PartialEq, Deserialize, Serialize)]
pub(super) struct AtticClientConfig {
    #[serde(rename = "default-server")]
    default_server: Option<String>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    servers: BTreeMap<String, ServerConfig>,
}

#[derive(Debug, PartialEq, Deserialize, Serialize)]
pub(super) struct ServerConfig {
    pub(super) endpoint: String,
    pub(super) token: Option<String>,
}

impl AtticClientConfig {
    /// Returns an empty configuration if the file is unreadable.
    pub(super) fn load(user_config: &Path) -> Result<AtticClientConfig> {
        let Ok(text) = fs::read_to_string(file(user_config)) else {
            return Ok(AtticClientConfig::default());
        };
        toml::from_str(&text).map_err(|error| AtticError::Config(error.to_string()))
    }

    pub(super) fn save(&self, user_config: &Path) -> Result<()> {
        let text = toml::to_string(self).map_err(|error| AtticError::Config(error.to_string()))?;
        write_private(&file(user_config), &text);
        Ok(())
    }

    /// Adds a server, or changes it. A token that is not given stays as it is.
    pub(super) fn login(&mut self, name: &str, endpoint: &str, token: Option<&str>) {
        let known = self.servers.remove(name).and_then(|server| server.token);
        let server = ServerConfig {
            endpoint: endpoint.to_owned(),
            token: token.map(str::to_owned).or(known),
        };
        self.servers.insert(name.to_owned(), server);
        if self.servers.len() == 1 {
            self.default_server = Some(name.to_owned());
        }
    }

    pub(super) fn server(&self, name: &str) -> Result<&ServerConfig> {
        let server = self.servers.get(name);
        server.ok_or_else(|| AtticError::Config(format!("server {name:?} does not exist")))
    }

    pub(super) fn default_server(&self) -> Result<&ServerConfig> {
        match &self.default_server {
            Some(name) => self.server(name),
            None => Err(AtticError::Config("no servers are available".to_owned())),
        }
    }
}

fn file(user_config: &Path) -> PathBuf {
    user_config.join("attic/config.toml")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_is_what_attic_writes() {
        let dir = crate::sys::temp_dir();
        let mut config = AtticClientConfig::load(dir.path()).expect("nothing is configured");
        config.login("central", "https://attic.example/", Some("eyJ…"));
        config.login("other", "http://localhost:8080", None);
        config.save(dir.path()).expect("it is written");
        let text = fs::read_to_string(file(dir.path())).expect("a file");
        let expected = "default-server = \"central\"\n\n\
                      [servers.central]\nendpoint = \"https://attic.example/\"\ntoken = \"eyJ…\"\n\n\
                      [servers.other]\nendpoint = \"http://localhost:8080\"\n";
        assert_eq!(text, expected);
        assert_eq!(
            AtticClientConfig::load(dir.path()).expect("it is read"),
            config
        );
    }
}
