//! Reads settings from the TOML file, the environment and the flags. It checks the names of keys, but not their values.

use std::fs;
use std::ops::Range;
use std::path::Path;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use crate::config::error::{ConfigError, SettingOrigin};
use crate::config::keys::{KEYS, REPEATED_SECTIONS, single_keys};
use crate::config::table::{
    ENV_PREFIX, KeyDefault, KeyDefinition, RawSetting, SettingsTable, full_name,
};
use crate::config::{ConfigLayers, ConfigSources, XdgBaseDir};
use crate::sys::text::{decode, invisible_space_hint};

/// Finds the line of a span of the file.
type SpanLocator<'a> = &'a dyn Fn(Range<usize>) -> SettingOrigin;

impl ConfigLayers {
    /// Reads the three layers, of which later ones win. Fails if the file cannot be parsed, and collects other errors.
    pub(super) fn read_all(sources: &ConfigSources) -> Result<Self, ConfigError> {
        let mut layers = Self::default();
        layers.top.home = sources.env_path("HOME");
        layers.proxies = sources.proxies();
        layers.default_data_dir = sources.own_dir(XdgBaseDir::DATA);
        if let Some(file) = sources.chosen_file() {
            layers.read_file(&file)?;
            layers.file = Some(file);
        }
        for (name, value) in &sources.env {
            layers.read_variable(name.to_str().unwrap_or_default(), &value.to_string_lossy());
        }
        for (name, value) in &sources.flags {
            let origin = SettingOrigin::Flag(name);
            match single_keys().find(|key| key.full_name() == *name) {
                Some(key) => layers.set(key, setting_from_text(key, value), origin),
                None => layers.errors.push(unknown_key_error(name, &origin)),
            }
        }
        Ok(layers)
    }

    /// Stores a setting in the `[[table]]` being read if the key belongs to it, or else among the single keys.
    fn set(&mut self, key: &KeyDefinition, setting: RawSetting, origin: SettingOrigin) {
        let table = match self.tables.last_mut() {
            Some((list, table)) if *list == key.section => table,
            _ => &mut self.top,
        };
        if let Some(earlier) = table.set.insert(key.full_name(), (setting, origin)) {
            self.replaced.push((key.full_name(), earlier));
        }
    }

    fn read_file(&mut self, file: &Path) -> Result<(), ConfigError> {
        let bytes = fs::read(file).map_err(|error| ConfigError {
            line: None,
            message: format!("read configuration {}: {}", file.display(), error.kind()),
        })?;
        let line = |line| SettingOrigin::Line(file.to_owned(), line);
        let text = decode(&bytes).map_err(|error| line(error.line).error(&error.to_string()))?;
        let locate = |span: Range<usize>| {
            let before = text.bytes().take(span.start);
            line(1 + before.filter(|byte| *byte == b'\n').count())
        };
        let table = DeTable::parse(&text).map_err(|error| {
            let span = error.span().unwrap_or_default();
            let message = match error.message() {
                "duplicate key" => "duplicate key or [section]: merge it with the earlier one",
                message => message,
            };
            let message = invisible_space_hint(&text, span.start).unwrap_or(message);
            locate(span).error(message)
        })?;
        self.read_table("", table.get_ref(), &locate);
        Ok(())
    }

    /// Reads the entries of `section` (empty at the top level). Each is a key, a `[[table]]` list or a `[section]`.
    fn read_table(&mut self, section: &str, table: &DeTable<'_>, locate: SpanLocator<'_>) {
        for (name, value) in table {
            let (name, origin) = (full_name(section, name.get_ref()), locate(name.span()));
            let mut keys = single_keys().chain(KEYS.iter().filter(|key| key.section == section));
            let key = keys.find(|key| key.full_name() == name);
            let list = REPEATED_SECTIONS.into_iter().find(|list| *list == name);
            match (key, list, value.get_ref()) {
                (Some(key), _, value) => match setting_from_toml(key, value, &origin) {
                    Ok(setting) => self.set(key, setting, origin),
                    Err(error) => self.errors.push(error),
                },
                (_, Some(list), DeValue::Array(items)) => self.read_list(list, items, locate),
                (_, Some(list), other) => self.errors.push(not_a_table_error(list, other, &origin)),
                (_, _, DeValue::Table(inner)) if KEYS.iter().any(|key| key.section == name) => {
                    self.read_table(&name, inner, locate);
                }
                _ => self.errors.push(unknown_key_error(&name, &origin)),
            }
        }
    }

    fn read_list(
        &mut self,
        list: &'static str,
        items: &[Spanned<DeValue>],
        locate: SpanLocator<'_>,
    ) {
        for item in items {
            let origin = locate(item.span());
            match item.get_ref() {
                DeValue::Table(inner) => {
                    let table = SettingsTable {
                        origin,
                        home: self.top.home.clone(),
                        ..SettingsTable::default()
                    };
                    self.tables.push((list, table));
                    self.read_table(list, inner, locate);
                }
                other => self.errors.push(not_a_table_error(list, other, &origin)),
            }
        }
    }

