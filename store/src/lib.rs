//! The building blocks of a binary cache: store paths, hashes, narinfo, chunks and packs.
//!
//! The *core* is pure: it parses, prints, hashes and chunks without touching the disk, network, clock or environment.
//! The *backends* (feature `backends`) store data on disk and access object stores (`bucket`). [`atomic_file`] needs no
//! feature, as every crate writes files with it.
//!
//! Words to know:
//!
//! - a **NAR** is the contents of a store path in Nix's archive format ([`nar`]);
//! - a **chunk** is a part of a NAR, cut by content ([`chunker`]) and named by its BLAKE3 ([`ChunkId`]);
//! - a **frame** is a chunk compressed by itself ([`mod@frame`]); frames end to end are a `.nar.zst`;
//! - a **manifest** lists the chunks of one NAR ([`manifest`]);
//! - a **row** is a numbered change of metadata. One such change **publishes** a path: it makes it visible in a cache;
//! - a **pack** is an append-only file of frames, manifests and rows, each in a self-describing [`record`]. It is
//!   **sealed** with a footer when it is finished, and never changes again.
//!
//! Packs are the source of truth. The **index**, a database of the metadata, and the **locator**, a table of chunk
//! positions, are rebuilt from them. Garbage collection frees a pack by copying its live records to another, and spares
//! the data that an upload or download has under a **lease**. Near the store's size cap, it also **evicts** the least
//! recently used paths.
//!
//! This example works with every later version. All other items of the crate are internal, and may change.
//!
//! ```
//! use attic_store::{StoreDir, TrustedKeys};
//! use attic_store::narinfo::{NarInfo, Unverified};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let text = include_str!("../tests/golden/narinfo/app-zstd.narinfo");
//! let dir = StoreDir::default();
//! let info = NarInfo::parse(text.as_bytes(), &dir)?;
//! println!("{} is {} bytes of NAR", info.info.path, info.info.nar_size);
//! assert!(Unverified::new(info).verify(&TrustedKeys::default(), &dir).is_err());
//! # Ok(())
//! # }
//! ```
//!
//! # How the chunk length was chosen
//!
//! Measured on 19 large Debian packages as store paths (L1, 1,874 MB of NAR), the next versions of
//! seven of them (L2, 913 MB) and 200 small ones (S, 54 MB). "L2 after L1" is what L2 adds to a store
//! that has L1. Sizes are MB; CPU is seconds per GB of new chunks to compress and to decompress.
//!
//! | FastCDC min/avg/max KiB | cuts at files | chunks | mean KiB | L1 unique | L2 after L1, unique | zstd 1: L1, L2 | zstd 2: L1, L2 | zstd 3: L1, L2 | zstd 5: L1, L2 | CPU zstd 1/2/3/5 | CPU decode |
//! |---|---|---|---|---|---|---|---|---|---|---|---|
//! | 16/64/256 | no | 28,983 | 82 | 1,847.6 | 539.5 | 723.3, 224.6 | 700.3, 217.0 | 688.9, 213.6 | 663.8, 206.1 | 2.6/3.0/5.2/8.0 | 0.96 |
//! | 16/64/256 | ≥ 64 KiB | 31,141 | 76 | 1,843.9 | 537.9 | 723.0, 224.0 | 700.3, 216.4 | 688.7, 213.0 | 663.8, 205.5 | 2.9/2.8/4.5/8.4 | 1.05 |
//! | **32/128/512** | **no** | **14,621** | **165** | **1,850.3** | **560.8** | 711.2, 228.1 | **686.0, 219.8** | 667.7, 214.0 | 651.7, 209.1 | 2.6/3.2/5.1/9.4 | 1.06 |
//! | 32/128/512 | ≥ 128 KiB | 15,750 | 152 | 1,848.0 | 558.6 | 710.4, 226.9 | 685.3, 218.6 | 667.0, 212.9 | 651.0, 208.0 | 2.7/3.4/4.4/10.3 | 0.96 |
//! | 64/256/1024 | no | 7,628 | 320 | 1,854.5 | 590.3 | 713.5, 239.3 | 682.6, 228.3 | 657.4, 220.3 | 637.9, 213.9 | 2.6/3.3/4.1/9.6 | 1.09 |
//! | 64/256/1024 | ≥ 256 KiB | 8,304 | 293 | 1,852.2 | 588.6 | 712.2, 238.4 | 681.5, 227.4 | 656.5, 219.5 | 637.0, 213.1 | 2.4/3.0/4.5/9.7 | 0.89 |
//!
//! Conclusions:
//!
//! - *128 KiB*. Smaller chunks deduplicate better but compress worse and double every table; larger
//!   chunks lose in deduplication what they gain in compression. The total stored for both versions
//!   is lowest at 128 KiB (905.8 MB against 917.3 and 910.9).
//! - *The plain stream*. Also cutting at file boundaries saves 0.1 to 0.4 % but adds a rule that
//!   every implementation must share. FastCDC resynchronises within one chunk anyway.
//! - *zstd 2*. Level 3 stores 2.7 % less for 60 % more CPU. Attic's default (level 8, 64 KiB chunks)
//!   stores L1 in 669 MB.

