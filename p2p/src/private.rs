//! Private caches: replicated to the whole cluster, readable only with a key.
//!
//! Every member stores and forwards every log, so a private cache's records are sealed with a key that only its readers
//! have. This covers its configuration, its paths (hashes, names, references, signatures), its pins and which members
//! store its NARs.
//!
//! **Outsiders**, members without read access, can see:
//!
//! - the cache's id, which is derived from its name *and* a random nonce, so it cannot confirm a guessed name;
//! - the author, time, number and size of its records, and which are removed (a removal reveals only log positions);
//! - which nodes its owner gave the key to read it or to sign its paths, and when its key changed;
//! - the patterns in certificates. An invitation that names a cache reveals the name to all
//!   members; a `*` pattern or a meaningless name avoids this.
//!
//! Outsiders see no name, store path or public key, and no hash of a path, NAR, manifest or chunk. They cannot probe
//! for known content: queries about the cache go only to readers, which reply "not found" to other nodes. NARs and
//! chunks are served to readers of *any* cache that has the NAR. Content that is also in a public cache is thus not
//! secret, and knowing a hash grants no access.
//!
//! **Readers** can do anything with data they have read. A removed reader keeps that data but cannot open records
//! sealed with the next key. Only the owner's node makes keys, and it rotates the key when it sees that a reader lost
//! access. Until then, including while that node is offline, records use the old key. They reach the former reader only
//! through a misbehaving member, since no other member talks to it.
//!
//! **Keys.** Each rotation of a cache's key starts a new *epoch*. The keys form a one-way chain ([`EpochKey`]): each
//! yields all older keys but not the next, so a reader needs only the newest, which its [`Keyring`] keeps. It arrives
//! in a [`KeyGrant`] sealed to the reader ([`grant_read`]), along with the cache's genesis. The cache id is the hash of
//! the genesis, which names the key that must sign the grant, so grants cannot be forged.
//!
//! Write access to a private cache implies read access, since writing needs the key.
//!
//! **Escrow.** Whoever has the cluster key can already read every cache by admitting a node of their choice. The owner
//! key of every cache, public or private, is therefore also sealed to the cluster key ([`put_into_escrow`]). The logs
//! and the cluster key then suffice to rebuild a cluster that lost all its nodes.
//!
//! [`KeyGrant`]: crate::record::KeyGrant

pub use crate::private::epoch_key::EpochKey;
pub use crate::private::escrow::{EscrowedKey, open_escrow, put_into_escrow};
pub use crate::private::keyring::{Keyring, SealRecordError};
pub use crate::private::read_grant::{grant_read, open_read_grant};

mod epoch_key;
mod escrow;
mod keyring;
mod read_grant;
