//! Random bytes from the operating system.

/// Returns `N` bytes that are fit for secrets.
///
/// **Panics** if the system has no randomness, as no secret can be generated safely.
pub(crate) fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).expect("the operating system provides randomness");
    bytes
}
