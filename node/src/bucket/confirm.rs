//! Confirms that the S3 bucket has complete NARs. A NAR is complete if all packs with its chunks and its manifest can
//! be read.
//!
//! The local index of the packs may be out of date, and so may a member's announcement that it has uploaded a path. A
//! confirmation takes two requests for each pack. Manifests that this node lacks are read from the bucket.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use attic_p2p::ids::ManifestId;
use attic_store::bucket::BucketError;
use attic_store::bucket::pack::is_manifest;
use attic_store::manifest::Manifest;
use attic_store::{LocatorError, PackId};
use futures::StreamExt;

use crate::bucket::runs::group_into_runs;
use crate::bucket::{ReadError, SharedBucket, fan_out};

/// NARs by the id of their manifest, each with that manifest if this node has it.
pub(crate) type NarsToConfirm = BTreeMap<ManifestId, Option<Manifest>>;

impl SharedBucket {
    /// Returns those of `nars` that are complete in the bucket. The packs in `seen` are not checked again, and newly
    /// confirmed packs are added to it.
    pub(crate) async fn confirm_nars(
        self: &Arc<Self>,
        nars: NarsToConfirm,
        seen: &mut BTreeSet<PackId>,
    ) -> Result<BTreeSet<ManifestId>, ReadError> {
        let count = nars.len();
        let manifests = Arc::new(self.load_manifests(nars).await?);
        // The first call with this `seen` fetches the list of packs that other members have marked as damaged.
        if seen.is_empty() {
            self.read_damage_marks().await?;
        }
        let mut unreadable = BTreeSet::new();
        // A missing pack leaves the index, and the lookup is repeated: garbage collection may have moved its chunks.
        let packs_by_nar = loop {
            let manifests = Arc::clone(&manifests);
            let packs_by_nar = self
                .blocking(move |shared| shared.required_packs(&manifests))
                .await?;
            let unseen: BTreeSet<PackId> = packs_by_nar
                .values()
                .flatten()
                .filter(|pack| !seen.contains(pack) && !unreadable.contains(*pack))
                .copied()
                .collect();
            let existing = self.existing_packs(&unseen).await?;
            let readable = self.readable_packs(&existing).await?;
            unreadable.extend(existing.difference(&readable));
            seen.extend(readable);
            if existing == unseen {
                break packs_by_nar;
            }
        };
        let damaged = self.damaged_packs();
        let complete: BTreeSet<ManifestId> = packs_by_nar
            .into_iter()
            .filter(|(_, packs)| packs.is_disjoint(&damaged) && packs.is_disjoint(&unreadable))
            .map(|(id, _)| id)
            .collect();
        // An incomplete NAR may only mean a stale index, so the worker that refreshes it is woken.
        if complete.len() < count {
            self.refresh_due.notify_one();
        }
        Ok(complete)
    }

    /// Returns those of `packs` that exist, and drops the others from the index.
    pub(crate) async fn existing_packs(
        self: &Arc<Self>,
        packs: &BTreeSet<PackId>,
    ) -> Result<BTreeSet<PackId>, BucketError> {
        let mut heads = fan_out(self, packs.clone(), |shared, pack| async move {
            shared.remote.head(&pack.object_key()).await
        });
        let mut existing = BTreeSet::new();
        while let Some((pack, len)) = heads.next().await {
            match len? {
                Some(len) => {
                    self.record_pack_len(pack, len);
                    existing.insert(pack);
                }
                None => self.report_vanished_pack(pack),
            }
        }
        Ok(existing)
    }

    /// The packs among `packs` of which a byte can be read. A server may list an object whose data it
    /// has lost, or has moved to cold storage.
    async fn readable_packs(
        self: &Arc<Self>,
        packs: &BTreeSet<PackId>,
    ) -> Result<BTreeSet<PackId>, BucketError> {
        let mut reads = fan_out(self, packs.clone(), |shared, pack| async move {
            shared.read(&pack, 0..1).await
        });
        let mut readable = BTreeSet::new();
        while let Some((pack, byte)) = reads.next().await {
            match byte {
                Ok(Some(_)) => {
                    readable.insert(pack);
                }
                Ok(None) | Err(BucketError::InvalidResponse { .. }) => {
                    self.suspect_pack(pack);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(readable)
    }

    /// The packs that each NAR needs. Omits a NAR whose manifest or chunks are not all indexed. Blocks on the disk.
    fn required_packs(
        &self,
        manifests: &BTreeMap<ManifestId, Manifest>,
    ) -> Result<BTreeMap<ManifestId, BTreeSet<PackId>>, LocatorError> {
        let mut packs_by_nar = BTreeMap::new();
        'nars: for (id, manifest) in manifests {
            let Some(location) = self.find(id.as_bytes())? else {
                continue;
            };
            let mut packs = BTreeSet::from([location.pack]);
            for chunk in manifest.chunks() {
                let Some(location) = self.find(chunk.id.as_bytes())? else {
                    // Later lookups must know of the missing chunk too.
                    self.record_incomplete_nar(*id, chunk.id);
                    continue 'nars;
                };
                packs.insert(location.pack);
            }
            packs_by_nar.insert(*id, packs);
        }
        Ok(packs_by_nar)
    }

    /// Returns the manifests of `nars`, and reads the missing ones from the bucket. Omits those that it cannot find.
    async fn load_manifests(
        self: &Arc<Self>,
        nars: NarsToConfirm,
    ) -> Result<BTreeMap<ManifestId, Manifest>, ReadError> {
        let mut manifests = BTreeMap::new();
        let mut missing = Vec::new();
        for (id, manifest) in nars {
            match manifest {
                Some(manifest) => drop(manifests.insert(id, manifest)),
                None => missing.push(id),
            }
        }
        let located = self.blocking(move |shared| {
            let mut locations = Vec::new();
            for id in missing {
                locations.extend(shared.find(id.as_bytes())?.map(|location| (id, location)));
            }
            locations.sort_by_key(|(_, location)| (location.pack, location.offset));
            Ok::<_, LocatorError>(locations)
        });
        let runs = group_into_runs(located.await?);
        let mut reads = fan_out(self, runs, |shared, run| async move {
            shared.read(&run.pack, run.range).await
        });
        while let Some((run, bytes)) = reads.next().await {
            let Some(bytes) = bytes? else {
                continue;
            };
            for (id, location) in &run.items {
                let encoded = run.slice_item(&bytes, location);
                if is_manifest(id.as_bytes(), &encoded)
                    && let Ok(manifest) = Manifest::decode(&encoded)
                {
                    manifests.insert(*id, manifest);
                }
            }
        }
        Ok(manifests)
    }
}
