//! Parses the output of `nix path-info --json` in every format since Nix 2.8.
//!
//! | printed by | shape |
//! |---|---|
//! | 2.8 to 2.18, Lix | list of objects with `path`; `"valid": false` for an unknown path |
//! | 2.19 and later | object keyed by full path; `null` for an unknown path |
//! | `--json-format 2` and `3` | the same under `info`, beside `version` and `storeDir`; keyed by base name |
//!
//! A hash is SRI, `sha256:<digits>` or `{algorithm, format, hash}`; a content address is Nix's text
//! or `{method, hash}`; a signature is `name:base64` or `{keyName, sig}`; a reference is a full
//! path or a base name. Every form is accepted regardless of the declared version.

use std::collections::{BTreeMap, BTreeSet};

use attic_store::hash::HashError;
use attic_store::narinfo::{ContentAddress, PathInfo};
use attic_store::nix_store_reader::{PathRegistration, ValidPath};
use attic_store::store_path::{StoreDir, StorePath, StorePathError};
use serde_json::{Map, Value};
use thiserror::Error;

#[cfg(test)]
mod tests;

type Result<T, E = PathInfoError> = std::result::Result<T, E>;

#[derive(Debug, Default)]
pub(crate) struct PathInfoOutput {
    /// `None` if the output does not name it.
    pub(crate) store_dir: Option<StoreDir>,
    pub(crate) valid: BTreeMap<StorePath, ValidPath>,
    /// Paths that were requested and are not valid, as Nix names them.
    pub(crate) invalid: BTreeSet<String>,
}

