//! The text of the service's configuration, which need not be valid: a broken service is removed too.

use toml::{Table, Value};

/// The value of `data-dir`, whatever mistakes other lines have.
pub(super) fn data_dir(text: &str) -> Option<String> {
    text.lines().find_map(|line| {
        let table: Table = line.parse().ok()?;
        Some(table.get("data-dir")?.as_str()?.to_owned())
    })
}

/// All values that are strings, at any depth.
pub(super) fn strings(text: &str) -> Vec<String> {
    let mut strings = Vec::new();
    let mut values = vec![Value::Table(text.parse().unwrap_or_default())];
    while let Some(value) = values.pop() {
        match value {
            Value::String(string) => strings.push(string),
            Value::Array(items) => values.extend(items),
            Value::Table(table) => values.extend(table.into_iter().map(|(_, value)| value)),
            _ => {}
        }
    }
    strings
}
