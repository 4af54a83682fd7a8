//! Keeps a statically linked glibc from loading the host's name service modules.
//!
//! `/etc/nsswitch.conf` usually lists modules such as `systemd` and `myhostname`. They are shared libraries for the host's own
//! glibc, and can crash a static binary. `files` and `dns` are built in since glibc 2.34.

use std::ffi::{c_char, c_int};

/// Restricts lookups to the built-in modules if this binary is static. Must be called before any thread starts.
#[allow(unsafe_code, reason = "no crate wraps this function of <nss.h>")]
pub(crate) fn restrict_if_static() {
    unsafe extern "C" {
        fn __nss_configure_lookup(database: *const c_char, modules: *const c_char) -> c_int;
    }
    if !cfg!(target_feature = "crt-static") {
        return;
    }
    for (database, modules) in
        [(c"hosts", c"files dns"), (c"passwd", c"files"), (c"group", c"files")]
    {
        // SAFETY: both arguments are static C strings. The call fails only for an unknown database or invalid syntax.
        unsafe { __nss_configure_lookup(database.as_ptr(), modules.as_ptr()) };
    }
}
