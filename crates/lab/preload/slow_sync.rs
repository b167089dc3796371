//! An `LD_PRELOAD` library that makes a disk slow: each sync first sleeps for the time in a file.
//!
//! The file holds the microseconds as a native `u32`. The lab's build script compiles this file on its own.
#![no_std]

use core::ffi::{c_char, c_int, c_void};

const O_RDONLY_CLOEXEC: c_int = 0o2_000_000;
/// With this handle, `dlsym` finds the function that this library hides.
const RTLD_NEXT: isize = -1;

unsafe extern "C" {
    fn open(path: *const c_char, flags: c_int, ...) -> c_int;
    fn read(fd: c_int, buffer: *mut c_void, count: usize) -> isize;
    fn close(fd: c_int) -> c_int;
    fn usleep(microseconds: u32) -> c_int;
    fn dlsym(handle: isize, name: *const c_char) -> Option<unsafe extern "C" fn(c_int) -> c_int>;
}

fn delayed(name: &core::ffi::CStr, fd: c_int) -> c_int {
    let mut microseconds = 0u32;
    // SAFETY: both strings end with NUL, the buffer has four bytes, and each named function takes a descriptor.
    unsafe {
        let file = open(c"/run/sync-delay".as_ptr(), O_RDONLY_CLOEXEC);
        if file >= 0 {
            read(file, (&raw mut microseconds).cast(), 4);
            close(file);
            usleep(microseconds);
        }
        dlsym(RTLD_NEXT, name.as_ptr()).map_or(-1, |sync| sync(fd))
    }
}

#[unsafe(no_mangle)]
pub extern "C" fn fsync(fd: c_int) -> c_int {
    delayed(c"fsync", fd)
}

#[unsafe(no_mangle)]
pub extern "C" fn fdatasync(fd: c_int) -> c_int {
    delayed(c"fdatasync", fd)
}

#[unsafe(no_mangle)]
pub extern "C" fn syncfs(fd: c_int) -> c_int {
    delayed(c"syncfs", fd)
}

#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    loop {}
}
