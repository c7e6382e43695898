//! Reads settings from their sources without validating values.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::ops::Range;
use std::path::Path;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use crate::config::keys::{Default, ENV_PREFIX, KEYS, Key, List, listed_keys};
use crate::config::{ConfigError, Origin};
use crate::sys::text::decode;

/// A raw value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Setting {
    Text(String),
    List(Vec<String>),
}

/// Values and their origins, by full key name.
pub(super) type Settings = BTreeMap<String, (Setting, Origin)>;

/// The unvalidated contents of a file.
#[derive(Default)]
pub(super) struct FileSettings {
    /// By full key name.
    pub(super) set: Settings,
    /// Repeatable tables like `[[upstream]]`, in file order.
    pub(super) tables: Vec<ListedTable>,
    /// Errors other than invalid values.
    pub(super) faults: Vec<ConfigError>,
}

/// One item of a list of tables.
#[derive(Clone, Debug)]
pub(super) struct ListedTable {
    pub(super) list: &'static List,
    /// The table's first line.
    pub(super) origin: Origin,
    /// By full key name.
    pub(super) set: Settings,
}

impl ListedTable {
    /// The error for a missing key.
    pub(super) fn missing(&self, name: &'static str, wanted: &str) -> ConfigError {
        ConfigError::Value {
            origin: self.origin.clone(),
            name,
            value: "unset".to_owned(),
            wanted: wanted.to_owned(),
        }
    }
}

pub(super) fn read_file(file: &Path) -> Result<FileSettings, ConfigError> {
    let bytes = fs::read(file).map_err(|error| ConfigError::Read {
        file: file.to_owned(),
        reason: error.kind(),
    })?;
    let text = decode(&bytes).map_err(|error| ConfigError::Syntax {
        origin: Origin::File {
            file: file.to_owned(),
            line: error.line,
        },
        message: error.to_string(),
    })?;
    let origin = |span: Range<usize>| Origin::File {
        file: file.to_owned(),
        line: 1 + text.as_bytes()[..span.start.min(text.len())]
            .iter()
            .filter(|b| **b == b'\n')
            .count(),
    };
    let table = DeTable::parse(&text).map_err(|error| ConfigError::Syntax {
        origin: origin(error.span().unwrap_or_default()),
        message: error.message().to_owned(),
    })?;
    let mut read = FileSettings::default();
    read_table("", table.get_ref(), &origin, &mut read);
    Ok(read)
}

fn read_table(
    section: &str,
    table: &DeTable<'_>,
    origin: &impl Fn(Range<usize>) -> Origin,
    into: &mut FileSettings,
) {
    for (name, value) in table {
        let full_name = match section {
            "" => name.get_ref().to_string(),
            section => format!("{section}.{}", name.get_ref()),
        };
        let origin_here = origin(name.span());
        match (value.get_ref(), Key::find(&full_name)) {
            (_, Some(key)) => match setting(key, value, &origin_here) {
                Ok(setting) => drop(into.set.insert(full_name, (setting, origin_here))),
                Err(fault) => into.faults.push(fault),
            },
            (value, None) if List::find(&full_name).is_some() => {
                let list = List::find(&full_name).expect("just found");
                match value {
                    DeValue::Array(tables) => {
                        for table in tables {
                            read_listed(list, table, origin, into);
                        }
                    }
                    other => into.faults.push(no_table(list, other, origin_here)),
                }
            }
            (DeValue::Table(inner), None) if is_section(&full_name) => {
                read_table(&full_name, inner, origin, into);
            }
            (_, None) => into.faults.push(unknown(&full_name, origin_here)),
        }
    }
}

fn no_table(list: &List, found: &DeValue<'_>, origin: Origin) -> ConfigError {
    ConfigError::Value {
        origin,
        name: list.name,
        value: found.type_str().to_owned(),
        wanted: format!("tables that begin with [[{}]]", list.name),
    }
}

/// Reads one item of a list of tables.
fn read_listed(
    list: &'static List,
    item: &Spanned<DeValue<'_>>,
    origin: &impl Fn(Range<usize>) -> Origin,
    into: &mut FileSettings,
) {
    let DeValue::Table(table) = item.get_ref() else {
        let fault = no_table(list, item.get_ref(), origin(item.span()));
        return into.faults.push(fault);
    };
    let mut set = Settings::new();
    for (name, value) in table {
        let full_name = format!("{}.{}", list.name, name.get_ref());
        let origin = origin(name.span());
        let read = match Key::find_listed(&full_name) {
            Some(key) => setting(key, value, &origin),
            None => Err(unknown(&full_name, origin.clone())),
        };
        match read {
            Ok(setting) => drop(set.insert(full_name, (setting, origin))),
            Err(fault) => into.faults.push(fault),
        }
    }
    let origin = origin(item.span());
    into.tables.push(ListedTable { list, origin, set });
}

