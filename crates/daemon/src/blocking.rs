//! Work that blocks: files, compression, long computations.

use std::any::Any;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::JoinError;

/// Runs `work` where it delays no other task. On a runtime of one thread it runs at once: there it
/// delays the others wherever it runs, and what happens next depends on nothing but the program,
/// which simulations need.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    let runtime = Handle::current();
    match runtime.runtime_flavor() {
        RuntimeFlavor::CurrentThread => Ok(work()),
        _ => spawn_erased(&runtime, work).await,
    }
}

/// Tokio's task code is compiled once for each type of closure, so all closures and results are boxed.
async fn spawn_erased<T: Send + 'static>(
    runtime: &Handle,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    let work: Box<dyn FnOnce() -> Box<dyn Any + Send> + Send> = Box::new(|| Box::new(work()));
    let result = runtime.spawn_blocking(work).await?;
    Ok(*result.downcast().expect("the closure returns a T"))
}

/// Where long work is done that may wait while everything else has its turn. By default beside
/// everything else, as [`blocking`] does.
#[derive(Clone, Debug, Default)]
pub struct Background(Option<Handle>);

impl Background {
    /// On the threads of this runtime, which are expected to step back for all others.
    pub fn on(runtime: Handle) -> Self {
        Self(Some(runtime))
    }

    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, JoinError> {
        match &self.0 {
            Some(runtime) => spawn_erased(runtime, work).await,
            None => blocking(work).await,
        }
    }
}
