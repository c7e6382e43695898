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

/// The text with this value for `mesh.copies`, and all else as it was. `None` if no edit does that.
pub(super) fn with_copies(text: &str, copies: &str) -> Option<String> {
    let mut wanted: Table = text.parse().ok()?;
    let mesh = wanted.entry("mesh").or_insert_with(|| Table::new().into());
    let old = mesh
        .as_table_mut()?
        .insert("copies".to_owned(), copies.into());
    // TOML has many ways to write a table, so the parser judges each edit.
    let mut edits = Vec::new();
    if let Some(old) = old {
        for (at, old) in text.match_indices(old.as_str()?) {
            edits.push((at..at + old.len(), copies.to_owned()));
        }
    } else {
        let line = format!("copies = \"{copies}\"");
        let end = text.len();
        edits.push((end..end, format!("\n[mesh]\n{line}\n")));
        for (at, found) in text.match_indices(['\n', '{']) {
            let new = if found == "{" {
                format!(" {line},")
            } else {
                format!("{line}\n")
            };
            edits.push((at + 1..at + 1, new));
        }
        edits.push((end..end, format!("\n{line}\n")));
        edits.push((0..0, format!("mesh.{line}\n")));
    }
    edits
        .into_iter()
        .map(|(range, new)| [&text[..range.start], &new, &text[range.end..]].concat())
        .find(|edited| edited.parse::<Table>().is_ok_and(|table| table == wanted))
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
            assert_eq!(with_copies(old, "all").as_deref(), Some(new));
            assert_eq!(with_copies(new, "all").as_deref(), Some(new));
        }
        assert_eq!(with_copies("mesh = 1", "all"), None);
    }
}
