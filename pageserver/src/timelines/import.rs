//! Makes a timeline from a cleanly stopped data directory, which arrives as a tar archive.
//!
//! The archive is spooled first. The LSN of the import is recorded in `pg_control` and in the last
//! WAL segment, and these files may come anywhere in the archive.
//!
//! Crash story: no safekeeper has WAL from before the timeline's beginning, so an import that a
//! crash interrupts cannot be completed. The timeline is created with a manifest that says
//! "unfinished" and filled in steps. Once the object store has everything, another manifest leaves
//! that word out, and only then the caller hears that the timeline exists. The next start deletes
//! timelines that are still unfinished.

use std::io::{self, Read};

use bytes::{Buf, Bytes};
use futures::Stream;
use futures::executor::block_on_stream;
use layers::{Origin, Value};
use tokio::sync::mpsc;
use types::{Term, TimelineId};
use wire::http::{ApiError, ErrorCode};
use wire::pages::Reason;
use wire::pageserver::Imported;

use crate::error::{ReadError, change_failed};
use crate::rules::retention::Retention;
use crate::shared::context::Context;
use crate::timeline::resume_point::{RESUME_POINT, ResumePoint};
use crate::timeline::{Attributes, Timeline};
use crate::timelines::data_directory::{self, Part};
use crate::timelines::spool::Spool;

/// Makes the timeline `id` from the archive `tar`.
pub async fn import<E>(
    context: &Context,
    id: TimelineId,
    tar: impl Stream<Item = Result<Bytes, E>> + Send + Unpin + 'static,
) -> Result<Imported, ApiError>
where
    E: std::error::Error + Send + Sync + 'static,
{
    let dir = context.scratch_dir.join(format!("import-{id}"));
    // The scratch directory may have been deleted since the start. If it cannot be created, the
    // next step says why.
    let _ = tokio::fs::create_dir_all(&context.scratch_dir).await;
    // An existing directory also keeps out a second import of this timeline, for example a repeated
    // request: the files of both would mix.
    if let Err(error) = tokio::fs::create_dir(&dir).await {
        return Err(match error.kind() {
            io::ErrorKind::AlreadyExists => ApiError::conflict(
                ErrorCode::TimelineExists,
                format!("timeline {id} is being imported already"),
            ),
            _ => ApiError::internal(format!("{}: {error}", dir.display())),
        });
    }

    let path = dir.join("files");
    let reading = wire::task::spawn_blocking(move || {
        let body = BodyReader { pieces: block_on_stream(tar), piece: Bytes::new() };
        let files = Spool::fill(&path, body)?;
        data_directory::inspect(&files).map(|found| (files, found))
    });
    let outcome = match reading.await {
        Ok(Ok((files, (imported, attributes)))) => {
            create(context, id, files, imported, attributes).await.map(|()| imported)
        }
        Ok(Err(error)) => Err(error.into()),
        Err(error) => Err(ApiError::internal(error.to_string())),
    };

    // If this fails, the next start deletes the files. Only a second attempt needs them gone.
    let removal = wire::task::spawn(tokio::fs::remove_dir_all(dir));
    if outcome.is_err() {
        let _ = removal.await;
    }
    outcome
}

/// Creates the timeline from `files`.
async fn create(
    context: &Context,
    id: TimelineId,
    files: Spool,
    imported: Imported,
    attributes: Attributes,
) -> Result<(), ApiError> {
    let unfinished = Attributes { unfinished: true, ..attributes };
    let origin = Origin::Root { lsn: imported.lsn };
    let store = context
        .storage
        .create(id, origin, unfinished.to_json(&Retention::default()))
        .await
        .map_err(change_failed)?;

    if !Attributes::of(&store)?.unfinished {
        return Err(ApiError::conflict(
            ErrorCode::TimelineExists,
            format!("timeline {id} exists already: import into a new one"),
        ));
    }

    let outcome = match fill(&store, files, imported, attributes).await {
        Ok(()) => store
            .set_attributes(attributes.to_json(&Retention::default()))
            .await
            .map_err(change_failed),
        error => error,
    };
    if outcome.is_err() {
        // If this fails, too, the next start deletes the timeline.
        let _ = context.storage.delete(id).await;
    }
    outcome
}

/// Stores the content of `files`, and returns once the object store has it.
async fn fill(
    store: &layers::Timeline,
    files: Spool,
    imported: Imported,
    attributes: Attributes,
) -> Result<(), ApiError> {
    let lsn = imported.lsn;
    // Two parts ahead: reading files and storing them overlap.
    let (sender, mut parts) = mpsc::channel::<Part>(2);
    let reading = wire::task::spawn_blocking(move || {
        data_directory::read_content(&files, attributes, &sender)
    });

    while let Some(part) = parts.recv().await {
        store
            .put(lsn, part.into_iter().map(|(key, value)| (key, lsn, value)).collect())
            .await
            .map_err(change_failed)?;
    }
    reading.await.map_err(|error| ApiError::internal(error.to_string()))??;

    // Last, so that it shows that everything was stored.
    let resume_point = ResumePoint { prev_record_lsn: imported.prev_record_lsn, term: Term(0) };
    store
        .put(lsn, vec![(RESUME_POINT, lsn, Value::Whole(resume_point.encode()))])
        .await
        .map_err(change_failed)?;
    store.flush().await.map_err(change_failed)
}

/// Whether an imported timeline has all that the import stored. Always true for branches, which
/// have nothing of their own to begin with.
pub async fn is_complete(timeline: &Timeline) -> Result<bool, ReadError> {
    if !matches!(timeline.store.origin(), Origin::Root { .. }) {
        return Ok(true);
    }
    match timeline.newest_value(RESUME_POINT, timeline.ingest_lsn()).await {
        // A damaged layer must not keep the timeline from being opened for its repair.
        Err(error) if error.reason == Reason::Unreadable => Ok(true),
        found => Ok(found?.is_some()),
    }
}

/// The body of an HTTP request, which arrives in pieces, as a file to read from.
struct BodyReader<I> {
    pieces: I,
    /// What is left of the piece that came last.
    piece: Bytes,
}

impl<I: Iterator<Item = Result<Bytes, E>>, E: std::error::Error + Send + Sync + 'static> Read
    for BodyReader<I>
{
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.piece.is_empty() {
            match self.pieces.next() {
                None => return Ok(0),
                Some(piece) => self.piece = piece.map_err(io::Error::other)?,
            }
        }

        let len = buffer.len().min(self.piece.len());
        self.piece.copy_to_slice(&mut buffer[..len]);
        Ok(len)
    }
}
