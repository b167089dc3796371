//! Stops writes before they fill the disk. As in Docker and containerd, free disk space is the only limit on an image's
//! size.

use std::io;
use std::os::fd::AsFd;

use nix::errno::Errno;
use nix::sys::statvfs::fstatvfs;

/// Space that must stay free. On a small disk the reserve is 1% of its size instead. With less free space, a node
/// accepts no new tasks.
const RESERVED_BYTES: u64 = 100 << 20;
/// Number of bytes written between two checks of the free space.
const CHECK_INTERVAL_BYTES: u64 = 16 << 20;

/// Tracks how many bytes one writer has written since it last checked the free space.
#[derive(Debug, Default)]
pub(crate) struct FreeSpaceGuard {
    unchecked_bytes: u64,
}

impl FreeSpaceGuard {
    /// Records a write of `bytes` bytes to `file`. Fails with `ENOSPC` once only the reserve is left, so that other
    /// processes can still write.
    pub(crate) fn record_write(&mut self, file: impl AsFd, bytes: usize) -> io::Result<()> {
        self.unchecked_bytes += bytes as u64;
        if self.unchecked_bytes < CHECK_INTERVAL_BYTES {
            return Ok(());
        }
        self.unchecked_bytes = 0;
        let space = fstatvfs(file)?;
        let to_bytes = |blocks: u64| blocks.saturating_mul(space.fragment_size());
        if has_reserve(to_bytes(space.blocks_available()), to_bytes(space.blocks())) {
            Ok(())
        } else {
            Err(Errno::ENOSPC.into())
        }
    }
}

fn has_reserve(free: u64, total: u64) -> bool {
    free >= RESERVED_BYTES.min(total / 100)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserve_is_100_mib_or_one_percent() {
        const GIB: u64 = 1 << 30;
        for (free, total, enough) in [
            (100 << 20, 2000 * GIB, true),
            (99 << 20, 2000 * GIB, false),
            (20 << 20, GIB, true),
            (10 << 20, GIB, false),
        ] {
            assert_eq!(has_reserve(free, total), enough, "{free} of {total}");
        }
    }
}
