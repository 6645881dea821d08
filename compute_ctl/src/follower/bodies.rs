//! Packs the parts of a base backup into the bodies of HTTP requests.
//!
//! One body travels while the pageserver stores the one before it. The pageserver acts only on a
//! body that has ended, so their order is kept by holding back that end.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context as _;
use bytes::Bytes;
use futures::channel::oneshot::{self, Canceled};
use futures::future::Shared;
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use import::files::CONTROL_FILE;
use tokio::sync::mpsc;
use types::Lsn;
use wire::import::{BODY_BYTES, BackupEnd, FilePart, HEADER_BYTES_MAX, PART_BYTES, StoredBackup};

/// What an importer has to store, in the order in which it comes.
pub enum Item {
    /// A part of a file.
    Part(FilePart),
    /// The last item. From this position on the pages are consistent.
    End(Lsn),
}

/// The content of one request.
pub struct Body {
    pieces: Vec<Bytes>,
    /// Tells that the body before it is stored.
    turn: Option<Shared<oneshot::Receiver<()>>>,
}

impl Body {
    /// It ends at its turn, and breaks off if that never comes.
    pub fn stream(&self) -> BoxStream<'static, Result<Bytes, Canceled>> {
        let end = stream::iter(self.turn.clone()).then(|turn| turn).map_ok(|()| Bytes::new());
        stream::iter(self.pieces.clone()).map(Ok).chain(end).boxed()
    }
}

struct Packer {
    items: mpsc::Receiver<Item>,
    stored_files: BTreeSet<String>,
    partial_files: BTreeMap<String, u64>,
    control_file: Option<String>,
    end_lsn: Option<Lsn>,
}

impl Packer {
    /// The pieces of the next body; `None` after the last.
    async fn next(&mut self) -> Option<Vec<Bytes>> {
        if self.end_lsn.is_some() {
            return None;
        }
        let mut pieces = Vec::new();
        let mut bytes = 0;
        while bytes + HEADER_BYTES_MAX + PART_BYTES <= BODY_BYTES && self.end_lsn.is_none() {
            match self.items.recv().await? {
                Item::End(lsn) => self.end_lsn = Some(lsn),
                Item::Part(part) if part.path == CONTROL_FILE => {
                    self.control_file = Some(hex::encode(&part.bytes))
                }
                Item::Part(part) if self.stored_files.contains(&part.path) => {}
                Item::Part(part) => {
                    let stored = self.partial_files.get(&part.path).copied().unwrap_or(0);
                    let Some(part) = part.rest_from(stored) else { continue };
                    let [header, content] = part.encode();
                    bytes += header.len() + content.len();
                    pieces.extend([header, content]);
                }
            }
        }
        Some(pieces)
    }
}

/// Sends those of the `items` that are not `stored` yet. `post` gets each body with the number of
/// those before it.
pub async fn send(
    stored: StoredBackup,
    items: mpsc::Receiver<Item>,
    post: impl AsyncFn(u64, Body) -> anyhow::Result<()>,
) -> anyhow::Result<BackupEnd> {
    let StoredBackup { mut bodies, files, partial_files, .. } = stored;
    let stored_files = BTreeSet::from_iter(files);
    let mut packer =
        Packer { items, stored_files, partial_files, control_file: None, end_lsn: None };
    let packed = stream::unfold(&mut packer, async |packer| Some((packer.next().await?, packer)));

    let mut last_stored = None;
    let posts = packed.map(|pieces| {
        let (tell_stored, is_stored) = oneshot::channel();
        let posting = post(bodies, Body { pieces, turn: last_stored.replace(is_stored.shared()) });
        bodies += 1;
        posting.map(|outcome| outcome.map(|()| _ = tell_stored.send(())))
    });
    posts.buffered(2).try_collect::<()>().await?;

    let consistent_lsn = packer.end_lsn.context("the files have ended early")?;
    let control_file = packer.control_file.context("the backup has no control file")?;
    Ok(BackupEnd { bodies, control_file, consistent_lsn })
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::time::Duration;

    use super::*;

    /// Sends three bodies after seven. Returns the outcome, and what the pageserver has seen.
    async fn run(refused: u64) -> (Result<u64, String>, String) {
        let (sender, items) = mpsc::channel(9);
        for (path, len) in
            [("a", BODY_BYTES), ("old", BODY_BYTES), ("b", BODY_BYTES), (CONTROL_FILE, 1)]
        {
            let bytes = vec![0; len].into();
            let part = FilePart { path: path.into(), offset: 0, is_last: true, bytes };
            sender.try_send(Item::Part(part)).unwrap();
        }
        sender.try_send(Item::End(Lsn(1))).unwrap();

        let events = RefCell::new(Vec::new());
        let post = async |number, body: Body| {
            let note = |what| events.borrow_mut().push(format!("{what} {number}"));
            note("begin");
            body.stream().try_collect::<Vec<_>>().await?;
            note("end");
            tokio::time::sleep(Duration::from_secs(1)).await;
            anyhow::ensure!(number != refused, "refused");
            note("store");
            Ok(())
        };
        let stored =
            StoredBackup { bodies: 7, files: vec!["old".into()], ..StoredBackup::default() };
        let end = send(stored, items, post).await;
        (end.map(|end| end.bodies).map_err(|error| error.to_string()), events.take().join(", "))
    }

    #[tokio::test(start_paused = true)]
    async fn a_body_begins_early_and_ends_only_when_the_one_before_it_is_stored() {
        let first = "begin 7, end 7, begin 8";
        let all = format!("{first}, store 7, end 8, begin 9, store 8, end 9, store 9");
        assert_eq!(run(0).await, (Ok(10), all));
        assert_eq!(run(7).await, (Err("refused".into()), first.into()));
    }
}
