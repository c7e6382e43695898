//! Stores settings as unparsed text with their origins, and parses them into the typed values of `keys.rs`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::config::error::{ConfigError, SettingOrigin};
use crate::config::value::{self, ParseResult, UnixSocketSetting};

pub(super) const ENV_PREFIX: &str = "ATTIC_NODE_";

/// One configuration key as `keys.rs` declares it. `field` is its Rust name, and `doc` the description that users see.
pub(super) struct KeyDefinition {
    /// Empty for keys above the first section.
    pub(super) section: &'static str,
    pub(super) field: &'static str,
    pub(super) default: KeyDefault,
    pub(super) doc: &'static str,
}

#[derive(Clone, Copy)]
pub(super) enum KeyDefault {
    Text(&'static str),
    EmptyList,
    ListOf(&'static str),
    /// The key has no default. The text is an example for the documentation.
    Unset(&'static str),
}

impl KeyDefinition {
    pub(super) fn name(&self) -> String {
        self.field.replace('_', "-")
    }

    pub(super) fn full_name(&self) -> String {
        full_name(self.section, &self.name())
    }

    /// Returns the environment variable that sets this key, such as `ATTIC_NODE_HTTP_LISTEN`.
    pub(super) fn env_name(&self) -> String {
        let name = self.full_name().replace(['.', '-'], "_");
        format!("{ENV_PREFIX}{}", name.to_ascii_uppercase())
    }
}

pub(super) fn full_name(section: &str, name: &str) -> String {
    match section {
        "" => name.to_owned(),
        _ => format!("{section}.{name}"),
    }
}

#[derive(Clone, Debug)]
pub(super) enum RawSetting {
    Text(String),
    List(Vec<String>),
}

pub(super) fn toml_value(text: &str) -> String {
    match text.parse::<u32>() {
        Ok(number) => number.to_string(),
        Err(_) => toml::Value::String(text.to_owned()).to_string(),
    }
}

pub(super) fn toml_list(items: &[String]) -> String {
    let items: Vec<_> = items.iter().map(|item| toml_value(item)).collect();
    format!("[{}]", items.join(", "))
}

/// The unparsed settings of one repeatable `[[table]]`, or of all the other sections together.
#[derive(Clone, Debug, Default)]
pub(super) struct SettingsTable {
    /// The keys that are set, by their full name, such as `http.listen`.
    pub(super) set: BTreeMap<String, (RawSetting, SettingOrigin)>,
    /// The first line of a `[[table]]`.
    pub(super) origin: SettingOrigin,
    /// The expansion of `~`.
    pub(super) home: Option<PathBuf>,
}

impl SettingsTable {
    pub(super) fn entry(
        &self,
        section: &str,
        field: &str,
        default: KeyDefault,
    ) -> SettingParser<'_> {
        let name = full_name(section, &field.replace('_', "-"));
        let text = match (self.set.get(&name), default) {
            (Some((RawSetting::Text(text), _)), _) => Some(text.clone()),
            // If the key takes a single value, its parser refuses this text, and the error shows the list.
            (Some((RawSetting::List(items), _)), _) => Some(toml_list(items)),
            (None, KeyDefault::Text(text) | KeyDefault::ListOf(text)) => Some(text.to_owned()),
            (None, KeyDefault::EmptyList | KeyDefault::Unset(_)) => None,
        };
        SettingParser {
            table: self,
            name,
            text,
        }
    }

    pub(super) fn bad_value(&self, name: &str, value: &str, expected: &str) -> ConfigError {
        let origin = self.set.get(name).map(|(_, origin)| origin);
        origin.unwrap_or(&self.origin).refuse(name, value, expected)
    }

    /// Checks that two keys that name files are either both set or both unset.
    pub(super) fn check_pair(&self, first: &str, second: &str) -> Result<(), ConfigError> {
        let (missing_key, other) = match [first, second].map(|name| self.set.contains_key(name)) {
            [true, false] => (second, first),
            [false, true] => (first, second),
            _ => return Ok(()),
        };
        let expected = format!("a file where {other} names one");
        Err(self.missing_value(missing_key, &expected))
    }

    pub(super) fn missing_value(&self, name: &str, expected: &str) -> ConfigError {
        self.origin.refuse(name, "unset", expected)
    }
}

/// One key of a table. Its methods parse the value, and are the checks that `keys.rs` names. Their `expected` describes
/// the valid values, for the error message if the key is missing.
pub(super) struct SettingParser<'a> {
    table: &'a SettingsTable,
    name: String,
    /// The value that was set, or else the default.
    text: Option<String>,
}

type ConfigResult<T> = Result<T, ConfigError>;
type ValueParser<T> = fn(&str) -> ParseResult<T>;

impl SettingParser<'_> {
    fn check<T>(&self, text: &str, parse: &dyn Fn(&str) -> ParseResult<T>) -> ConfigResult<T> {
        parse(text).map_err(|expected| self.table.bad_value(&self.name, text, &expected))
    }

