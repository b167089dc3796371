//! Logs each panic exactly once. The panic of a supervised task is logged by the `Scope` that supervises it, with the
//! location that the panic hook saved. The hook logs all other panics. Every panic is also appended to the node's panic
//! record, a file in its data directory.

mod record;

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::panic::{self, AssertUnwindSafe, PanicHookInfo};

pub use record::{
    FILE_NAME, PATH_VARIABLE, PanicEntry, child_environment, first_recent_panic, read,
    read_own_record, record_in_data_dir, record_in_inherited_file, record_in_preopened_file,
};

thread_local! {
    static SUPERVISED: Cell<bool> = const { Cell::new(false) };
    static PANIC_LOCATION: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Installs a hook that logs panics. The default hook prints plain text to stderr, which would corrupt a JSON log.
pub(crate) fn log_panics() {
    panic::set_hook(Box::new(|info| {
        let place = info.location().map(ToString::to_string);
        if SUPERVISED.get() {
            PANIC_LOCATION.set(place);
            return;
        }
        tracing::error!(
            error = panic_message(info),
            place,
            thread = std::thread::current().name(),
            "panicked"
        );
    }));
}

fn panic_message(info: &PanicHookInfo<'_>) -> String {
    payload_message(info.payload()).to_owned()
}

/// Runs `poll` as part of a supervised task. A panic is returned as an error with its message and location.
pub(crate) fn catch_supervised<T>(poll: impl FnOnce() -> T) -> Result<T, String> {
    let was_supervised = SUPERVISED.replace(true);
    // `AssertUnwindSafe` holds because a future that panicked is dropped and never polled again. Its half-finished
    // changes are visible only in state that it shares with other tasks.
    let result = panic::catch_unwind(AssertUnwindSafe(poll));
    SUPERVISED.set(was_supervised);
    result.map_err(|payload| match PANIC_LOCATION.take() {
        Some(location) => format!("panicked at {location}: {}", payload_message(&*payload)),
        None => format!("panicked: {}", payload_message(&*payload)),
    })
}

fn payload_message(payload: &(dyn Any + Send)) -> &str {
    payload
        .downcast_ref::<&str>()
        .copied()
        .or_else(|| payload.downcast_ref::<String>().map(String::as_str))
        .unwrap_or("(no message)")
}
