//! tokio's `spawn` and `spawn_blocking`, for a fraction of their compile time.
//!
//! tokio generates its whole machinery for tasks, about a hundred functions, for each type of
//! future or closure. These functions box the work, so that tasks with the same output share that
//! code. For a `JoinSet` or a `TaskTracker`, `FutureExt::boxed` does the same.

use futures::FutureExt as _;
use tokio::task::JoinHandle;

/// Runs `work` as a task of the current runtime.
pub fn spawn<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(work.boxed())
}

/// Runs `work` on a thread that may block.
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    let work: Box<dyn FnOnce() -> T + Send> = Box::new(work);
    tokio::task::spawn_blocking(work)
}
