//! Validates the small objects that Nix uploads besides NARs: build logs, realisations and their successors, build
//! traces, and debug links. They are stored verbatim and clients rely on them, so they are checked at the upload.

use attic_store::StorePath;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};

use crate::caches::debug_link::DebugLink;

/// The name of a small object that is stored as it was sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BlobKey {
    pub(crate) kind: BlobKind,
    /// Path below the cache, decoded and normalized.
    pub(crate) text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BlobKind {
    Log,
    /// Output path of a content-addressed derivation; Nix until 2.34.
    Realisation,
    /// The same as a realisation, in the format that Nix uses from 2.35.
    BuildTrace,
    /// Which NAR has the debug information of a build id.
    DebugInfo,
}

/// The reason why an object's contents do not match its name.
type InvalidBlobMessage = String;

fn parse<T: DeserializeOwned>(text: &[u8]) -> Result<T, InvalidBlobMessage> {
    serde_json::from_slice(text)
        .map_err(|error| format!("not the JSON that Nix writes there: {error}"))
}

fn require(condition: bool, message: &str) -> Result<(), InvalidBlobMessage> {
    if condition {
        Ok(())
    } else {
        Err(message.to_owned())
    }
}

impl BlobKey {
    /// Returns the key under which the object is stored. Debug links get a suffix, because those are rewritten to name
    /// the uncompressed NAR when they are served, while links that older releases stored without it are served as is.
    pub(crate) fn store_key(&self) -> String {
        match self.kind {
            BlobKind::DebugInfo => format!("{}.debug", self.text),
            BlobKind::Log | BlobKind::Realisation | BlobKind::BuildTrace => self.text.clone(),
        }
    }

    pub(crate) fn len_max(&self) -> usize {
        match self.kind {
            BlobKind::Log => 64 << 20,
            // Old clients list all dependent realisations.
            BlobKind::Realisation | BlobKind::BuildTrace => 256 << 10,
            BlobKind::DebugInfo => 8 << 10,
        }
    }

    /// Checks an object that was sent under this name.
    pub(crate) fn check(&self, text: &[u8]) -> Result<(), InvalidBlobMessage> {
        let out_path = match self.kind {
            BlobKind::Log => return Ok(()),
            BlobKind::DebugInfo => return parse::<DebugLink>(text)?.check().map_err(str::to_owned),
            BlobKind::BuildTrace => match parse(text)? {
                BuildTraceJson::Alone(value) | BuildTraceJson::Keyed { value } => value.out_path,
            },
            BlobKind::Realisation => {
                let Realisation { id, out_path, .. } = parse(text)?;
                let name = format!("realisations/{id}.doi");
                require(name == self.text, "id is not that of the file name")?;
                out_path
            }
        };
        // Nix writes the base name.
        let is_path = out_path.parse::<StorePath>().is_ok();
        require(is_path, "outPath is not a store path")
    }
}

/// A realisation, as Nix writes it until 2.34: `{"id":"sha256:<hex>!<output>","outPath":…,"signatures":[…],…}`.
#[derive(Deserialize)]
struct Realisation {
    id: String,
    #[serde(rename = "outPath")]
    out_path: String,
    #[serde(default, rename = "signatures")]
    _signatures: Vec<IgnoredAny>,
}

/// A build trace, as Nix writes it from 2.35: `{"outPath":…,"signatures":[…]}`, alone or as `value` beside its `key`.
#[derive(Deserialize)]
#[serde(untagged)]
enum BuildTraceJson {
    Alone(BuildTraceValue),
    Keyed { value: BuildTraceValue },
}

#[derive(Deserialize)]
struct BuildTraceValue {
    #[serde(rename = "outPath")]
    out_path: String,
    #[serde(default, rename = "signatures")]
    _signatures: Vec<IgnoredAny>,
}

#[cfg(test)]
mod tests {
    use super::*;

    const OUT: &str = "0c5b8vw40d1178xlpddw65q9gf1h2186-a";

    #[track_caller]
    fn check(kind: BlobKind, name: &str, text: &str, expected: Option<&str>) {
        let key = BlobKey {
            kind,
            text: name.to_owned(),
        };
        let message = key.check(text.as_bytes()).err();
        let fits = match (&message, expected) {
            (Some(message), Some(expected)) => message.contains(expected),
            (message, expected) => message.is_none() && expected.is_none(),
        };
        assert!(fits, "{text}: {message:?}, wanted {expected:?}");
    }

    #[test]
    fn debug_information_names_a_file_of_a_nar_of_its_cache() {
        let file = format!("{}.nar.xz", "1".repeat(52));
        let member = "lib/debug/.build-id/ab/cd.debug";
        let rows = [
            (format!("../nar/{file}"), member, None),
            (format!("nar/{file}"), member, Some("archive")),
            (format!("../../other/nar/{file}"), member, Some("archive")),
            (format!("../nar/../{file}"), member, Some("archive")),
            (
                format!("https://elsewhere/nar/{file}"),
                member,
                Some("archive"),
            ),
            (format!("../nar/{file}"), "../x", Some("member")),
            (format!("../nar/{file}"), "/etc/passwd", Some("member")),
            (format!("../nar/{file}"), "", Some("member")),
        ];
        for (archive, member, expected) in rows {
            let text = serde_json::json!({ "archive": archive, "member": member }).to_string();
            check(BlobKind::DebugInfo, "debuginfo/x", &text, expected);
        }
        for text in ["", "[]", "{}", "{\"archive\":1,\"member\":\"x\"}", "junk"] {
            check(BlobKind::DebugInfo, "debuginfo/x", text, Some("JSON"));
        }
    }

    #[test]
    fn realisations_are_those_that_nix_writes() {
        let id = format!("sha256:{}!out", "0a".repeat(32));
        let name = format!("realisations/{id}.doi");
        let rows = [
            (
                format!(
                    "{{\"dependentRealisations\":{{}},\"id\":\"{id}\",\"outPath\":\"{OUT}\",\
                     \"signatures\":[\"k:x\"]}}"
                ),
                None,
            ),
            (format!("{{\"id\":\"{id}\",\"outPath\":\"{OUT}\"}}"), None),
            (
                format!("{{\"id\":\"{id}x\",\"outPath\":\"{OUT}\"}}"),
                Some("id is not"),
            ),
            (
                format!("{{\"id\":\"{id}\",\"outPath\":\"../x\"}}"),
                Some("outPath"),
            ),
            (format!("{{\"outPath\":\"{OUT}\"}}"), Some("JSON")),
            ("{}".to_owned(), Some("JSON")),
        ];
        for (text, expected) in rows {
            check(BlobKind::Realisation, &name, &text, expected);
        }
    }

    #[test]
    fn build_traces_are_those_that_nix_writes() {
        let value = format!(
            "{{\"outPath\":\"{OUT}\",\"signatures\":[{{\"keyName\":\"k\",\"sig\":\"x\"}}]}}"
        );
        let keyed = format!("{{\"key\":{{\"outputName\":\"out\"}},\"value\":{value}}}");
        let rows = [
            (value, None),
            (keyed, None),
            ("{\"outPath\":\"x\"}".to_owned(), Some("outPath")),
            ("{\"a\":1}".to_owned(), Some("JSON")),
            ("[]".to_owned(), Some("JSON")),
        ];
        for (text, expected) in rows {
            check(BlobKind::BuildTrace, "build-trace-v2/x", &text, expected);
        }
    }
}