fn setting(
    key: &Key,
    value: &Spanned<DeValue<'_>>,
    origin: &Origin,
) -> Result<Setting, ConfigError> {
    let is_bare = matches!(value.get_ref(), DeValue::Integer(_) | DeValue::Boolean(_));
    let wanted = match is_bare && !key.may_be_bare() {
        true => "text in quotes",
        false => "text, a number or a list of texts",
    };
    let setting = setting_from_toml(value).filter(|_| key.may_be_bare() || !is_bare);
    setting.ok_or_else(|| ConfigError::Value {
        origin: origin.clone(),
        name: key.name,
        value: value.get_ref().type_str().to_owned(),
        wanted: wanted.to_owned(),
    })
}

fn is_section(name: &str) -> bool {
    KEYS.iter().any(|key| key.section == name)
}

fn setting_from_toml(value: &Spanned<DeValue<'_>>) -> Option<Setting> {
    match value.get_ref() {
        DeValue::Array(items) => items
            .iter()
            .map(scalar)
            .collect::<Option<_>>()
            .map(Setting::List),
        _ => scalar(value).map(Setting::Text),
    }
}

fn scalar(value: &Spanned<DeValue<'_>>) -> Option<String> {
    match value.get_ref() {
        DeValue::String(text) => Some(text.to_string()),
        DeValue::Integer(number) if number.radix() == 10 => Some(number.as_str().to_owned()),
        DeValue::Boolean(flag) => Some(flag.to_string()),
        _ => None,
    }
}

/// Reads the environment. An unknown variable that resembles a key, or a key's suffix, is refused;
/// others with our prefix are ignored.
pub(super) fn read_env(env: &BTreeMap<OsString, OsString>) -> (Settings, Vec<ConfigError>) {
    let (mut set, mut faults) = (BTreeMap::new(), Vec::new());
    for (name, value) in env {
        let Some(name) = name.to_str().filter(|name| name.starts_with(ENV_PREFIX)) else {
            continue;
        };
        // Belongs to the CLI, although it is also a key's suffix.
        if name == ENDPOINT_VARIABLE {
            continue;
        }
        let origin = Origin::Env(name.to_owned());
        let Some(key) = KEYS.iter().find(|key| key.env_name() == name) else {
            let meant = nearest(name, KEYS.iter().map(Key::env_name), MISSPELT_MIN);
            let meant = meant.or_else(|| ending_like(name));
            faults.extend(meant.map(|nearest| ConfigError::UnknownKey {
                origin,
                name: name.to_owned(),
                nearest: Some(nearest),
            }));
            continue;
        };
        let text = value.to_string_lossy();
        set.insert(key.full_name(), (setting_from_text(key, &text), origin));
    }
    (set, faults)
}

/// Selects the node the CLI connects to.
const ENDPOINT_VARIABLE: &str = "ATTIC_NODE_ENDPOINT";

/// The variable that `name` abbreviates by dropping leading words: `ATTIC_NODE_STORE_SIZE_CAP` for
/// `ATTIC_NODE_SIZE_CAP`.
fn ending_like(name: &str) -> Option<String> {
    let words = name.strip_prefix(ENV_PREFIX)?;
    let end = format!("_{words}");
    let mut known = KEYS.iter().map(Key::env_name);
    known.find(|known| !words.is_empty() && known.ends_with(&end))
}

/// Parses an untyped value. List items are separated by commas or spaces.
pub(super) fn setting_from_text(key: &Key, text: &str) -> Setting {
    if !matches!(key.default, Default::EmptyList | Default::ListOf(_)) {
        return Setting::Text(text.to_owned());
    }
    let items = text.split([',', ' ']).filter(|item| !item.is_empty());
    Setting::List(items.map(str::to_owned).collect())
}

/// The error for a key called `name` that does not exist.
pub(super) fn unknown(name: &str, origin: Origin) -> ConfigError {
    let keys = || KEYS.iter().chain(listed_keys());
    let sections = keys().map(|key| key.section.to_owned());
    let nearest = nearest(
        name,
        keys().map(Key::full_name).chain(sections),
        SUGGESTION_MIN,
    );
    ConfigError::UnknownKey {
        origin,
        name: name.to_owned(),
        nearest,
    }
}

/// The most similar of `known`, when it is similar enough to be what was meant.
fn nearest(name: &str, known: impl Iterator<Item = String>, min: f64) -> Option<String> {
    let scored = known.map(|known| (strsim::normalized_damerau_levenshtein(name, &known), known));
    let best = scored.max_by(|a, b| a.0.total_cmp(&b.0))?;
    (best.0 >= min).then_some(best.1)
}

/// Minimum similarity for suggesting a name in place of an unknown key.
const SUGGESTION_MIN: f64 = 0.6;
/// Minimum similarity for treating a variable as a misspelt key: one or two wrong letters.
const MISSPELT_MIN: f64 = 0.85;
