//! Runs blocking work, such as file I/O, compression and long computations, from async code.

use std::any::Any;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::JoinError;

/// Runs `work` on the blocking thread pool, so that it does not delay other tasks. On a current-thread runtime, `work`
/// runs inline instead. Simulations use such a runtime, and a second thread would make them non-deterministic.
pub async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    let runtime = Handle::current();
    match runtime.runtime_flavor() {
        RuntimeFlavor::CurrentThread => Ok(work()),
        _ => spawn_erased(&runtime, work).await,
    }
}

/// Boxes the closure and its result, because Tokio's task code is otherwise compiled once for each closure type.
async fn spawn_erased<T: Send + 'static>(
    runtime: &Handle,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    let work: Box<dyn FnOnce() -> Box<dyn Any + Send> + Send> = Box::new(|| Box::new(work()));
    let result = runtime.spawn_blocking(work).await?;
    Ok(*result.downcast().expect("the closure returns a T"))
}

/// Runs long, low-priority blocking work. By default it has no threads of its own and behaves like [`run_blocking`].
#[derive(Clone, Debug, Default)]
pub struct BackgroundExecutor(Option<Handle>);

impl BackgroundExecutor {
    /// Creates an executor that uses the threads of `runtime`, which are expected to have a low scheduling priority.
    pub fn new(runtime: Handle) -> Self {
        Self(Some(runtime))
    }

    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, JoinError> {
        match &self.0 {
            Some(runtime) => spawn_erased(runtime, work).await,
            None => run_blocking(work).await,
        }
    }
}
