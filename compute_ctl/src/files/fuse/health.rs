//! Whether the mount can still be trusted, and answers to the kernel that must not fail.

use std::io;
use std::path::{Path, PathBuf};

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::kernel;

/// The state of one mount.
pub struct Health {
    mountpoint: PathBuf,
    /// Nothing is read any more. The kernel ends the connection as well, if this process has the
    /// right to tell it to.
    stopped: CancellationToken,
    /// Why the mount has failed, if it has.
    failure: watch::Sender<Option<String>>,
}

impl Health {
    /// A mount that works.
    pub fn new(mountpoint: PathBuf) -> Health {
        Health { mountpoint, stopped: CancellationToken::new(), failure: watch::Sender::new(None) }
    }

    /// Where the mount is.
    pub fn mountpoint(&self) -> &Path {
        &self.mountpoint
    }

    /// Whether the mount has been stopped.
    pub fn is_stopped(&self) -> bool {
        self.stopped.is_cancelled()
    }

    /// Returns when the mount has been stopped.
    pub async fn stopped(&self) {
        self.stopped.cancelled().await;
    }

    /// Stops the mount: every process that uses it gets an error from now on.
    pub fn stop(&self) {
        self.stopped.cancel();
        if !kernel::abort_connection(&self.mountpoint) {
            tracing::info!(
                "without root the FUSE connection stays until this process ends; everything but \
                 cached pages is an error now"
            );
        }
    }

    /// Stops the mount, because it would otherwise show something wrong.
    pub fn fail(&self, reason: String) {
        // First of all: a second thread that fails must not go on before reading has stopped.
        self.stopped.cancel();

        // The first reason is the cause; others may follow from it.
        let is_first = self.failure.send_if_modified(|failure| {
            let is_first = failure.is_none();
            failure.get_or_insert(reason);
            is_first
        });
        if is_first {
            tracing::error!(reason = self.failure.borrow().as_deref(), "page file system failed");
            self.stop();
        }
    }

    /// Returns when the mount has failed, with the reason.
    pub async fn failed(&self) -> String {
        let mut failure = self.failure.subscribe();
        loop {
            if let Some(reason) = failure.borrow_and_update().clone() {
                return reason;
            }
            // The sender is in `self`: it cannot be gone.
            let _ = failure.changed().await;
        }
    }
}

/// A reply to the kernel that must be a success. If it is dropped unanswered, after a failure or by
/// a panic, the mount fails (hazard H-P4).
pub struct RequiredReply<'a, R> {
    reply: Option<R>,
    health: &'a Health,
    /// What was asked, and what went wrong.
    context: String,
}

impl<'a, R> RequiredReply<'a, R> {
    /// `context` says what will have failed if there is no success.
    pub fn new(reply: R, health: &'a Health, context: String) -> Self {
        RequiredReply { reply: Some(reply), health, context }
    }

    /// The reply, now that there is nothing to report but success.
    pub fn into_reply(mut self) -> R {
        self.reply
            .take()
            .unwrap_or_else(|| unreachable!("the reply is here until this is consumed"))
    }

    /// The request cannot be carried out.
    pub fn fail(mut self, error: &io::Error) {
        self.context = format!("{}: {error}", self.context);
    }
}

impl<R> Drop for RequiredReply<'_, R> {
    fn drop(&mut self) {
        if let Some(reply) = self.reply.take() {
            // In this order: dropping the reply answers with an error, which the kernel swallows.
            // It may then forget what was written, and must not get the old version again.
            self.health.fail(std::mem::take(&mut self.context));
            drop(reply);
        }
    }
}
