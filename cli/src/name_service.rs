//! Keeps a statically linked program from loading the name service modules of the machine.

use std::ffi::{c_char, c_int};

/// Has glibc use only the sources that are linked in. Call it before the first thread starts.
///
/// /etc/nsswitch.conf may name modules such as `mdns4` or `systemd`. They need the shared glibc that
/// they were built for, and can crash a static program.
#[expect(unsafe_code, reason = "neither libc nor rustix has this function")]
pub(crate) fn use_built_in() {
    unsafe extern "C" {
        fn __nss_configure_lookup(database: *const c_char, sources: *const c_char) -> c_int;
    }
    for (database, sources) in [
        (c"hosts", c"files dns"),
        (c"services", c"files"),
        (c"passwd", c"files"),
        (c"group", c"files"),
    ] {
        // SAFETY: both strings end with a zero and are static, and no other thread looks a name up.
        unsafe {
            __nss_configure_lookup(database.as_ptr(), sources.as_ptr());
        }
    }
}
