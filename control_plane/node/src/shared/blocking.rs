//! Work that waits for disks and processes runs on threads of its own, so that requests do not wait
//! for it.

use tokio::task::JoinError;
use wire::http::ApiError;

/// The API's answer when the request was valid but the server failed.
pub fn internal(error: anyhow::Error) -> ApiError {
    ApiError::internal(persistence::message_of(&error))
}

/// Runs `work`, to its end even if the caller is cancelled.
pub async fn run<T: Send + 'static>(
    work: impl FnOnce() -> anyhow::Result<T> + Send + 'static,
) -> Result<T, ApiError> {
    let outcome = wire::task::spawn_blocking(work).await;
    if outcome.as_ref().is_err_and(JoinError::is_cancelled) {
        // The runtime is shutting down, and cancels the caller next. That is no failure of `work`.
        return std::future::pending().await;
    }
    outcome.map_err(|error| internal(error.into()))?.map_err(internal)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn work_that_a_shutdown_cancels_has_not_failed() {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let handle = runtime.handle().clone();
        drop(runtime);

        let _inside = handle.enter();
        assert!(run(|| Ok(())).now_or_never().is_none());
    }
}
