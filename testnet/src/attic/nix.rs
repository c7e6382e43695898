//! The user's `nix.conf` and `netrc`, as written by `attic use`.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use url::{Host, Url};

use super::api::{AtticError, Result};
use crate::sys::write_private;

/// Adds a substituter, and its token if given.
pub(super) fn use_cache(
    user_config: &Path,
    substituter: &str,
    public_key: &str,
    token: Option<&str>,
) -> Result<()> {
    let [conf, netrc] = ["nix/nix.conf", "nix/netrc"].map(|file| user_config.join(file));
    let mut lines: Vec<String> = read(&conf).lines().map(str::to_owned).collect();
    prepend(&mut lines, "substituters", substituter, NIXOS_CACHE);
    prepend(&mut lines, "trusted-public-keys", public_key, NIXOS_KEY);
    if let Some(token) = token {
        let url = Url::parse(substituter).ok();
        let host = url
            .as_ref()
            .and_then(Url::host)
            .ok_or_else(|| AtticError::Config(format!("{substituter}: no host")))?;
        write_private(&netrc, &with_token(&read(&netrc), &host, token));
        set(&mut lines, "netrc-file", |_| netrc.display().to_string());
    }
    // Without a last line feed, as attic has it.
    write_private(&conf, &lines.join("\n"));
    Ok(())
}

/// Prepends a value to a list. A missing list defaults to `tail`.
fn prepend(lines: &mut Vec<String>, key: &str, value: &str, tail: &str) {
    set(lines, key, |list| match list {
        Some(list) if list.split(' ').any(|item| item == value) => list.to_owned(),
        list => format!("{value} {}", list.unwrap_or(tail)),
    });
}

/// Applies `change` to the value of a setting.
fn set(lines: &mut Vec<String>, key: &str, change: impl FnOnce(Option<&str>) -> String) {
    let value = |line: &String| {
        let (name, value) = line.split_once('=')?;
        (name.trim() == key).then(|| value.trim().to_owned())
    };
    let found = lines.iter().position(|line| value(line).is_some());
    let old = found.and_then(|number| value(&lines[number]));
    let line = format!("{key} = {}", change(old.as_deref()));
    match found {
        Some(number) => lines[number] = line,
        None => lines.push(line),
    }
}

/// Sets a host's token in a netrc. All caches and ports of the host share it.
fn with_token(netrc: &str, host: &Host<&str>, token: &str) -> String {
    let mut machines: BTreeMap<&str, &str> = BTreeMap::new();
    let mut words = netrc.split_whitespace();
    let mut machine = "";
    while let (Some(name), Some(value)) = (words.next(), words.next()) {
        match name {
            "machine" => machine = value,
            "password" => drop(machines.insert(machine, value)),
            _ => {}
        }
    }
    let host = host.to_string();
    machines.insert(&host, token);
    let entry = |(name, password)| format!("machine {name}\npassword {password}\n");
    machines.into_iter().map(entry).collect()
}

fn read(file: &Path) -> String {
    fs::read_to_string(file).unwrap_or_default()
}

const NIXOS_CACHE: &str = "https://cache.nixos.org";
const NIXOS_KEY: &str = "cache.nixos.org-1:6NCHdD59X431o0gWypbMrAURkbJ16ZPMQFGspcDShjY=";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_files_are_what_attic_writes() {
        let dir = crate::sys::temp_dir();
        let add = |url: &str, key: &str, token| {
            use_cache(dir.path(), url, key, token).expect("it is written");
            read(&dir.path().join("nix/nix.conf"))
        };
        let first = add("http://a.example:8080/foo", "foo:WcnO=", None);
        let expected = format!(
            "substituters = http://a.example:8080/foo {NIXOS_CACHE}\n\
             trusted-public-keys = foo:WcnO= {NIXOS_KEY}"
        );
        assert_eq!(first, expected);
        assert!(!dir.path().join("nix/netrc").exists());

        add("http://a.example:8080/bar", "bar:6NCH=", Some("one"));
        let last = add("http://b.example/foo", "foo:6NCH=", Some("two"));
        let again = add("http://a.example:8080/bar", "bar:6NCH=", Some("three"));
        assert_eq!(again, last);
        let netrc = dir.path().join("nix/netrc");
        let expected = format!(
            "substituters = http://b.example/foo http://a.example:8080/bar \
             http://a.example:8080/foo {NIXOS_CACHE}\n\
             trusted-public-keys = foo:6NCH= bar:6NCH= foo:WcnO= {NIXOS_KEY}\n\
             netrc-file = {}",
            netrc.display()
        );
        assert_eq!(last, expected);
        let expected = "machine a.example\npassword three\nmachine b.example\npassword two\n";
        assert_eq!(read(&netrc), expected);
    }
}
