//! Reads and rewrites debug links: the objects `debuginfo/<build id>`, which lead a debugger to a file in a NAR.

use attic_store::{NarHash, Store, StoreError};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::caches::Cache;
use crate::caches::nar_file::{NarFileName, NarSuffix};

/// Names a NAR and the file of debug symbols in it: `{"archive":"../nar/<file>","member":"lib/debug/…"}`.
#[derive(Deserialize, Serialize)]
pub(crate) struct DebugLink {
    archive: String,
    member: String,
}

impl DebugLink {
    /// The link that Nix would write for the key `debuginfo/<build id>.debug`.
    ///
    /// **Source**: `index-debug-info` in Nix's `binary-cache-store.cc`.
    pub(crate) fn conventional(key: &str, nar: &NarHash) -> Option<Self> {
        let (start, rest) = key.strip_prefix(DEBUG_LINKS)?.split_at_checked(2)?;
        Some(Self {
            archive: plain_archive(nar),
            member: format!("lib/debug/.build-id/{start}/{rest}"),
        })
    }

    pub(crate) fn parse(text: &[u8]) -> Option<Self> {
        serde_json::from_slice(text).ok()
    }

    pub(crate) fn to_bytes(&self) -> Bytes {
        serde_json::to_vec(self).expect("plain data").into()
    }

    pub(crate) fn check(&self) -> Result<(), &'static str> {
        self.file()
            .ok_or("archive is not a NAR of this cache, ../nar/…")?;
        let is_component =
            |component: &str| !matches!(component, "" | "." | "..") && !component.contains('\0');
        if self.member.split('/').all(is_component) {
            Ok(())
        } else {
            Err("member is not a path inside a NAR")
        }
    }

    /// Returns the hash of the NAR to which the link points, if its file name identifies one. Blocks on the disk.
    pub(crate) fn nar(&self, store: &Store, cache: &Cache) -> Result<Option<NarHash>, StoreError> {
        let Some(file) = self.file() else {
            return Ok(None);
        };
        Ok(match store.upload_name(&cache.name, &file.to_string())? {
            Some(upload) => Some(upload.nar_hash),
            // The node's own names contain the NAR hash, even if only other members have the NAR.
            None if matches!(file.suffix, NarSuffix::Zstd | NarSuffix::Plain) => {
                Some(NarHash::from_bytes(file.hash))
            }
            None => None,
        })
    }

    fn file(&self) -> Option<NarFileName> {
        NarFileName::parse(self.archive.strip_prefix("../nar/")?)
    }
}

/// Points a stored link at the uncompressed NAR, because the debug-info servers cannot read ours: dwarffs knows no
/// zstd, and nixseparatedebuginfod reads only the first frame. Other text is returned unchanged. Blocks on the disk.
pub(crate) fn with_plain_archive(
    store: &Store,
    cache: &Cache,
    text: Bytes,
) -> Result<Bytes, StoreError> {
    let Some(link) = DebugLink::parse(&text) else {
        return Ok(text);
    };
    let Some(nar) = link.nar(store, cache)? else {
        return Ok(text);
    };
    let Ok(mut fields) = serde_json::from_slice::<Map<String, Value>>(&text) else {
        return Ok(text);
    };
    fields.insert("archive".to_owned(), plain_archive(&nar).into());
    Ok(serde_json::to_vec(&fields).map_or(text, Bytes::from))
}

fn plain_archive(nar: &NarHash) -> String {
    let file = NarFileName {
        hash: *nar.as_bytes(),
        suffix: NarSuffix::Plain,
    };
    format!("../nar/{file}")
}

pub(crate) const DEBUG_LINKS: &str = "debuginfo/";
