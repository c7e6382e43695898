//! The limits and validity rules of the NAR format that the parser and the writer share.

/// Maximum entry name length in bytes: four times Linux's limit, because other systems count characters.
pub const NAME_LEN_MAX: usize = 1024;

/// Longest target of a symbolic link, in bytes: Linux's `PATH_MAX` without the NUL.
pub const TARGET_LEN_MAX: usize = 4095;

/// Longest listing, in bytes of JSON: that of about a million files.
pub const LISTING_LEN_MAX: usize = 64 << 20;

pub(super) const MAGIC: &str = "nix-archive-1";

/// Zeros that follow a string of `len` bytes.
pub(super) const fn padding_len(len: u64) -> u64 {
    len.wrapping_neg() % 8
}

pub(super) fn is_name(name: &[u8]) -> bool {
    !matches!(name, b"" | b"." | b"..")
        && name.len() <= NAME_LEN_MAX
        && !name.iter().any(|byte| matches!(byte, b'/' | 0))
}

pub(super) fn is_target(target: &[u8]) -> bool {
    (1..=TARGET_LEN_MAX).contains(&target.len()) && !target.contains(&0)
}
