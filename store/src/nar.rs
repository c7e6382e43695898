//! NAR, Nix's archive format: a strict streaming reader, the `.ls` listing, and a writer.
//!
//! A NAR is a tree of regular files, directories and symbolic links, written so that equal trees give equal bytes.
//! Everything is a *string*: a 64-bit little-endian length, that many bytes, and zeros up to a multiple of 8.
//!
//! ```text
//! nar   = "nix-archive-1" node
//! node  = "(" "type" ( file | dir | link ) ")"
//! file  = "regular" [ "executable" "" ] "contents" <bytes>
//! dir   = "directory" { "entry" "(" "name" <name> "node" node ")" }
//! link  = "symlink" "target" <bytes>
//! ```
//!
//! Directory entries are in strictly ascending byte order. [`NarParser`] accepts exactly this form,
//! like current Nix. Older Nix also accepts reordered fields, unsorted entries and files without
//! contents, but never wrote them. Unlike Nix, the parser also rejects trailing bytes, names and
//! link targets too long for any file system, and link targets that are empty or contain a NUL.
//!
//! **Source** `src/libutil/archive.cc` in Nix; figure 5.2 of Dolstra's thesis.

pub use crate::nar::encode::{NarWriteError, NarWriter};
pub use crate::nar::grammar::{LISTING_LEN_MAX, NAME_LEN_MAX, TARGET_LEN_MAX};
pub use crate::nar::listing::{NarListing, NoListingReason};
pub use crate::nar::parser::{NarError, NarLimits, NarParser};

mod encode;
mod grammar; // Has the rules that the writer and the parser share.
mod listing;
mod parser;
