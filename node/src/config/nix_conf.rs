//! Finds Nix's configuration files and reads the settings in them, without running Nix.
//!
//! **Source**: `loadConfFile` and `getUserConfigFiles` in Nix's `globals.cc`, `getConfigDir` in `users.cc`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{env, fs};

use attic_store::PublicKey;
use data_encoding::{BASE64, BASE64_NOPAD};

use self::syntax::lines;

pub mod installed;
pub mod private_keys;
pub mod syntax;

/// A line of a nix.conf that assigns a value to a setting.
pub struct SettingAssignment {
    /// `FILE:LINE`, or the name of a variable.
    pub location: String,
    /// The setting's name, without the prefix `extra-`.
    pub name: String,
    /// Whether it has that prefix, and so adds to the earlier value.
    pub is_extra: bool,
    /// The words after `=`.
    pub value: Vec<String>,
}

/// The directory of the nix.conf for all users.
pub fn system_conf_dir() -> PathBuf {
    let set = env::var_os("NIX_CONF_DIR").filter(|dir| !dir.is_empty());
    set.map_or_else(|| "/etc/nix".into(), PathBuf::from)
}

/// The user's files, the one with the highest precedence first.
pub fn user_files() -> Vec<PathBuf> {
    let absolute = |name| {
        let paths = env::var_os(name).unwrap_or_default();
        env::split_paths(&paths)
            .filter(|path| path.is_absolute())
            .collect::<Vec<_>>()
    };
    // If this is set, Nix reads no other user files.
    if env::var_os("NIX_USER_CONF_FILES").is_some_and(|files| !files.is_empty()) {
        return absolute("NIX_USER_CONF_FILES");
    }
    let dir = |name| {
        env::var_os(name)
            .map(PathBuf::from)
            .filter(|dir| dir.is_absolute())
    };
    let config_home = || dir("XDG_CONFIG_HOME").or_else(|| Some(dir("HOME")?.join(".config")));
    let Some(own) = dir("NIX_CONFIG_HOME").or_else(|| Some(config_home()?.join("nix"))) else {
        return Vec::new();
    };
    let mut shared = absolute("XDG_CONFIG_DIRS");
    if shared.is_empty() {
        shared.push("/etc/xdg".into());
    }
    let shared = shared.iter().map(|dir| dir.join("nix"));
    let dirs = [own].into_iter().chain(shared);
    dirs.map(|dir| dir.join("nix.conf")).collect()
}

/// The lines that set one of `names`, in the order in which Nix applies them.
pub fn assignments(names: &[&str]) -> Vec<SettingAssignment> {
    let mut all = all_assignments();
    all.retain(|found| names.contains(&found.name.as_str()));
    all
}

/// All lines that this user's Nix applies, in their order.
pub(crate) fn all_assignments() -> Vec<SettingAssignment> {
    let mut all = Vec::new();
    read_assignments(&system_conf_dir().join("nix.conf"), 0, &mut all);
    for file in user_files().iter().rev() {
        read_assignments(file, 0, &mut all);
    }
    let variable = env::var("NIX_CONFIG").unwrap_or_default();
    parse(variable.as_bytes(), None, 0, &mut all);
    all
}

/// The lines that apply to all users; see [`assignments_in`].
pub(crate) fn system_assignments() -> Option<Vec<SettingAssignment>> {
    assignments_in(&system_conf_dir().join("nix.conf"))
}

/// The lines of a file and of those that it includes; `None` if it exists and cannot be read. An unreadable include is
/// skipped, since such a file is usually hidden only because it has the secret `access-tokens`.
pub(crate) fn assignments_in(file: &Path) -> Option<Vec<SettingAssignment>> {
    let mut all = Vec::new();
    match fs::read(file) {
        Ok(text) => parse(&text, Some(file), 0, &mut all),
        // Nix then uses its defaults.
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
        Err(_) => return None,
    }
    Some(all)
}

/// The words of a setting after `lines` are applied to its `default`. `names` are the setting's aliases.
pub(crate) fn words<'a>(
    lines: &'a [SettingAssignment],
    names: &[&str],
    default: &'a str,
) -> Vec<&'a str> {
    let mut words = vec![default];
    for line in lines.iter().filter(|line| names.contains(&&*line.name)) {
        if !line.is_extra {
            words.clear();
        }
        words.extend(line.value.iter().map(String::as_str));
    }
    words
}

/// All keys that any line tells this user's Nix to trust. `root` is `/`, or where a container mounts its host.
pub fn trusted_keys(root: &Path) -> Vec<PublicKey> {
    let mut all = assignments(&KEY_SETTINGS);
    if root != Path::new("/") {
        read_assignments(&root.join("etc/nix/nix.conf"), 0, &mut all);
    }
    all.iter()
        .filter(|found| KEY_SETTINGS.contains(&found.name.as_str()))
        .flat_map(|found| &found.value)
        .filter_map(|key| parse_key(key))
        .collect()
}

/// The substituters that this user's Nix uses, and those that it lets a flake or another user add.
pub(crate) fn known_substituters() -> Vec<String> {
    let lines = all_assignments();
    let mut urls = words(&lines, &URL_SETTINGS, NIXOS_URL);
    urls.extend(words(&lines, &["trusted-substituters"], ""));
    urls.into_iter()
        .map(str::to_owned)
        .chain(accepted_substituters())
        .collect()
}

/// The substituters that apply to all users.
pub(crate) fn system_substituters() -> Vec<String> {
    let lines = system_assignments().unwrap_or_default();
    let urls = words(&lines, &URL_SETTINGS, NIXOS_URL);
    urls.into_iter().map(str::to_owned).collect()
}

