//! Realisations: the output paths of content-addressed derivations.
//!
//! These output paths depend on their contents, so Nix finds them only through realisations. `nix
//! realisation` needs the derivation, which an output does not reliably name, so this module reads
//! Nix's database. The tables are missing if `ca-derivations` was never enabled.

use std::collections::BTreeMap;
use std::path::Path;

use attic_node_core::sys::sqlite;
use attic_store::store_path::StorePath;
use rusqlite::{Connection, Row};
use serde_json::{Value, json};

use super::{base_name, store_path_in};

/// A realisation in binary cache format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Realisation {
    pub(crate) output: StorePath,
    /// Name of the object in a cache.
    pub(crate) object: String,
    pub(crate) text: Value,
}

/// All realisations, ordered by object name. Blocks on the disk.
///
/// Empty if the database is unreadable: from an older or newer Nix, or owned by another user.
pub(crate) fn read_all(state_dir: &Path) -> Vec<Realisation> {
    let Ok(connection) = sqlite::open(&state_dir.join("db/db.sqlite")) else {
        return Vec::new();
    };
    let mut all = by_hash(&connection).unwrap_or_default();
    all.extend(by_derivation(&connection).unwrap_or_default());
    all.sort_by(|a, b| a.object.cmp(&b.object));
    all
}

/// The schema up to Nix 2.34, which identifies a derivation by a hash that ignores how its inputs are addressed.
///
/// **Source**: `Realisation::toJSON` in Nix's `realisation.cc`, `ca-specific-schema.sql`.
fn by_hash(connection: &Connection) -> rusqlite::Result<Vec<Realisation>> {
    // For each realisation, by row id: the realisations that it depends on, with their output paths.
    let mut needs = BTreeMap::<i64, BTreeMap<String, String>>::new();
    let mut statement = connection.prepare(NEEDS)?;
    let mut rows = statement.query([])?;
    while let Some(row) = rows.next()? {
        let path: String = row.get(2)?;
        let needed = needs.entry(row.get(0)?).or_default();
        needed.insert(row.get(1)?, base_name(&path).to_owned());
    }
    let realisation = |row: &Row<'_>| {
        let (number, id): (i64, String) = (row.get(0)?, row.get(1)?);
        let path: String = row.get(2)?;
        let signatures: Option<String> = row.get(3)?;
        let text = json!({
            "dependentRealisations": needs.get(&number).cloned().unwrap_or_default(),
            "id": id,
            "outPath": base_name(&path),
            "signatures": words(signatures.as_deref()),
        });
        let object = format!("realisations/{id}.doi");
        Ok(new_realisation(&path, object, text))
    };
    query(connection, REALISATIONS, realisation)
}

/// The schema since Nix 2.35.
///
/// **Source**: `UnkeyedRealisation` in Nix's `realisation.cc`, `ca-specific-schema.sql`.
fn by_derivation(connection: &Connection) -> rusqlite::Result<Vec<Realisation>> {
    let realisation = |row: &Row<'_>| {
        let (derivation, output): (String, String) = (row.get(0)?, row.get(1)?);
        let path: String = row.get(2)?;
        let signatures: Option<String> = row.get(3)?;
        let signatures = words(signatures.as_deref());
        let text = json!({ "outPath": base_name(&path), "signatures": signatures });
        let derivation = base_name(&derivation);
        let object = format!("build-trace-v2/{derivation}/{output}.doi");
        Ok(new_realisation(&path, object, text))
    };
    query(connection, BUILD_TRACES, realisation)
}

