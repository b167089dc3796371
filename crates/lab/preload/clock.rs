//! An `LD_PRELOAD` library that shifts the wall clock of a process.
//!
//! Time namespaces can shift only the clocks that count from boot, not the wall clock. This library therefore overrides
//! the three libc functions that return the wall-clock time, for one process and its children. Rust's standard library
//! calls them too, so logs, certificates and TLS see the shifted time. Monotonic clocks are unaffected, as on a real
//! host whose date is wrong.
//!
//! The lab's build script compiles this file on its own, without the standard library.
#![no_std]

use core::ffi::{c_char, c_int, c_long, c_void};
use core::sync::atomic::{AtomicI64, Ordering};

/// Layout of `struct timespec` and `struct timeval` on 64-bit targets.
#[repr(C)]
pub struct Time {
    seconds: i64,
    /// The fraction of a second: nanoseconds in a `timespec`, microseconds in a `timeval`.
    rest: i64,
}

unsafe extern "C" {
    fn getenv(name: *const c_char) -> *const c_char;
    fn syscall(number: c_long, ...) -> c_long;
}

#[cfg(target_arch = "x86_64")]
const CLOCK_GETTIME: c_long = 228;
#[cfg(target_arch = "aarch64")]
const CLOCK_GETTIME: c_long = 113;

/// Ids of the wall clocks (the clocks that give the date): REALTIME, REALTIME_COARSE, REALTIME_ALARM and TAI. Only
/// these clocks are shifted.
const WALL_CLOCK_IDS: [c_int; 4] = [0, 5, 8, 11];
/// Marks that the offset has not been read from the environment yet.
const OFFSET_UNSET: i64 = i64::MIN;
static OFFSET_MS: AtomicI64 = AtomicI64::new(OFFSET_UNSET);

fn offset_ms() -> i64 {
    let known = OFFSET_MS.load(Ordering::Relaxed);
    if known != OFFSET_UNSET {
        return known;
    }
    // SAFETY: the name is NUL-terminated, and so is a non-null result of `getenv`.
    let read = unsafe {
        let text = getenv(c"CLUSTER_LAB_CLOCK_OFFSET_MS".as_ptr());
        if text.is_null() { 0 } else { number(text) }
    };
    OFFSET_MS.store(read, Ordering::Relaxed);
    read
}

/// Parses a signed decimal integer.
///
/// # Safety
/// `text` must be NUL-terminated.
unsafe fn number(mut text: *const c_char) -> i64 {
    let (mut value, mut sign) = (0i64, 1);
    // SAFETY: parsing stops at the NUL terminator at the latest.
    unsafe {
        if *text == b'-' as c_char {
            sign = -1;
            text = text.add(1);
        }
        while let digit @ b'0'..=b'9' = *text as u8 {
            value = value.wrapping_mul(10).wrapping_add(i64::from(digit - b'0'));
            text = text.add(1);
        }
    }
    sign * value
}

/// # Safety
/// The requirements of `clock_gettime(2)` apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(clock: c_int, time: *mut Time) -> c_int {
    // SAFETY: the arguments are forwarded unchanged, and `time` is dereferenced only after the kernel has accepted it.
    unsafe {
        let answer = syscall(CLOCK_GETTIME, c_long::from(clock), time) as c_int;
        if answer == 0 && WALL_CLOCK_IDS.contains(&clock) {
            let nanos = (*time).rest + offset_ms() % 1000 * 1_000_000;
            (*time).seconds += offset_ms() / 1000 + nanos.div_euclid(1_000_000_000);
            (*time).rest = nanos.rem_euclid(1_000_000_000);
        }
        answer
    }
}

/// # Safety
/// The requirements of `gettimeofday(2)` apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn gettimeofday(time: *mut Time, _zone: *mut c_void) -> c_int {
    let mut now = Time { seconds: 0, rest: 0 };
    // SAFETY: `now` is a local variable, and the caller guarantees that `time` is valid or null.
    unsafe {
        let answer = clock_gettime(0, &mut now);
        if answer == 0 && !time.is_null() {
            *time = Time { seconds: now.seconds, rest: now.rest / 1000 };
        }
        answer
    }
}

/// # Safety
/// The requirements of `time(2)` apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn time(seconds: *mut i64) -> i64 {
    let mut now = Time { seconds: 0, rest: 0 };
    // SAFETY: `now` is a local variable, and the caller guarantees that `seconds` is valid or null.
    unsafe {
        if clock_gettime(0, &mut now) != 0 {
            return -1;
        }
        if !seconds.is_null() {
            *seconds = now.seconds;
        }
    }
    now.seconds
}

#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    loop {}
}
