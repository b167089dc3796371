//! Process memory: returns unused heap to the kernel, and prevents memory dumps.

use std::io;

/// Returns freed heap memory to the kernel. By itself, the allocator releases only the top of the heap. Concurrent
/// allocations may block for several milliseconds, so call this rarely.
pub fn trim_heap() {
    #[cfg(target_env = "gnu")]
    #[expect(unsafe_code, reason = "there is no safe function for it")]
    // SAFETY: `malloc_trim` takes no pointer, and may be called at any time from any thread.
    unsafe {
        libc::malloc_trim(0);
    }
}

/// Limits the unused memory that the allocator keeps. Call this before any thread starts.
///
/// All threads allocate from `count` heaps. By default, there are up to eight for each core, and each keeps the memory of its
/// own peak, so a process with short-lived threads grows for hours.
///
/// Large buffers get mappings of their own. By default, glibc raises that threshold to the size of the largest buffer that was
/// freed, such as a snapshot's. Each heap then keeps up to twice this size at its top, which not even [`trim_heap`] releases.
pub fn limit_heaps(count: u8) {
    #[cfg(not(target_env = "gnu"))]
    let _ = count;
    #[cfg(target_env = "gnu")]
    #[expect(unsafe_code, reason = "there is no safe function for it")]
    // SAFETY: `mallopt` takes no pointer.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, count.into());
        libc::mallopt(libc::M_MMAP_THRESHOLD, 1 << 20);
        libc::mallopt(libc::M_TRIM_THRESHOLD, 2 << 20);
    }
}

/// Marks the process as non-dumpable, because its memory contains keys and secrets. The kernel then writes no core dump
/// to disk, and denies other processes of the same user access to the memory. Binaries that this process executes are
/// not affected.
pub fn disable_dumps() -> io::Result<()> {
    Ok(nix::sys::prctl::set_dumpable(false)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_becomes_non_dumpable() {
        disable_dumps().unwrap();
        assert!(!nix::sys::prctl::get_dumpable().unwrap());
    }
}
