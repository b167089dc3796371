//! Graceful shutdown on SIGTERM: finishes the requests in flight, and then exits with code 0.
//!
//! The standard library has no signal handling and this binary has no dependencies, so the C functions are declared
//! here. The handler only writes one byte to a socket pair, which is async-signal-safe. A thread reads that byte and
//! performs the shutdown.
#![allow(unsafe_code)] // signal(2) and write(2) have no safe form in the standard library.

use std::io::{self, Read};
use std::os::fd::IntoRawFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::logging::log_line;
use crate::routes::AppState;

const SIGTERM: i32 = 15;
const SIG_ERR: usize = usize::MAX;
/// Requests that take longer than this are aborted. The orchestrator's grace period is 10 s.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(8);

static WAKE_FD: AtomicI32 = AtomicI32::new(-1);

unsafe extern "C" {
    fn signal(signum: i32, handler: usize) -> usize;
    fn write(fd: i32, bytes: *const std::ffi::c_void, count: usize) -> isize;
}

extern "C" fn wake(_signum: i32) {
    let byte = 1u8;
    // SAFETY: write(2) is async-signal-safe, the fd is never closed, `byte` outlives the call.
    unsafe { write(WAKE_FD.load(Ordering::Relaxed), (&raw const byte).cast(), 1) };
}

/// Installs the SIGTERM handler. With `IGNORE_TERM=1`, the signal is logged and otherwise ignored.
pub fn install_sigterm_handler(app: Arc<AppState>) -> io::Result<()> {
    let (mut reader, writer) = UnixStream::pair()?;
    writer.set_nonblocking(true)?;
    WAKE_FD.store(writer.into_raw_fd(), Ordering::Relaxed);
    let handler: extern "C" fn(i32) = wake;
    // SAFETY: `wake` has the C signature that signal(2) requires, and does only async-signal-safe work.
    if unsafe { signal(SIGTERM, handler as usize) } == SIG_ERR {
        return Err(io::Error::last_os_error());
    }
    thread::Builder::new().name("terminate".to_owned()).spawn(move || {
        let mut byte = [0u8; 1];
        while reader.read_exact(&mut byte).is_ok() {
            if app.settings.ignore_term {
                log_line(format_args!("web: SIGTERM ignored as IGNORE_TERM asks"));
                continue;
            }
            drain(&app);
        }
    })?;
    Ok(())
}

fn drain(app: &AppState) {
    log_line(format_args!("web: SIGTERM, finishing {} requests", app.in_flight()));
    app.begin_stop();
    let deadline = Instant::now() + DRAIN_TIMEOUT;
    while app.in_flight() > 0 && Instant::now() < deadline {
        thread::sleep(Duration::from_millis(2));
    }
    std::process::exit(0);
}
