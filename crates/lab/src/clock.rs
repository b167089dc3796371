//! Clock skew for nodes: their processes preload a small library (`clock/lib.rs`) that shifts the wall clock.
//!
//! Containers still see the host's time, because they use the C library of their image.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;

const LIBRARY: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/clock.so"));
/// Location of the library in the node's private /run.
const LIBRARY_PATH: &str = "/run/clock.so";
const OFFSET_ENV_VAR: &str = "CLUSTER_LAB_CLOCK_OFFSET_MS";

/// Returns whether clock skew is supported, which requires that the build script could compile the library.
pub(crate) fn is_skew_supported() -> bool {
    !LIBRARY.is_empty()
}

/// Writes the library to the current node's /run.
pub(crate) fn install_library() -> io::Result<()> {
    fs::write(LIBRARY_PATH, LIBRARY)?;
    fs::set_permissions(LIBRARY_PATH, Permissions::from_mode(0o755))
}

/// Returns the environment variables that shift the clock of a process by `offset_ms`.
pub(crate) fn skew_env_vars(offset_ms: i64) -> Vec<(&'static str, String)> {
    match offset_ms {
        0 => Vec::new(),
        _ => vec![("LD_PRELOAD", LIBRARY_PATH.to_owned()), (OFFSET_ENV_VAR, offset_ms.to_string())],
    }
}
