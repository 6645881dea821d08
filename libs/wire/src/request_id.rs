//! One id for all that a command or a request causes, in the logs of every process.
//!
//! A task that works for a request has its id, and a span with it. Each call of another management
//! API passes the id on.

use std::sync::{Arc, OnceLock};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use tracing::Instrument as _;

/// The header of requests and of their answers.
pub const HEADER: &str = "x-request-id";
const LEN_MAX: usize = 128;

tokio::task_local! {
    static OF_TASK: RequestId;
}
static OF_PROCESS: OnceLock<RequestId> = OnceLock::new();

/// Text that can stand in a header and in a log as it is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestId(Arc<str>);

impl RequestId {
    /// A new id, in the form of a UUID.
    pub fn random() -> RequestId {
        let digits = format!("{:032x}", rand::random::<u128>());
        RequestId([0..8, 8..12, 12..16, 16..20, 20..32].map(|part| &digits[part]).join("-").into())
    }

    /// The id that a client has chosen, if it is fit for a log.
    pub fn parse(text: &str) -> Option<RequestId> {
        let is_plain =
            text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
        (is_plain && (1..=LEN_MAX).contains(&text.len())).then(|| RequestId(text.into()))
    }

    /// The id for which the caller works.
    pub fn current() -> Option<RequestId> {
        OF_TASK.try_with(Clone::clone).ok().or_else(|| OF_PROCESS.get().cloned())
    }

    /// For a command: all calls of this process get this id.
    pub fn set_for_process(self) {
        let _ = OF_PROCESS.set(self);
    }

    /// The id as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Runs `work` for this request.
    pub fn scope<'a, T: 'a>(self, work: BoxFuture<'a, T>) -> BoxFuture<'a, T> {
        // At the highest level, so that no setting hides the id of an error.
        let span = tracing::error_span!(parent: None, "request", id = %self.0);
        OF_TASK.scope(self, work.instrument(span)).boxed()
    }
}

/// Lets `work` keep the caller's request id in a task of its own.
pub fn inherit<'a, T: 'a>(work: impl Future<Output = T> + Send + 'a) -> BoxFuture<'a, T> {
    match RequestId::current() {
        Some(id) => id.scope(work.boxed()),
        None => work.boxed(),
    }
}
