//! Formats the settings as a commented configuration file, for `attic-node config show`.

use crate::config::keys::{KEYS, REPEATED_SECTIONS, single_keys};
use crate::config::table::{
    KeyDefault, KeyDefinition, RawSetting, SettingsTable, toml_list, toml_value,
};
use crate::config::{ConfigError, ConfigLayers};
use crate::sys::redact::redact;

impl ConfigLayers {
    /// All keys as a configuration file, each with its doc, value and origin. Passwords in URLs are hidden.
    ///
    /// **Errors**: the first invalid value.
    pub fn show(mut self) -> Result<String, ConfigError> {
        // Showing needs no data directory, so an empty default keeps `validate` from failing without one.
        self.default_data_dir.get_or_insert_default();
        let error = self.validate()?.exclude_error;
        error.map_or_else(|| Ok(redact(&self.text())), Err)
    }

    /// Formats the single keys by section, then each `[[table]]`. A kind of table that is absent gets a template.
    pub(super) fn text(&self) -> String {
        let mut blocks = Vec::new();
        let mut section = "";
        for key in single_keys() {
            if key.section != section {
                section = key.section;
                blocks.push(format!("[{section}]"));
            }
            let mut block = format!("{}# Environment: {}\n", format_comment(key), key.env_name());
            if let Some((_, origin)) = self.top.set.get(&key.full_name()) {
                block += &format!("# From: {origin}\n");
            }
            blocks.push(block + &format_assignment(key, &self.top));
        }
        for list in REPEATED_SECTIONS {
            let keys = || KEYS.iter().filter(|key| key.section == list);
            for table in self.listed(list) {
                blocks.push(format!("# From: {}\n[[{list}]]", table.origin));
                blocks
                    .extend(keys().map(|key| format_comment(key) + &format_assignment(key, table)));
            }
            if self.listed(list).next().is_none() {
                blocks.push(format!("# {TEMPLATE_NOTE}\n# [[{list}]]"));
                for key in keys() {
                    let line = format_assignment(key, &SettingsTable::default());
                    blocks.push(format_comment(key) + "# " + line.trim_start_matches("# "));
                }
            }
        }
        blocks.join("\n\n") + "\n"
    }
}

fn format_assignment(key: &KeyDefinition, table: &SettingsTable) -> String {
    let value = match (table.set.get(&key.full_name()), key.default) {
        (Some((RawSetting::Text(text), _)), _) => toml_value(text),
        (Some((RawSetting::List(items), _)), _) => toml_list(items),
        (None, KeyDefault::Text(text)) => toml_value(text),
        (None, KeyDefault::ListOf(item)) => toml_list(&[item.to_owned()]),
        (None, KeyDefault::EmptyList) => toml_list(&[]),
        (None, KeyDefault::Unset(text)) => {
            return format!("# {} = {}", key.name(), toml_value(text));
        }
    };
    format!("{} = {value}", key.name())
}

/// The key's description as comment lines of at most 96 bytes.
fn format_comment(key: &KeyDefinition) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in key.doc.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.len() + 1 + word.len() <= 96 => line.extend([" ", word]),
            _ => lines.push(format!("# {word}")),
        }
    }
    lines.join("\n") + "\n"
}

const TEMPLATE_NOTE: &str =
    "Each entry is a table like this one in the file, which variables cannot set:";
