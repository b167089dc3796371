//! Removes the labs of tests that were terminated by Ctrl-C or a timeout.

use std::process::exit;
use std::sync::{PoisonError, RwLock, RwLockReadGuard};
use std::thread;

use anyhow::{Context, Result};
use cluster_tests::cluster::remove_abandoned_labs;
use tokio::signal::unix::{SignalKind, signal};

use crate::interrupt::EXIT_INTERRUPTED;

/// Each running test holds a read lock. The signal handler takes the write lock, and exits while holding it.
static RUNNING: RwLock<()> = RwLock::new(());

/// Delays the signal handler's clean-up until the returned guard is dropped. After a signal, this call blocks forever.
pub fn delay_cleanup() -> RwLockReadGuard<'static, ()> {
    RUNNING.read().unwrap_or_else(PoisonError::into_inner)
}

pub fn remove_labs() {
    let _running = delay_cleanup();
    remove_abandoned_labs();
}

/// Makes SIGINT and SIGTERM wait for the running tests, remove their labs and exit. The signals are not blocked
/// as in [`crate::interrupt`], because the tests would inherit that and ignore Ctrl-C.
pub fn install_signal_handler() -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let listen = |kind| runtime.block_on(async { signal(kind) }).context("listening for signals");
    let mut interrupt = listen(SignalKind::interrupt())?;
    let mut terminate = listen(SignalKind::terminate())?;
    thread::spawn(move || {
        let mut wait_for_signal = || {
            runtime.block_on(async {
                tokio::select! {
                    _ = interrupt.recv() => {}
                    _ = terminate.recv() => {}
                }
            });
        };
        wait_for_signal();
        thread::spawn(|| {
            let _stopped = RUNNING.write();
            remove_abandoned_labs();
            exit(EXIT_INTERRUPTED);
        });
        eprintln!(
            "\ninterrupted; cleaning up after the running tests. Interrupt again to skip that."
        );
        wait_for_signal();
        exit(EXIT_INTERRUPTED);
    });
    Ok(())
}
