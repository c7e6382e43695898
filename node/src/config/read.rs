//! Reads settings from the TOML file, the environment and the flags. It checks the names of keys, but not their values.

use std::fs;
use std::ops::Range;
use std::path::Path;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use crate::config::error::{ConfigError, Origin};
use crate::config::keys::{KEYS, LISTS, single_keys};
use crate::config::table::{ENV_PREFIX, Key, Preset, Setting, Table, full_name};
use crate::config::{BaseDir, Layers, Sources};
use crate::sys::text::{decode, odd_space};

/// Finds the line of a span of the file.
type Locate<'a> = &'a dyn Fn(Range<usize>) -> Origin;

impl Layers {
    /// Fails if the file cannot be parsed, and collects all other errors.
    pub(super) fn read_all(sources: &Sources) -> Result<Layers, ConfigError> {
        let mut layers = Layers::default();
        layers.top.home = sources.env_path("HOME");
        layers.proxies = sources.proxies();
        layers.default_data_dir = sources.own_dir(BaseDir::DATA);
        if let Some(file) = sources.chosen_file() {
            layers.read_file(&file)?;
            layers.file = Some(file);
        }
        for (name, value) in &sources.env {
            layers.read_variable(name.to_str().unwrap_or_default(), &value.to_string_lossy());
        }
        for (name, value) in &sources.flags {
            let origin = Origin::Flag(name);
            match single_keys().find(|key| key.full_name() == *name) {
                Some(key) => layers.set(key, from_text(key, value), origin),
                None => layers.faults.push(unknown(name, &origin)),
            }
        }
        Ok(layers)
    }

    fn set(&mut self, key: &Key, setting: Setting, origin: Origin) {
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
        let line = |line| Origin::Line(file.to_owned(), line);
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
            let message = odd_space(&text, span.start).unwrap_or(message);
            locate(span).error(message)
        })?;
        self.read_table("", table.get_ref(), &locate);
        Ok(())
    }

    fn read_table(&mut self, section: &str, table: &DeTable<'_>, locate: Locate<'_>) {
        for (name, value) in table {
            let (name, origin) = (full_name(section, name.get_ref()), locate(name.span()));
            let mut keys = single_keys().chain(KEYS.iter().filter(|key| key.section == section));
            let key = keys.find(|key| key.full_name() == name);
            let list = LISTS.into_iter().find(|list| *list == name);
            match (key, list, value.get_ref()) {
                (Some(key), _, value) => match from_toml(key, value, &origin) {
                    Ok(setting) => self.set(key, setting, origin),
                    Err(fault) => self.faults.push(fault),
                },
                (_, Some(list), DeValue::Array(items)) => self.read_list(list, items, locate),
                (_, Some(list), other) => self.faults.push(no_table(list, other, &origin)),
                (_, _, DeValue::Table(inner)) if KEYS.iter().any(|key| key.section == name) => {
                    self.read_table(&name, inner, locate);
                }
                _ => self.faults.push(unknown(&name, &origin)),
            }
        }
    }

    fn read_list(&mut self, list: &'static str, items: &[Spanned<DeValue>], locate: Locate<'_>) {
        for item in items {
            let origin = locate(item.span());
            match item.get_ref() {
                DeValue::Table(inner) => {
                    let table = Table {
                        origin,
                        home: self.top.home.clone(),
                        ..Table::default()
                    };
                    self.tables.push((list, table));
                    self.read_table(list, inner, locate);
                }
                other => self.faults.push(no_table(list, other, &origin)),
            }
        }
    }

    /// An unknown variable is refused if it resembles a key or the end of one, as
    /// `ATTIC_NODE_SIZE_CAP` does. Others are ignored.
    fn read_variable(&mut self, name: &str, value: &str) {
        let end = match name.strip_prefix(ENV_PREFIX) {
            // `ATTIC_NODE_ENDPOINT` is the CLI's variable, although `ENDPOINT` is also the end of a key.
            None | Some("ENDPOINT") => return,
            Some(words) => format!("_{words}"),
        };
        let origin = Origin::Variable(name.to_owned());
        if let Some(key) = single_keys().find(|key| key.env_name() == name) {
            return self.set(key, from_text(key, value), origin);
        }
        let known = || single_keys().map(Key::env_name);
        let meant = nearest(name, known(), MISSPELT_MIN);
        if let Some(meant) = meant.or_else(|| known().find(|known| known.ends_with(&end))) {
            self.faults.push(misspelt(name, &meant, &origin));
        }
    }
}

fn from_toml(key: &Key, value: &DeValue<'_>, origin: &Origin) -> Result<Setting, ConfigError> {
    let refuse = |wanted| origin.refuse(&key.name(), value.type_str(), wanted);
    let setting = match value {
        DeValue::Integer(_) | DeValue::Boolean(_) if !may_be_bare(key) => {
            return Err(refuse("text in quotes"));
        }
        DeValue::Array(items) => {
            let items = items.iter().map(|item| scalar(item.get_ref()));
            items.collect::<Option<_>>().map(Setting::List)
        }
        _ => scalar(value).map(Setting::Text),
    };
    setting.ok_or_else(|| refuse("text, a number or a list of texts"))
}

/// Whether the key accepts an unquoted number or boolean. Free-text keys do not.
fn may_be_bare(key: &Key) -> bool {
    let (Preset::Text(text) | Preset::Unset(text)) = key.default else {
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
fn from_text(key: &Key, text: &str) -> Setting {
    let items = text.split(',').flat_map(str::split_whitespace);
    match key.default {
        Preset::EmptyList | Preset::ListOf(_) => Setting::List(items.map(str::to_owned).collect()),
        Preset::Text(_) | Preset::Unset(_) => Setting::Text(text.to_owned()),
    }
}

fn no_table(list: &str, found: &DeValue<'_>, origin: &Origin) -> ConfigError {
    let wanted = format!("tables that begin with [[{list}]]");
    origin.refuse(list, found.type_str(), &wanted)
}

fn unknown(name: &str, origin: &Origin) -> ConfigError {
    let sections = KEYS.iter().map(|key| key.section.to_owned());
    let known = KEYS.iter().map(Key::full_name).chain(sections);
    match nearest(name, known, SUGGESTION_MIN) {
        Some(meant) => misspelt(name, &meant, origin),
        None => origin.error(&format!("unknown key `{name}`")),
    }
}

fn misspelt(name: &str, meant: &str, origin: &Origin) -> ConfigError {
    origin.error(&format!("unknown key `{name}`, did you mean `{meant}`?"))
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
