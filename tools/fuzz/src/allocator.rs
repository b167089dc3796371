//! A global allocator that aborts on excessively large allocations.

use std::alloc::{GlobalAlloc, Layout, System};

/// Maximum size of one allocation. The largest legitimate allocation is the 16 MiB buffer for reading a state.
pub const MAX_ALLOCATION_BYTES: usize = 64 << 20;

/// Wraps the system allocator and aborts with a message if an allocation exceeds [`MAX_ALLOCATION_BYTES`]. A small
/// input that requests gigabytes then counts as a crash instead of overloading the host.
pub struct BoundedAllocator;

fn check_size(size: usize) {
    if size > MAX_ALLOCATION_BYTES {
        // Printing may allocate, but far less than the limit.
        eprintln!(
            "an input caused an allocation of {size} bytes, more than {MAX_ALLOCATION_BYTES}"
        );
        std::process::abort();
    }
}

#[expect(unsafe_code, reason = "`GlobalAlloc` is an unsafe trait; this only forwards calls")]
// SAFETY: Every call is forwarded unchanged to the system allocator.
unsafe impl GlobalAlloc for BoundedAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        check_size(layout.size());
        // SAFETY: The caller upholds the contract of `GlobalAlloc::alloc`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, ptr: *mut u8, layout: Layout) {
        // SAFETY: The caller upholds the contract of `GlobalAlloc::dealloc`.
        unsafe { System.dealloc(ptr, layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        check_size(layout.size());
        // SAFETY: The caller upholds the contract of `GlobalAlloc::alloc_zeroed`.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, ptr: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        check_size(size);
        // SAFETY: The caller upholds the contract of `GlobalAlloc::realloc`.
        unsafe { System.realloc(ptr, layout, size) }
    }
}