/// The substituters of flakes to which this user has given lasting consent.
///
/// **Source**: `trustedListPath` in Nix's `flake/config.cc`.
fn accepted_substituters() -> Vec<String> {
    let dir = |name| env::var_os(name).map(PathBuf::from);
    let base = dir("XDG_DATA_HOME").or_else(|| Some(dir("HOME")?.join(".local/share")));
    let data = dir("NIX_DATA_HOME").or_else(|| Some(base?.join("nix")));
    let text = data.and_then(|dir| fs::read(dir.join("trusted-settings.json")).ok());
    let settings: BTreeMap<String, BTreeMap<String, bool>> =
        serde_json::from_slice(&text.unwrap_or_default()).unwrap_or_default();
    let mut urls = Vec::new();
    for (name, values) in &settings {
        for (value, is_accepted) in values {
            if *is_accepted && name.ends_with("substituters") {
                urls.extend(value.split_whitespace().map(str::to_owned));
            }
        }
    }
    urls
}

/// Whether this user's Nix takes paths without a signature from some substituter.
pub(crate) fn takes_unsigned_paths() -> bool {
    let lines = all_assignments();
    let urls = words(&lines, &URL_SETTINGS, NIXOS_URL);
    !requires_signatures(&lines) || urls.into_iter().any(is_trusted_substituter)
}

pub(crate) fn requires_signatures(lines: &[SettingAssignment]) -> bool {
    let value = words(lines, &["require-sigs"], "true");
    !matches!(value[..], ["false" | "no" | "0"])
}

/// Whether a substituter's URL makes Nix skip the check of signatures.
pub fn is_trusted_substituter(url: &str) -> bool {
    let (_, parameters) = url.split_once('?').unwrap_or_default();
    let mut parameters = parameters.split('&');
    parameters.any(|one| matches!(one, "trusted=1" | "trusted=true" | "trusted=yes"))
}

/// The host after which a key is named by convention, as `cache.nixos.org-1` is.
pub(crate) fn host_of_key(name: &str) -> &str {
    match name.rsplit_once('-') {
        Some((host, number)) if number.parse::<u32>().is_ok() => host,
        Some(_) | None => name,
    }
}

/// Reads a public key as Nix does, which stops at the first `=` and drops the bits of an incomplete byte.
///
/// **Source**: `base64::decode` in Nix's `base-n.cc`.
pub fn parse_key(word: &str) -> Option<PublicKey> {
    let (name, digits) = word.split_once(':')?;
    let digits = digits.split('=').next()?;
    let mut lenient = BASE64_NOPAD.specification();
    lenient.check_trailing_bits = false;
    let bytes = lenient.encoding().ok()?.decode(digits.as_bytes()).ok()?;
    format!("{name}:{}", BASE64.encode(&bytes)).parse().ok()
}

fn read_assignments(file: &Path, depth: usize, all: &mut Vec<SettingAssignment>) {
    if depth <= INCLUDE_DEPTH_MAX
        && let Ok(text) = fs::read(file)
    {
        parse(&text, Some(file), depth, all);
    }
}

/// Appends the settings in `text` to `all`, and follows includes. `file` is `None` for the variable `NIX_CONFIG`.
fn parse(text: &[u8], file: Option<&Path>, depth: usize, all: &mut Vec<SettingAssignment>) {
    for (index, line) in lines(text).enumerate() {
        if let Some(included) = line.included() {
            let dir = file.and_then(Path::parent).unwrap_or(Path::new(""));
            read_assignments(&dir.join(included), depth + 1, all);
        } else if let Some((name, value)) = line.setting() {
            let location = file.map(|file| format!("{}:{}", file.display(), index + 1));
            all.push(SettingAssignment {
                location: location.unwrap_or_else(|| "the variable NIX_CONFIG".to_owned()),
                name: name.trim_start_matches("extra-").to_owned(),
                is_extra: name.starts_with("extra-"),
                value: value.to_vec(),
            });
        }
    }
}

/// Each of these settings has a current and an older name.
pub(crate) const URL_SETTINGS: [&str; 2] = ["substituters", "binary-caches"];
pub(crate) const KEY_SETTINGS: [&str; 2] = ["trusted-public-keys", "binary-cache-public-keys"];
pub(crate) const NIXOS_URL: &str = "https://cache.nixos.org/";
/// The depth is limited, so that a cycle of includes ends.
const INCLUDE_DEPTH_MAX: usize = 8;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_may_omit_its_padding_or_have_text_after_it() {
        let key = "cache.nixos.org-1:6NCHdD59X431o0gWypbMrAURkbJ16ZPMQFGspcDShjY=";
        let bare = key.trim_end_matches('=');
        for word in [key, bare, &format!("{key}\""), &format!("{key},")] {
            assert_eq!(parse_key(word).unwrap().to_string(), key, "{word}");
        }
        assert!(parse_key(&format!("{bare},")).is_none());
    }

    #[test]
    fn settings_are_unknown_only_if_the_main_file_is_unreadable() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("nix.conf");
        assert!(assignments_in(&file).unwrap().is_empty());
        assert!(assignments_in(dir.path()).is_none());
        fs::write(&file, "a = 1\n!include more\nextra-a = 2\n").unwrap();
        let lines = assignments_in(&file).unwrap();
        assert_eq!(words(&lines, &["a"], "0"), ["1", "2"]);
        // Not even root can read a directory as a file.
        fs::create_dir(dir.path().join("more")).unwrap();
        assert_eq!(assignments_in(&file).unwrap().len(), 2);
    }
}
