//! Reads and edits the text of the service's config.toml. It need not be valid, since a broken service can be removed.

use toml::{Table, Value};
use toml_edit::{DocumentMut, Item};

/// The value of `data-dir`, whatever mistakes other lines have.
pub(super) fn data_dir(text: &str) -> Option<String> {
    text.split(['\n', '\r']).find_map(|line| {
        let table: Table = line.parse().ok()?;
        Some(table.get("data-dir")?.as_str()?.to_owned())
    })
}

/// The settings that `install` has options for, each with its table.
pub(super) const COPIES: (&str, &str) = ("mesh", "copies");
pub(super) const SIZE_CAP: (&str, &str) = ("store", "size-cap");
pub(super) const EXCLUDE: (&str, &str) = ("nix-store", "exclude");

pub(super) fn value(text: &str, (table, key): (&str, &str)) -> Option<Value> {
    let config: Table = text.parse().ok()?;
    config.get(table)?.get(key).cloned()
}

/// The value of `table.key`, if it is a string.
pub(super) fn setting(text: &str, key: (&str, &str)) -> Option<String> {
    Some(value(text, key)?.as_str()?.to_owned())
}

/// The patterns of [`EXCLUDE`], which is a list or a single one.
pub(super) fn excluded_names(text: &str) -> Vec<String> {
    let items = match value(text, EXCLUDE) {
        Some(Value::Array(items)) => items,
        other => other.into_iter().collect(),
    };
    let names = items.iter().filter_map(Value::as_str);
    names.map(str::to_owned).collect()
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

/// Sets `table.key`, and keeps the comments. `None` if the text is not TOML, or `table` is something else in it.
pub(super) fn with_setting(text: &str, (table, key): (&str, &str), new: &Value) -> Option<String> {
    if value(text, (table, key)).as_ref() == Some(new) {
        return Some(text.to_owned());
    }
    let mut config: DocumentMut = text.parse().ok()?;
    if !config.contains_key(table) {
        // `toml_edit` would add it above the last comments, which belong to the table before.
        config = format!("{text}\n[{table}]\n").parse().ok()?;
    }
    let section = config.get_mut(table)?.as_table_like_mut()?;
    let mut new: toml_edit::Value = new.to_string().parse().ok()?;
    if let Some(old) = section.get_mut(key).and_then(Item::as_value_mut) {
        *new.decor_mut() = old.decor().clone();
        *old = new;
    } else {
        section.insert(key, Item::Value(new));
    }
    Some(config.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_all_copies(text: &str) -> Option<String> {
        with_setting(text, COPIES, &"all".into())
    }

    #[test]
    fn copies_is_set_however_the_table_is_written() {
        for old in [
            "[mesh]\na = 1\n[gc]\n",
            "\u{feff}[mesh]\r\na = 1\r\n",
            "mesh.a = 1\n",
            "mesh = { a = 1 }",
            "mesh.a = 1\nmesh.copies = 'own'",
        ] {
            let new = with_all_copies(old).unwrap();
            assert_eq!(setting(&new, COPIES).as_deref(), Some("all"), "{new}");
            assert_eq!(value(&new, ("mesh", "a")), Some(Value::Integer(1)), "{new}");
            assert_eq!(with_all_copies(&new), Some(new));
        }
        assert_eq!(with_all_copies("mesh = 1"), None);
    }

    #[test]
    fn comments_stay_where_they_are() {
        for (old, new) in [
            ("# [mesh]\n", "# [mesh]\n\n[mesh]\ncopies = \"all\"\n"),
            ("[mesh] # a\n[gc]\n", "[mesh] # a\ncopies = \"all\"\n[gc]\n"),
            (
                "[mesh]\n# a\ncopies = 'own' # b\n",
                "[mesh]\n# a\ncopies = \"all\" # b\n",
            ),
        ] {
            assert_eq!(with_all_copies(old).as_deref(), Some(new));
        }
    }

    #[test]
    fn a_size_replaces_a_plain_number() {
        let edited = with_setting(
            "[store]\nsize-cap = 5000000\n",
            ("store", "size-cap"),
            &"50GiB".into(),
        );
        assert_eq!(edited.as_deref(), Some("[store]\nsize-cap = \"50GiB\"\n"));
    }
}
