//! Tunes glibc's allocator, to bound the node's memory use and to reuse large buffers.

use std::env;
use std::hint::black_box;
use std::thread::available_parallelism;

/// Limits the number of arenas, unless `MALLOC_ARENA_MAX` is set. Call it before the first thread starts.
///
/// glibc makes eight arenas for each processor, and reuses freed memory only within an arena. A scan of the store's
/// index, a sled database, reallocates all of sled's page cache in the arena of the scanning thread, so in time every
/// arena grows to that size. With a single arena, threads would wait for each other.
pub(crate) fn limit_arenas() {
    if env::var_os("MALLOC_ARENA_MAX").is_some() {
        return;
    }
    let processors = available_parallelism().map_or(1, usize::from);
    let arenas = (processors / 2).clamp(2, 4) as libc::c_int;
    // SAFETY: the call takes two integers, and no other thread is allocating.
    #[expect(unsafe_code, reason = "neither std nor rustix wraps `mallopt`")]
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, arenas);
    }
}

/// Keeps the buffers of transfers in the heap, so that the kernel need not clear their pages anew.
///
/// glibc maps each large block separately, but raises the threshold for that to the largest block that was freed: see
/// `M_MMAP_THRESHOLD` in mallopt(3). Freeing 8 MiB thus puts all smaller buffers into the heap. Call this only after
/// the store's index is open: its large, mostly untouched tables cost no memory as long as they get fresh mappings.
pub(crate) fn reuse_buffers() {
    drop(black_box(Vec::<u8>::with_capacity(8 << 20)));
}