    pub(super) fn one<T>(&self, parse: impl Fn(&str) -> ParseResult<T>) -> ConfigResult<T> {
        self.check(self.text.as_deref().unwrap_or_default(), &parse)
    }

    pub(super) fn optional<T>(
        &self,
        parse: impl Fn(&str) -> ParseResult<T>,
    ) -> ConfigResult<Option<T>> {
        self.text.is_some().then(|| self.one(parse)).transpose()
    }

    pub(super) fn required<T>(&self, parse: ValueParser<T>, expected: &str) -> ConfigResult<T> {
        let value = self.optional(parse)?;
        value.ok_or_else(|| self.table.missing_value(&self.name, expected))
    }

    pub(super) fn list<T>(&self, parse: impl Fn(&str) -> ParseResult<T>) -> ConfigResult<Vec<T>> {
        let items = match self.table.set.get(&self.name) {
            Some((RawSetting::List(items), _)) => items,
            _ => self.text.as_slice(),
        };
        items.iter().map(|item| self.check(item, &parse)).collect()
    }

    pub(super) fn nonempty<T>(
        &self,
        parse: ValueParser<T>,
        expected: &str,
    ) -> ConfigResult<Vec<T>> {
        let items = Some(self.list(parse)?).filter(|items| !items.is_empty());
        items.ok_or_else(|| self.table.missing_value(&self.name, expected))
    }

    pub(super) fn count(&self, min: usize, max: usize) -> ConfigResult<usize> {
        self.one(|text| value::count(text, min, max))
    }

    pub(super) fn size(&self, min: u64, max: u64) -> ConfigResult<u64> {
        self.one(|text| match value::size(text)? {
            size if (min..=max).contains(&size) => Ok(size),
            _ => Err(format!("a size from {min} to {max} bytes")),
        })
    }

    pub(super) fn path(&self) -> ConfigResult<PathBuf> {
        self.one(|text| value::path(text, self.home()))
    }

    pub(super) fn optional_path(&self) -> ConfigResult<Option<PathBuf>> {
        self.optional(|text| value::path(text, self.home()))
    }

    pub(super) fn paths(&self) -> ConfigResult<Vec<PathBuf>> {
        self.list(|text| value::path(text, self.home()))
    }

    pub(super) fn data_dir(&self) -> ConfigResult<Option<PathBuf>> {
        self.optional(|text| {
            let dir = std::path::absolute(value::path(text, self.home())?).or(Err("a path"))?;
            // Only the root directory has no parent, and it is refused.
            dir.parent().ok_or("a folder of its own")?;
            Ok(dir)
        })
    }

    pub(super) fn unix_socket(&self) -> ConfigResult<UnixSocketSetting> {
        let socket = self.optional(|text| value::socket(text, self.home()))?;
        Ok(socket.unwrap_or(UnixSocketSetting::InDataDir))
    }

    fn home(&self) -> Option<&Path> {
        self.table.home.as_deref()
    }
}