pub mod atomic_file;
mod backoff;
pub mod breaker; // Pauses requests to a failing server.
#[cfg(feature = "backends")]
pub mod bucket;
pub mod cache_info;
pub mod cache_name;
pub mod chunker;
pub mod clock_offset;
pub mod delta; // Compresses a part of a NAR against an older version.
pub mod derivation;
pub mod frame; // Compresses chunks.
pub mod hash;
#[cfg(feature = "backends")]
pub mod http_client;
pub mod liveness; // Decides which paths may be removed.
#[cfg(feature = "sockets")]
pub mod local_addresses; // Detects the loss of a local IP address.
pub mod manifest;
pub mod nar;
pub mod narinfo;
pub mod nix_store_reader;
pub mod nix_wire;
pub mod nixbase32;
pub mod pack_id;
pub mod pusher; // Records who pushed a path first.
pub mod record;
pub mod references;
#[cfg(feature = "testing")]
pub mod seed; // Makes the random numbers of tests repeatable.
mod sha256;
pub mod signature;
pub mod split_mix; // Generates pseudo-random numbers.
pub mod store_path;
pub mod topological;

mod base64;
mod cap_thresholds;
mod fields; // Reads little-endian fields.
mod text_form;

#[cfg(feature = "backends")]
mod bloom;
#[cfg(feature = "backends")]
mod collect;
#[cfg(feature = "backends")]
mod dropped;
#[cfg(feature = "backends")]
mod error;
#[cfg(feature = "backends")]
mod guard; // Lets the caller protect paths from eviction.
#[cfg(feature = "backends")]
mod import;
#[cfg(feature = "backends")]
mod index;
#[cfg(feature = "backends")]
mod lease; // Protects data in use from collection.
#[cfg(feature = "backends")]
mod locator; // Maps chunks to their positions in packs.
#[cfg(feature = "backends")]
mod lock;
#[cfg(feature = "backends")]
mod pack;
#[cfg(feature = "backends")]
mod pack_set;
#[cfg(feature = "backends")]
mod pool; // Hashes and compresses on threads.
#[cfg(feature = "backends")]
mod reader;
#[cfg(feature = "backends")]
mod store;
#[cfg(feature = "backends")]
mod verify;

pub use backoff::Backoff;
pub use cache_info::NixCacheInfo;
pub use cache_name::CacheName;
pub use cap_thresholds::CapThreshold;
pub use hash::{ChunkId, FileHash, NarHash};
pub use narinfo::{NarInfo, PathInfo};
pub use pack_id::PackId;
pub use sha256::Sha256;
pub use signature::{PathFingerprint, PublicKey, SecretKey, Signature, TrustedKeys};
pub use store_path::{StoreDir, StorePath, StorePathHash};
pub use text_form::ParseError;

#[cfg(feature = "backends")]
pub use crate::{
    collect::{CollectReport, CollectionOptions},
    error::{ImportError, StoreError},
    guard::EvictDecision,
    import::{AssembleResult, ImportedNar},
    index::{CacheTotals, FAMILY_NAR_LEN_MIN, NarRow},
    lease::Lease,
    locator::{ChunkLocation, ChunkLocator, LocatorError},
    reader::{BLOCK_LEN, NarBlockReader, NarReader},
    store::{
        Store, cap::StorageStats, object_reader::ObjectReader, options::StoreOptions,
        progress::CollectionProgress,
    },
    verify::{DamagedNar, VerifyOptions, VerifyProgress, VerifyReport},
};