#[derive(Debug, Error)]
pub enum PathInfoError {
    #[error("output of nix path-info is not JSON")]
    Json(#[from] serde_json::Error),
    #[error("output of nix path-info is neither a list nor an object of paths")]
    Shape,
    #[error("nix path-info names paths in {0} and in {1}")]
    StoreDirs(StoreDir, StoreDir),
    #[error("nix path-info names {0:?}")]
    Path(String, #[source] StorePathError),
    #[error("nix path-info gives no usable {0} of {1}")]
    Field(&'static str, String),
    #[error("narHash of {0}")]
    NarHash(String, #[source] HashError),
}

/// Parses the output. A malformed signature is left out, as Nix itself ignores it. Any other fault is an error.
pub(crate) fn parse(output: &[u8]) -> Result<PathInfoOutput> {
    let document: Value = serde_json::from_slice(output)?;
    let mut parsed = PathInfoOutput::default();
    parsed.check_store_dir(document["storeDir"].as_str())?;
    match document {
        Value::Array(entries) => parsed.read_list(entries)?,
        Value::Object(mut object) => match object.remove("info") {
            Some(Value::Object(entries)) => parsed.read_map(entries)?,
            Some(_) => return Err(PathInfoError::Shape),
            None => parsed.read_map(object)?,
        },
        _ => return Err(PathInfoError::Shape),
    }
    Ok(parsed)
}

impl PathInfoOutput {
    fn read_list(&mut self, entries: Vec<Value>) -> Result<()> {
        for entry in entries {
            let path = entry["path"].as_str().ok_or(PathInfoError::Shape)?;
            self.read_entry(path, &entry)?;
        }
        Ok(())
    }

    /// Skips values that are neither objects nor `null`: they are document metadata.
    fn read_map(&mut self, entries: Map<String, Value>) -> Result<()> {
        for (path, entry) in entries.iter().filter(|(_, e)| e.is_object() || e.is_null()) {
            self.read_entry(path, entry)?;
        }
        Ok(())
    }

    fn read_entry(&mut self, path: &str, entry: &Value) -> Result<()> {
        if entry.is_null() || entry["valid"] == false {
            self.invalid.insert(path.to_owned());
            return Ok(());
        }
        self.check_store_dir(entry["storeDir"].as_str())?;
        let bad = |field| PathInfoError::Field(field, path.to_owned());
        let bad_hash = |error| PathInfoError::NarHash(path.to_owned(), error);
        let nar_hash = hash_text(&entry["narHash"]).ok_or_else(|| bad("narHash"));
        let mut info = PathInfo::new(
            self.store_path(path)?,
            nar_hash?.parse().map_err(bad_hash)?,
            entry["narSize"].as_u64().ok_or_else(|| bad("narSize"))?,
        );
        let references = entry["references"].as_array();
        for reference in references.ok_or_else(|| bad("references"))? {
            let reference = reference.as_str().ok_or_else(|| bad("references"))?;
            info.references.insert(self.store_path(reference)?);
        }
        if let Some(deriver) = entry["deriver"].as_str() {
            info.deriver = Some(self.store_path(deriver)?);
        }
        if !entry["ca"].is_null() {
            info.ca = Some(content_address(&entry["ca"]).ok_or_else(|| bad("ca"))?);
        }
        let signatures = entry["signatures"].as_array().into_iter().flatten();
        for text in signatures.filter_map(signature_text) {
            // Nix 2.8 stores signatures without validating them, so a malformed one is skipped.
            let _ = info.add_signature_text(&text);
        }
        if !entry["provenance"].is_null() {
            info.other_lines
                .insert(&format!("Provenance: {}", entry["provenance"]));
        }
        let registration = PathRegistration {
            is_ultimate: entry["ultimate"] == true,
            at: entry["registrationTime"].as_u64(),
        };
        self.valid
            .insert(info.path.clone(), ValidPath { info, registration });
        Ok(())
    }

    /// Parses a base name or a full path. A full path also sets the store directory.
    fn store_path(&mut self, text: &str) -> Result<StorePath> {
        let (dir, base_name) = text.rsplit_once('/').unzip();
        self.check_store_dir(dir)?;
        base_name.unwrap_or(text).parse().map_err(bad_path(text))
    }

    fn check_store_dir(&mut self, dir: Option<&str>) -> Result<()> {
        let Some(dir) = dir else { return Ok(()) };
        let dir: StoreDir = dir.parse().map_err(bad_path(dir))?;
        match self.store_dir.get_or_insert_with(|| dir.clone()) {
            known if *known == dir => Ok(()),
            known => Err(PathInfoError::StoreDirs(known.clone(), dir)),
        }
    }
}

fn bad_path(text: &str) -> impl Fn(StorePathError) -> PathInfoError {
    |source| PathInfoError::Path(text.to_owned(), source)
}

/// One of Nix's textual forms of a hash: SRI or `<algorithm>:<digits>`.
fn hash_text(value: &Value) -> Option<String> {
    if let Some(text) = value.as_str() {
        return Some(text.to_owned());
    }
    let field = |name| value.get(name).and_then(Value::as_str);
    let algorithm = field("algorithm")?;
    let hash = field("hash")?;
    match field("format") {
        Some("sri") => Some(hash.to_owned()),
        _ => Some(format!("{algorithm}:{hash}")),
    }
}

/// Nix's text form of a content address, from that form or from `{method, hash}`.
fn content_address(value: &Value) -> Option<ContentAddress> {
    if let Some(text) = value.as_str() {
        return text.parse().ok();
    }
    let prefix = match value.get("method").and_then(Value::as_str)? {
        "text" => "text:",
        "flat" => "fixed:",
        "nar" => "fixed:r:",
        "git" => "fixed:git:",
        _ => return None,
    };
    let hash = hash_text(value.get("hash")?)?;
    let (algorithm, digits) = hash.split_once([':', '-'])?;
    format!("{prefix}{algorithm}:{digits}").parse().ok()
}

fn signature_text(value: &Value) -> Option<String> {
    if let Some(text) = value.as_str() {
        return Some(text.to_owned());
    }
    let field = |name| value.get(name).and_then(Value::as_str);
    Some(format!("{}:{}", field("keyName")?, field("sig")?))
}