/// Runs a query, skipping rows without a valid store path.
fn query(
    connection: &Connection,
    sql: &str,
    realisation: impl FnMut(&Row<'_>) -> rusqlite::Result<Option<Realisation>>,
) -> rusqlite::Result<Vec<Realisation>> {
    let mut statement = connection.prepare(sql)?;
    let rows = statement.query_map([], realisation)?;
    rows.filter_map(Result::transpose).collect()
}

fn new_realisation(path: &str, object: String, text: Value) -> Option<Realisation> {
    Some(Realisation {
        output: store_path_in(path)?,
        object,
        text,
    })
}

fn words(text: Option<&str>) -> Vec<&str> {
    text.unwrap_or_default().split_whitespace().collect()
}

const REALISATIONS: &str = "
    SELECT r.id, r.drvPath || '!' || r.outputName, p.path, r.signatures
    FROM Realisations r JOIN ValidPaths p ON p.id = r.outputPath";
const NEEDS: &str = "
    SELECT n.referrer, r.drvPath || '!' || r.outputName, p.path
    FROM RealisationsRefs n JOIN Realisations r ON r.id = n.realisationReference
    JOIN ValidPaths p ON p.id = r.outputPath";
const BUILD_TRACES: &str = "SELECT drvPath, outputName, outputPath, signatures FROM BuildTraceV3";

#[cfg(test)]
mod tests {
    use super::*;

    const A: &str = "0c5b8vw40d1178xlpddw65q9gf1h2186-a";
    const B: &str = "psz32zc269jz40cx0spbf4rz4k0q39dj-b";

    /// Reads the realisations of a database created by `sql`.
    fn realisations(sql: &str) -> Vec<Realisation> {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("db")).unwrap();
        let database = Connection::open(dir.path().join("db/db.sqlite")).unwrap();
        database.execute_batch(sql).unwrap();
        drop(database);
        read_all(dir.path())
    }

    #[test]
    fn realisations_are_read_as_nix_writes_them_to_a_cache() {
        let old = realisations(&format!(
            "CREATE TABLE ValidPaths (id INTEGER, path TEXT);
             CREATE TABLE Realisations
               (id INTEGER, drvPath TEXT, outputName TEXT, outputPath INTEGER, signatures TEXT);
             CREATE TABLE RealisationsRefs (referrer INTEGER, realisationReference INTEGER);
             INSERT INTO ValidPaths VALUES (7, '/nix/store/{A}'), (8, '/nix/store/{B}');
             INSERT INTO Realisations VALUES
               (1, 'sha256:0a', 'out', 7, ''), (2, 'sha256:0b', 'dev', 8, 'k:x l:y');
             INSERT INTO RealisationsRefs VALUES (2, 1);"
        ));
        let texts: Vec<_> = old.iter().map(|known| known.text.to_string()).collect();
        let a = format!(
            r#"{{"dependentRealisations":{{}},"id":"sha256:0a!out","outPath":"{A}","signatures":[]}}"#
        );
        let b = format!(
            r#"{{"dependentRealisations":{{"sha256:0a!out":"{A}"}},"id":"sha256:0b!dev","outPath":"{B}","signatures":["k:x","l:y"]}}"#
        );
        assert_eq!(texts, [a, b]);
        assert_eq!(old[1].object, "realisations/sha256:0b!dev.doi");
        assert_eq!(old[1].output.to_string(), B);
        let new = realisations(&format!(
            "CREATE TABLE BuildTraceV3
               (id INTEGER, drvPath TEXT, outputName TEXT, outputPath TEXT, signatures TEXT);
             INSERT INTO BuildTraceV3 VALUES (1, '{A}.drv', 'out', '/nix/store/{B}', 'k:x');"
        ));
        assert_eq!(new.len(), 1);
        assert_eq!(new[0].object, format!("build-trace-v2/{A}.drv/out.doi"));
        let text = format!(r#"{{"outPath":"{B}","signatures":["k:x"]}}"#);
        assert_eq!(new[0].text.to_string(), text);
    }

    #[test]
    fn missing_tables_or_database_yield_no_realisations() {
        assert_eq!(realisations("CREATE TABLE ValidPaths (id INTEGER)"), []);
        assert_eq!(read_all(Path::new("/nonexistent")), []);
    }
}
