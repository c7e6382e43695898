//! Signs build traces: JSON objects that say which path a content-addressed derivation has built. No I/O.
//!
//! Since 2.36, Nix ignores a trace that no trusted key has signed.
//!
//! A trace that lacks a signature that the cache requires is not signed. A member without the cache's key serves a
//! trace as it was pushed, so its Nix builds the derivation again unless it trusts the builder's own key.

use attic_store::{PathFingerprint, Signature, StorePath};
use bytes::Bytes;
use serde_json::Value;

use crate::caches::Cache;

/// A parsed trace. The original JSON is kept, so that signing preserves unknown fields.
pub(crate) struct BuildTrace {
    pub(crate) output: StorePath,
    fingerprint: PathFingerprint,
    json: Value,
}

impl BuildTrace {
    /// Reads the object that a cache has under `name`: `build-trace-v2/DERIVATION/OUTPUT.doi`.
    pub(crate) fn parse(name: &str, text: &[u8]) -> Option<Self> {
        let (_, name) = name.strip_suffix(".doi")?.split_once('/')?;
        let (derivation, output_name) = name.split_once('/')?;
        let mut json: Value = serde_json::from_slice(text).ok()?;
        let output = value_of(&mut json).get("outPath")?.as_str()?.parse().ok()?;
        Some(Self {
            fingerprint: PathFingerprint::for_build_trace(
                &derivation.parse().ok()?,
                output_name,
                &output,
            ),
            output,
            json,
        })
    }

    /// Returns the trace's JSON with a signature by each of the cache's keys that this node has.
    ///
    /// Returns `None` if that adds no signature, or if a signature that the cache requires is missing.
    pub(crate) fn sign(mut self, cache: &Cache) -> Option<Bytes> {
        let value = value_of(&mut self.json).as_object_mut()?;
        let listed = value
            .entry("signatures")
            .or_insert(Value::Array(Vec::new()));
        let listed = listed.as_array_mut()?;
        let present: Vec<Signature> = listed.iter().filter_map(read_signature).collect();
        let required = &cache.required_keys;
        if !required.keys().is_empty() && required.verify(&self.fingerprint, &present).is_none() {
            return None;
        }
        let added: Vec<Value> = cache
            .secrets()
            .map(|secret| secret.sign(self.fingerprint.as_ref()))
            .filter(|signature| !present.contains(signature))
            .map(|signature| signature.to_string().into())
            .collect();
        if added.is_empty() {
            return None;
        }
        listed.extend(added);
        Some(self.json.to_string().into())
    }
}

/// Returns the object with `outPath` and `signatures`: the top level, or the `value` of a key-value pair.
fn value_of(json: &mut Value) -> &mut Value {
    if json.get("outPath").is_none() && json.get("value").is_some() {
        return &mut json["value"];
    }
    json
}

/// Parses either form of a signature that Nix accepts: `"NAME:BASE64"` or `{"keyName":…,"sig":…}`.
fn read_signature(json: &Value) -> Option<Signature> {
    if let Some(text) = json.as_str() {
        return text.parse().ok();
    }
    let name = json["keyName"].as_str()?;
    let bytes = json["sig"].as_str()?;
    format!("{name}:{bytes}").parse().ok()
}
