//! Carries out one request, and sends its answer.

use bytes::Bytes;
use futures::future::LocalBoxFuture;
use tokio::sync::mpsc;
use wire::http::ApiError;

use crate::bisect::Bisect;
use crate::cluster::Cluster;
use crate::commits::Commits;
use crate::diff::{Diff, Show};
use crate::output::Output;
use crate::pure::event::Event;
use crate::undo::Undo;

/// What is asked for.
pub enum Job {
    /// A list of commits.
    Commits(Commits),
    /// The rows of one.
    Show(Show),
    /// The rows that differ between two moments.
    Diff(Diff),
    /// The SQL that reverts a commit, or its effect.
    Undo(Undo),
    /// The commit at which an answer has changed.
    Bisect(Bisect),
}

/// Sends lines of [`Event`], beginning with these `notes`, until the job has ended or their
/// receiver is dropped. Returns an error only if it has sent nothing.
///
/// It computes for long, and so needs a thread of its own. Boxed so that this crate compiles it:
/// see the release profile in `Cargo.toml`.
pub fn run<'a>(
    job: Job,
    notes: Vec<String>,
    cluster: &'a dyn Cluster,
    lines: mpsc::Sender<Bytes>,
) -> LocalBoxFuture<'a, Result<(), ApiError>> {
    Box::pin(async move {
        let output = &Output::new(lines);
        notes.into_iter().for_each(|note| output.note(note));
        let working = async {
            match job {
                Job::Commits(own) => own.run(cluster, output).await,
                Job::Show(own) => own.run(cluster, output).await,
                Job::Diff(own) => own.run(cluster, output).await,
                Job::Undo(own) => own.run(cluster, output).await,
                Job::Bisect(own) => own.run(cluster, output).await,
            }
        };
        let outcome = tokio::select! {
            outcome = working => outcome,
            left = output.keep_telling() => Err(left),
            reason = cluster.attend() => Err(reason),
        };
        cluster.delete_views().await;
        output.push(&match outcome {
            Ok(()) => Event::End {},
            Err(error) if !output.has_sent() => return Err(error),
            Err(ApiError { status, code, message, .. }) => {
                Event::Error { status: status.as_u16(), code: code.as_str().into(), message }
            }
        });
        output.flush().await
    })
}
