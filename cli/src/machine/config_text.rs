//! Reads and edits the text of the service's config.toml. It need not be valid, since a broken service can be removed.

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

/// The value of `table.key`, if it is a string.
pub(super) fn setting(text: &str, (table, key): (&str, &str)) -> Option<String> {
    let config: Table = text.parse().ok()?;
    Some(config.get(table)?.get(key)?.as_str()?.to_owned())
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

/// Sets `table.key` to the string `value`, and leaves all other text as it was. `None` if no simple edit does that.
pub(super) fn with_setting(text: &str, (table, key): (&str, &str), value: &str) -> Option<String> {
    let mut expected: Table = text.parse().ok()?;
    let section = expected.entry(table).or_insert_with(|| Table::new().into());
    let old = section.as_table_mut()?.insert(key.to_owned(), value.into());
    // TOML has many ways to write a table, so several edits are tried, and each result is parsed and compared.
    let mut edits = Vec::new();
    // Try replacing each occurrence of the old value, or else inserting the key after each line break or brace.
    if let Some(old) = old {
        let (old, new) = match old {
            Value::String(old) => (old, value.to_owned()),
            number => (number.to_string(), format!("\"{value}\"")),
        };
        for (offset, old) in text.match_indices(&old) {
            edits.push((offset..offset + old.len(), new.clone()));
        }
    } else {
        let line = format!("{key} = \"{value}\"");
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
            ("# own\nmesh.copies = 'own'", "# own\nmesh.copies = 'all'"),
        ] {
            assert_eq!(
                with_setting(old, ("mesh", "copies"), "all").as_deref(),
                Some(new)
            );
            assert_eq!(
                with_setting(new, ("mesh", "copies"), "all").as_deref(),
                Some(new)
            );
        }
        assert_eq!(with_setting("mesh = 1", ("mesh", "copies"), "all"), None);
    }

    #[test]
    fn a_size_replaces_a_plain_number() {
        let edited = with_setting(
            "[store]\nsize-cap = 5000000\n",
            ("store", "size-cap"),
            "50GiB",
        );
        assert_eq!(edited.as_deref(), Some("[store]\nsize-cap = \"50GiB\"\n"));
    }
}
