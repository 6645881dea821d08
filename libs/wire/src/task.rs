//! tokio's `spawn` and `spawn_blocking`, for a fraction of their compile time, and their end.
//!
//! tokio generates its whole machinery for tasks, about a hundred functions, for each type of
//! future or closure. These functions box the work, so that tasks with the same output share that
//! code. For a `JoinSet` or a `TaskTracker`, `FutureExt::boxed` does the same.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::runtime::Runtime;
use tokio::task::{JoinError, JoinHandle};

/// Runs `work` as a task of the current runtime.
pub fn spawn<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(work.boxed())
}

/// Runs `work` on a thread that may block. It goes on even if nobody awaits the result.
///
/// A runtime that shuts down cancels the work that has not begun, and may still poll the task that
/// waits for it. That is no failure of the work, so the task is not told. It waits until it is
/// cancelled too, and a thread that blocks on it ends as [`shut_down`] says.
///
/// Never wait for it inside of `block_in_place`, which can keep the runtime's timers alive and so
/// would wait for ever. The safekeeper reads its archive in that way, so the crates `archive` and
/// `bucket` call tokio directly.
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> BlockingWork<T> {
    let work: Box<dyn FnOnce() -> T + Send> = Box::new(work);
    BlockingWork(outcome_of(tokio::task::spawn_blocking(work)).boxed())
}

async fn outcome_of<T>(thread: JoinHandle<T>) -> Result<T, JoinError> {
    let outcome = thread.await;
    if outcome.as_ref().is_err_and(JoinError::is_cancelled) {
        tokio::time::sleep(Duration::MAX).await;
    }
    outcome
}

/// The result of [`spawn_blocking`]. It is an error only if the work has panicked.
pub struct BlockingWork<T>(BoxFuture<'static, Result<T, JoinError>>);

impl<T> Future for BlockingWork<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.0.poll_unpin(context)
    }
}

/// Cancels all tasks, and waits for the threads that block. For the end of a process.
///
/// A thread that blocks on async work, such as a read from the object store, cannot be cancelled as
/// a task is. tokio ends it with a panic at its next timer. That is no fault, so it is not logged.
pub fn shut_down(runtime: Runtime) {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if !panic.payload_as_str().is_some_and(is_cancellation) {
            report(panic);
        }
    }));
    drop(runtime);
}

fn is_cancellation(panic: &str) -> bool {
    panic.ends_with("but it is being shutdown.")
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    #[test]
    fn a_task_is_not_told_that_a_shutdown_has_cancelled_its_work() {
        let runtime = Runtime::new().unwrap();
        let (to_test, from_task) = channel();
        let (to_task, from_test) = channel();
        runtime.spawn(async move {
            to_test.send("runs").unwrap();
            // This blocks, so the task is still being polled when the shutdown begins.
            from_test.recv().unwrap();
            let _ = spawn_blocking(|| ()).await;
            to_test.send("was told").unwrap();
        });

        assert_eq!(from_task.recv(), Ok("runs"));
        runtime.shutdown_background();
        to_task.send(()).unwrap();
        assert_eq!(from_task.recv().ok(), None);
    }

    #[test]
    fn a_thread_that_waits_for_cancelled_work_ends() {
        let handle = Runtime::new().unwrap().handle().clone();
        let waiting =
            std::thread::spawn(move || handle.block_on(async { spawn_blocking(|| ()).await }));
        assert!(has_been_cancelled(waiting));
    }

    fn has_been_cancelled<T>(thread: std::thread::JoinHandle<T>) -> bool {
        let Err(panic) = thread.join() else { return false };
        let text = panic.downcast_ref::<String>().map(String::as_str);
        text.or(panic.downcast_ref::<&str>().copied()).is_some_and(is_cancellation)
    }

    #[test]
    fn the_panic_that_ends_a_waiting_thread_is_recognised() {
        let runtime = Runtime::new().unwrap();
        let handle = runtime.handle().clone();
        let waiting = std::thread::spawn(move || {
            handle.block_on(async { tokio::time::sleep(Duration::from_secs(3600)).await });
        });
        drop(runtime);
        assert!(has_been_cancelled(waiting));
    }
}
