//! Simulated clocks and randomness. Clocks advance only when the simulation advances them, and random numbers are
//! derived from the seed.
//!
//! This module overrides the three libc functions through which Rust programs get time and randomness. On threads
//! outside a simulation, they forward to the kernel. While a host runs, the time comes from that host's paused tokio
//! runtime, so that `std` and tokio always agree.
//!
//! This is the only module of the crate with unsafe code, because the overrides use the C ABI.
#![expect(unsafe_code, reason = "overrides functions of the C library")]

use std::cell::Cell;
use std::time::Instant;

use libc::{c_int, c_long, c_uint, c_void, clockid_t, size_t, ssize_t, timespec};

/// Value of the monotonic clock at the start of a simulation, in nanoseconds.
const MONOTONIC_START: u64 = 1_000_000_000_000;
/// Value of the wall clock at the start of a simulation: 2026-01-01.
const WALL_CLOCK_START: u64 = 1_767_225_600_000_000_000;

thread_local! {
    static ACTIVE: Cell<bool> = const { Cell::new(false) };
    static RANDOM: Cell<u64> = const { Cell::new(0) };
    /// Nanoseconds since the start of the simulation. Used while no host is running.
    static NOW: Cell<u64> = const { Cell::new(0) };
    /// Offset of the running host's wall clock, in nanoseconds.
    static SKEW: Cell<i64> = const { Cell::new(0) };
    /// Whether a host is running. Cleared while its tokio clock is read, to prevent recursion.
    static INSIDE: Cell<bool> = const { Cell::new(false) };
    /// File and line of the last panic on this thread.
    static PANICKED: Cell<Option<(&'static str, u32)>> = const { Cell::new(None) };
    static ORIGIN: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Switches this thread to simulated clocks, and to randomness that is derived from `seed`.
pub fn start_simulation(seed: u64) {
    RANDOM.set(seed);
    NOW.set(0);
    ACTIVE.set(true);
    ORIGIN.set(Some(Instant::now()));
}

/// Returns the location of a panic on this thread since the last call, if any. Tokio catches the panics of tasks, so
/// they would otherwise go unnoticed.
pub fn take_panic_location() -> Option<(&'static str, u32)> {
    PANICKED.take()
}

/// Installs a panic hook that records the panics of simulation threads instead of printing them.
pub fn install_panic_hook() {
    static ONCE: std::sync::Once = std::sync::Once::new();
    ONCE.call_once(|| {
        let previous_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            let is_simulated = ACTIVE.try_with(Cell::get).unwrap_or(false);
            match info.location().filter(|_| is_simulated) {
                // Leaking the path is harmless, because a panic ends the run.
                Some(location) => {
                    let file = Box::leak(location.file().to_owned().into_boxed_str());
                    let _ = PANICKED.try_with(|cell| cell.set(Some((file, location.line()))));
                    if std::env::var_os("RUST_BACKTRACE").is_some() {
                        previous_hook(info);
                    }
                }
                None => previous_hook(info),
            }
        }));
    });
}

/// Sets the time that applies while no host is running, in nanoseconds since the start of the simulation.
pub fn set_now(nanos: u64) {
    NOW.set(nanos);
}

/// Calls `run` with the clock of a host whose wall clock is `skew` nanoseconds ahead.
pub fn with_host_clock<T>(skew: i64, run: impl FnOnce() -> T) -> T {
    struct ResetOnDrop;
    impl Drop for ResetOnDrop {
        fn drop(&mut self) {
            INSIDE.set(false);
            SKEW.set(0);
        }
    }
    SKEW.set(skew);
    INSIDE.set(true);
    let _reset = ResetOnDrop;
    run()
}

/// Returns the nanoseconds since the start of the simulation.
pub fn elapsed() -> u64 {
    if !INSIDE.replace(false) {
        return NOW.get();
    }
    let now = tokio::time::Instant::now().into_std();
    INSIDE.set(true);
    let since_start = ORIGIN.get().map_or(0, |origin| now.duration_since(origin).as_nanos());
    u64::try_from(since_start).unwrap_or(u64::MAX)
}

