//! Work that waits for disks and processes runs on threads of its own, so that requests do not wait
//! for it.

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
    outcome.map_err(|error| internal(error.into()))?.map_err(internal)
}
