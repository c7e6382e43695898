//! Confirms that the bucket has complete NARs, by checking that every pack with their manifests and chunks can be read.
//!
//! The index and a keeper's "durable" record may both be out of date. A confirmation takes two requests for each pack.
//! Manifests that this node does not have are read from the bucket, with one request for neighbouring ones.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use attic_p2p::ids::ManifestId;
use attic_store::bucket::BucketError;
use attic_store::bucket::pack::is_manifest;
use attic_store::manifest::Manifest;
use attic_store::{LocatorError, PackId};
use futures::StreamExt;

use crate::bucket::runs::runs;
use crate::bucket::{ReadError, SharedBucket, at_once};

/// NARs by the id of their manifest, each with that manifest if this node has it.
pub(crate) type WantedNars = BTreeMap<ManifestId, Option<Manifest>>;

impl SharedBucket {
    /// Returns those of `nars` that are complete in the bucket. The packs in `seen` are not checked again, and newly
    /// confirmed packs are added to it.
    pub(crate) async fn confirm(
        self: &Arc<Self>,
        nars: WantedNars,
        seen: &mut BTreeSet<PackId>,
    ) -> Result<BTreeSet<ManifestId>, ReadError> {
        let count = nars.len();
        let manifests = Arc::new(self.with_manifests(nars).await?);
        if seen.is_empty() {
            self.read_marks().await?;
        }
        let mut undelivered = BTreeSet::new();
        // If a pack is gone, it leaves the index and the lookup is repeated: a collection may have moved its chunks.
        let needs = loop {
            let manifests = Arc::clone(&manifests);
            let needs = self
                .blocking(move |shared| shared.needs(&manifests))
                .await?;
            let unseen: BTreeSet<PackId> = needs
                .values()
                .flatten()
                .filter(|pack| !seen.contains(pack) && !undelivered.contains(*pack))
                .copied()
                .collect();
            let existing = self.existing(&unseen).await?;
            let delivered = self.delivered(&existing).await?;
            undelivered.extend(existing.difference(&delivered));
            seen.extend(delivered);
            if existing == unseen {
                break needs;
            }
        };
        let damaged = self.damaged_packs();
        let whole: BTreeSet<ManifestId> = needs
            .into_iter()
            .filter(|(_, packs)| packs.is_disjoint(&damaged) && packs.is_disjoint(&undelivered))
            .map(|(id, _)| id)
            .collect();
        if whole.len() < count {
            self.refresh_due.notify_one();
        }
        Ok(whole)
    }

    /// Returns those of `packs` that exist, and drops the others from the index.
    pub(crate) async fn existing(
        self: &Arc<Self>,
        packs: &BTreeSet<PackId>,
    ) -> Result<BTreeSet<PackId>, BucketError> {
        let mut heads = at_once(self, packs.clone(), |shared, pack| async move {
            shared.remote.head(&pack.object_key()).await
        });
        let mut existing = BTreeSet::new();
        while let Some((pack, len)) = heads.next().await {
            match len? {
                Some(len) => {
                    self.note_len(pack, len);
                    existing.insert(pack);
                }
                None => self.report_vanished(pack),
            }
        }
        Ok(existing)
    }

    /// The packs among `packs` of which a byte can be read. A server may list an object whose data it
    /// has lost, or has moved to cold storage.
    async fn delivered(
        self: &Arc<Self>,
        packs: &BTreeSet<PackId>,
    ) -> Result<BTreeSet<PackId>, BucketError> {
        let mut reads = at_once(self, packs.clone(), |shared, pack| async move {
            shared.read(&pack, 0..1).await
        });
        let mut delivered = BTreeSet::new();
        while let Some((pack, byte)) = reads.next().await {
            match byte {
                Ok(Some(_)) => {
                    delivered.insert(pack);
                }
                Ok(None) | Err(BucketError::InvalidResponse { .. }) => {
                    self.suspect(pack);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(delivered)
    }

    /// The packs that each NAR needs. Omits a NAR whose manifest or chunks are not all indexed. Blocks on the disk.
    fn needs(
        &self,
        manifests: &BTreeMap<ManifestId, Manifest>,
    ) -> Result<BTreeMap<ManifestId, BTreeSet<PackId>>, LocatorError> {
        let mut needs = BTreeMap::new();
        for (id, manifest) in manifests {
            needs.extend(self.packs_of(*id, manifest)?.map(|packs| (*id, packs)));
        }
        Ok(needs)
    }

    fn packs_of(
        &self,
        id: ManifestId,
        manifest: &Manifest,
    ) -> Result<Option<BTreeSet<PackId>>, LocatorError> {
        let Some(place) = self.find(id.as_bytes())? else {
            return Ok(None);
        };
        let mut packs = BTreeSet::from([place.pack]);
        for chunk in manifest.chunks() {
            let Some(place) = self.find(chunk.id.as_bytes())? else {
                self.note_incomplete(id, chunk.id);
                return Ok(None);
            };
            packs.insert(place.pack);
        }
        Ok(Some(packs))
    }

    /// Returns the manifests of `nars`, and reads the missing ones from the bucket. Omits those that it cannot find.
    async fn with_manifests(
        self: &Arc<Self>,
        nars: WantedNars,
    ) -> Result<BTreeMap<ManifestId, Manifest>, ReadError> {
        let mut manifests = BTreeMap::new();
        let mut lacking = Vec::new();
        for (id, manifest) in nars {
            match manifest {
                Some(manifest) => drop(manifests.insert(id, manifest)),
                None => lacking.push(id),
            }
        }
        let located = self.blocking(move |shared| {
            let mut places = Vec::new();
            for id in lacking {
                places.extend(shared.find(id.as_bytes())?.map(|place| (id, place)));
            }
            places.sort_by_key(|(_, place)| (place.pack, place.offset));
            Ok::<_, LocatorError>(places)
        });
        let mut reads = at_once(self, runs(located.await?), |shared, run| async move {
            shared.read(&run.pack, run.range).await
        });
        while let Some((run, bytes)) = reads.next().await {
            let Some(bytes) = bytes? else {
                continue;
            };
            for (id, place) in &run.items {
                let encoded = run.cut(&bytes, place);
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