fn random() -> u64 {
    // SplitMix64.
    let state = RANDOM.get().wrapping_add(0x9e37_79b9_7f4a_7c15);
    RANDOM.set(state);
    let mixed = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

/// # Safety
/// `buffer` is valid for writes of `length` bytes.
unsafe fn fill_random(buffer: *mut c_void, length: size_t) {
    // SAFETY: the caller guarantees that `buffer` is valid for writes of `length` bytes.
    let bytes = unsafe { std::slice::from_raw_parts_mut(buffer.cast::<u8>(), length) };
    for chunk in bytes.chunks_mut(8) {
        chunk.copy_from_slice(&random().to_le_bytes()[..chunk.len()]);
    }
}

/// Makes a raw system call, bypassing libc.
///
/// # Safety
/// The arguments must be valid for the system call `number`.
#[cfg(target_arch = "x86_64")]
unsafe fn kernel(number: c_long, args: [c_long; 6]) -> c_long {
    let result: c_long;
    // SAFETY: the registers follow the kernel's calling convention, and the caller guarantees valid arguments.
    unsafe {
        std::arch::asm!(
            "syscall",
            inlateout("rax") number => result,
            in("rdi") args[0], in("rsi") args[1], in("rdx") args[2],
            in("r10") args[3], in("r8") args[4], in("r9") args[5],
            lateout("rcx") _, lateout("r11") _,
            options(nostack)
        );
    }
    result
}

/// Makes a raw system call, bypassing libc.
///
/// # Safety
/// The arguments must be valid for the system call `number`.
#[cfg(target_arch = "aarch64")]
unsafe fn kernel(number: c_long, args: [c_long; 6]) -> c_long {
    let result: c_long;
    // SAFETY: the registers follow the kernel's calling convention, and the caller guarantees valid arguments.
    unsafe {
        std::arch::asm!(
            "svc 0",
            in("x8") number,
            inlateout("x0") args[0] => result,
            in("x1") args[1], in("x2") args[2], in("x3") args[3],
            in("x4") args[4], in("x5") args[5],
            options(nostack)
        );
    }
    result
}

/// Converts the result of a raw system call to libc's convention: an error sets `errno` and returns -1.
fn libc_result(result: c_long) -> c_long {
    if (-4095..0).contains(&result) {
        // SAFETY: the address of this thread's errno is always valid.
        unsafe { *libc::__errno_location() = c_int::try_from(-result).unwrap_or(libc::EIO) };
        return -1;
    }
    result
}

/// # Safety
/// The requirements of `getrandom(2)` apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn getrandom(buffer: *mut c_void, length: size_t, flags: c_uint) -> ssize_t {
    if ACTIVE.get() {
        // SAFETY: the caller guarantees that the buffer is valid.
        unsafe { fill_random(buffer, length) };
        return length.cast_signed();
    }
    let args = [buffer as c_long, length as c_long, c_long::from(flags), 0, 0, 0];
    // SAFETY: the caller's arguments are forwarded unchanged.
    libc_result(unsafe { kernel(libc::SYS_getrandom, args) }) as ssize_t
}

/// # Safety
/// The requirements of `clock_gettime(2)` apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    if !ACTIVE.get() {
        let args = [c_long::from(clock), time as c_long, 0, 0, 0, 0];
        // SAFETY: the caller's arguments are forwarded unchanged.
        return libc_result(unsafe { kernel(libc::SYS_clock_gettime, args) }) as c_int;
    }
    let since_start = elapsed();
    let nanos = match clock {
        libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE => {
            (WALL_CLOCK_START + since_start).saturating_add_signed(SKEW.get())
        }
        _ => MONOTONIC_START + since_start,
    };
    // SAFETY: the caller guarantees that the pointer is valid.
    unsafe {
        (*time).tv_sec = (nanos / 1_000_000_000) as libc::time_t;
        (*time).tv_nsec = (nanos % 1_000_000_000) as c_long;
    }
    0
}

/// # Safety
/// The requirements of `syscall(2)` apply. The C function is variadic, but variadic integer arguments are passed in the
/// same way as fixed ones.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn syscall(
    number: c_long,
    a: c_long,
    b: c_long,
    c: c_long,
    d: c_long,
    e: c_long,
    f: c_long,
) -> c_long {
    if number == libc::SYS_getrandom && ACTIVE.get() {
        // SAFETY: the caller guarantees that the buffer is valid.
        unsafe { fill_random(a as *mut c_void, b as size_t) };
        return b;
    }
    // SAFETY: the caller's arguments are forwarded unchanged.
    libc_result(unsafe { kernel(number, [a, b, c, d, e, f]) })
}
