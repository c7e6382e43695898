//! Reads and edits the text of the service's config.toml. It need not be valid, since a broken service can be removed.

use toml::de::DeTable;
use toml::{Table, Value};

/// The value of `data-dir`, whatever mistakes other lines have.
pub(super) fn data_dir(text: &str) -> Option<String> {
    text.lines().find_map(|line| {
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

/// Sets `table.key` to `value`, and leaves all other text as it was. `None` if no simple edit does that.
pub(super) fn with_setting(
    text: &str,
    (table, key): (&str, &str),
    value: &Value,
) -> Option<String> {
    let mut expected: Table = text.parse().ok()?;
    let section = expected.entry(table).or_insert_with(|| Table::new().into());
    let old = section
        .as_table_mut()?
        .insert(key.to_owned(), value.clone());
    if old.as_ref() == Some(value) {
        return Some(text.to_owned());
    }
    let mut edits = Vec::new();
    if old.is_some() {
        let parsed = DeTable::parse(text).ok()?;
        let span = parsed.get_ref().get(table)?.get_ref().get(key)?.span();
        edits.push((span, value.to_string()));
    } else {
        // TOML has many ways to write a table, so the key is tried after each line break and brace, and each result is
        // parsed and compared.
        let line = format!("{key} = {value}");
        let end = text.len();
        edits.push((end..end, format!("\n[{table}]\n{line}\n")));
        for (offset, found) in text.match_indices(['\n', '{']) {
            let new = if found == "{" {
                format!(" {line},")
            } else {
                format!("{line}\n")
            };
            edits.push((offset + 1..offset + 1, new));
        }
        edits.push((end..end, format!("\n{line}\n")));
        edits.push((0..0, format!("{table}.{line}\n")));
    }
    edits
        .into_iter()
        .map(|(range, new)| [&text[..range.start], &new, &text[range.end..]].concat())
        .find(|edited| edited.parse::<Table>().is_ok_and(|table| table == expected))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_is_set_however_the_table_is_written() {
        for (old, new) in [
            ("# [mesh]\n", "# [mesh]\n\n[mesh]\ncopies = \"all\"\n"),
            ("[mesh] # a\n[gc]\n", "[mesh] # a\ncopies = \"all\"\n[gc]\n"),
            ("[mesh]", "[mesh]\ncopies = \"all\"\n"),
            ("mesh.a = 1\n", "mesh.copies = \"all\"\nmesh.a = 1\n"),
            ("mesh = { a = 1 }", "mesh = { copies = \"all\", a = 1 }"),
            ("# own\nmesh.copies = 'own'", "# own\nmesh.copies = \"all\""),
        ] {
            assert_eq!(
                with_setting(old, ("mesh", "copies"), &"all".into()).as_deref(),
                Some(new)
            );
            assert_eq!(
                with_setting(new, ("mesh", "copies"), &"all".into()).as_deref(),
                Some(new)
            );
        }
        assert_eq!(
            with_setting("mesh = 1", ("mesh", "copies"), &"all".into()),
            None
        );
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
