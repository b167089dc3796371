//! Clock skew and slow disks: a node's processes preload small libraries (`preload/*.rs`) that wrap functions of libc.
//!
//! Containers are not affected, because they use the C library of their image.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

/// Each library with its location in the node's private /run. It is empty if the build script could not compile it.
const CLOCK: (&str, &[u8]) =
    ("/run/clock.so", include_bytes!(concat!(env!("OUT_DIR"), "/clock.so")));
const SLOW_SYNC: (&str, &[u8]) =
    ("/run/slow_sync.so", include_bytes!(concat!(env!("OUT_DIR"), "/slow_sync.so")));
const OFFSET_ENV_VAR: &str = "CLUSTER_LAB_CLOCK_OFFSET_MS";
const SYNC_DELAY_PATH: &str = "/run/sync-delay";

/// What the processes of one node preload.
#[derive(Clone, Copy)]
pub(crate) struct PreloadSettings {
    pub clock_offset_ms: i64,
    pub can_delay_syncs: bool,
}

pub(crate) fn is_skew_supported() -> bool {
    !CLOCK.1.is_empty()
}

impl PreloadSettings {
    fn libraries(self) -> impl Iterator<Item = (&'static str, &'static [u8])> {
        let wanted = [
            (self.clock_offset_ms != 0).then_some(CLOCK),
            self.can_delay_syncs.then_some(SLOW_SYNC),
        ];
        wanted.into_iter().flatten().filter(|(_, bytes)| !bytes.is_empty())
    }

    /// Writes the libraries to the current node's /run.
    pub fn install(self) -> io::Result<()> {
        self.libraries().try_for_each(|(path, bytes)| write_for_all(path, bytes))
    }

    pub fn env_vars(self) -> Vec<(&'static str, String)> {
        match Vec::from_iter(self.libraries().map(|(path, _)| path)).join(":") {
            paths if paths.is_empty() => Vec::new(),
            paths => {
                vec![("LD_PRELOAD", paths), (OFFSET_ENV_VAR, self.clock_offset_ms.to_string())]
            }
        }
    }
}

/// Sets the delay of each sync on the node with this init process. Fails if the node lacks the library.
pub(crate) fn set_sync_delay(init_pid: i32, delay: Duration) -> io::Result<()> {
    let root = format!("/proc/{init_pid}/root");
    fs::metadata(format!("{root}{}", SLOW_SYNC.0))?;
    let microseconds = u32::try_from(delay.as_micros()).unwrap_or(u32::MAX);
    write_for_all(&format!("{root}{SYNC_DELAY_PATH}"), &microseconds.to_ne_bytes())
}

fn write_for_all(path: &str, bytes: &[u8]) -> io::Result<()> {
    fs::write(path, bytes)?;
    fs::set_permissions(path, Permissions::from_mode(0o755))
}