    /// An unknown variable is refused only if it resembles a key or the end of one, as `ATTIC_NODE_SIZE_CAP` does.
    fn read_variable(&mut self, name: &str, value: &str) {
        let end = match name.strip_prefix(ENV_PREFIX) {
            // `ATTIC_NODE_ENDPOINT` is the CLI's variable, although `ENDPOINT` is also the end of a key.
            None | Some("ENDPOINT") => return,
            Some(words) => format!("_{words}"),
        };
        let origin = SettingOrigin::Variable(name.to_owned());
        if let Some(key) = single_keys().find(|key| key.env_name() == name) {
            return self.set(key, setting_from_text(key, value), origin);
        }
        let known = || single_keys().map(KeyDefinition::env_name);
        let suggestion = most_similar(name, known(), MISSPELT_MIN);
        if let Some(suggestion) = suggestion.or_else(|| known().find(|known| known.ends_with(&end)))
        {
            self.errors
                .push(misspelt_key_error(name, &suggestion, &origin));
        }
    }
}

fn setting_from_toml(
    key: &KeyDefinition,
    value: &DeValue<'_>,
    origin: &SettingOrigin,
) -> Result<RawSetting, ConfigError> {
    let refuse = |expected| origin.refuse(&key.name(), value.type_str(), expected);
    let setting = match value {
        DeValue::Integer(_) | DeValue::Boolean(_) if !may_be_unquoted(key) => {
            return Err(refuse("text in quotes"));
        }
        DeValue::Array(items) => {
            let items = items.iter().map(|item| scalar(item.get_ref()));
            items.collect::<Option<_>>().map(RawSetting::List)
        }
        _ => scalar(value).map(RawSetting::Text),
    };
    setting.ok_or_else(|| refuse("text, a number or a list of texts"))
}

/// Whether the key accepts an unquoted number or boolean, which is inferred from the form of its default or example.
fn may_be_unquoted(key: &KeyDefinition) -> bool {
    let (KeyDefault::Text(text) | KeyDefault::Unset(text)) = key.default else {
        return false;
    };
    matches!(text, "true" | "false") || text.starts_with(|c: char| c.is_ascii_digit())
}

fn scalar(value: &DeValue<'_>) -> Option<String> {
    match value {
        DeValue::String(text) => Some(text.to_string()),
        DeValue::Integer(number) if number.radix() == 10 => Some(number.as_str().to_owned()),
        DeValue::Boolean(flag) => Some(flag.to_string()),
        _ => None,
    }
}

/// Converts the text of a variable or flag. List items are separated by commas or white space.
fn setting_from_text(key: &KeyDefinition, text: &str) -> RawSetting {
    let items = text.split(',').flat_map(str::split_whitespace);
    match key.default {
        KeyDefault::EmptyList | KeyDefault::ListOf(_) => {
            RawSetting::List(items.map(str::to_owned).collect())
        }
        KeyDefault::Text(_) | KeyDefault::Unset(_) => RawSetting::Text(text.to_owned()),
    }
}

fn not_a_table_error(list: &str, found: &DeValue<'_>, origin: &SettingOrigin) -> ConfigError {
    let expected = format!("tables that begin with [[{list}]]");
    origin.refuse(list, found.type_str(), &expected)
}

fn unknown_key_error(name: &str, origin: &SettingOrigin) -> ConfigError {
    // This key of attic's configuration resembles `s3.endpoint`, which means something else.
    if name == "api-endpoint" {
        return misspelt_key_error(name, "http.public-url", origin);
    }
    let sections = KEYS.iter().map(|key| key.section.to_owned());
    let known = KEYS.iter().map(KeyDefinition::full_name).chain(sections);
    match most_similar(name, known, SUGGESTION_MIN) {
        Some(suggestion) => misspelt_key_error(name, &suggestion, origin),
        None => origin.error(&format!("unknown key `{name}`")),
    }
}

fn misspelt_key_error(name: &str, suggestion: &str, origin: &SettingOrigin) -> ConfigError {
    origin.error(&format!(
        "unknown key `{name}`, did you mean `{suggestion}`?"
    ))
}

/// The most similar of `known`, when it is similar enough to be what was meant.
fn most_similar(name: &str, known: impl Iterator<Item = String>, min: f64) -> Option<String> {
    let scored = known.map(|known| (strsim::normalized_damerau_levenshtein(name, &known), known));
    let best = scored.max_by(|a, b| a.0.total_cmp(&b.0))?;
    (best.0 >= min).then_some(best.1)
}

/// Minimum similarity for suggesting a name in place of an unknown key.
const SUGGESTION_MIN: f64 = 0.6;
/// Minimum similarity for treating a variable as a misspelt key: one or two wrong letters.
const MISSPELT_MIN: f64 = 0.85;
