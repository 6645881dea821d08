//! Writes entries into new layer files on the local disk.
//!
//! Nothing is synced: a local file counts for nothing after a restart, and the object store syncs
//! its own. Files of a write that fails half-way go away with their owners.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::Arc;

use types::TimelineId;

use crate::StorageError;
use crate::context::Context;
use crate::format::Encoder;
use crate::key_lsn::{Entry, KeyLsn};
use crate::layer::Layer;
use crate::layer_meta::LayerName;
use crate::local_file::LocalFile;
use crate::retention::EVERYTHING;
use crate::share::Share;
use crate::timeline::Timeline;
use crate::timeline::whole::{ChainShortener, SHORT_TIMEOUT};
use crate::tree::SharedRun;

/// Bytes of entries that are taken from memory, shortened and encoded at a time.
const PIECE_BYTES: usize = 4 << 20;
/// New pages of a table get a file of their own if they take one in this many bytes of a merge.
const APPENDED_ONE_IN: u64 = 256;

/// A file that is being written.
struct Output {
    name: LayerName,
    encoder: Encoder,
    local: LocalFile,
}

/// Writes a run's files, one after the other.
pub struct RunWriter {
    context: Arc<Context>,
    share: Arc<Share>,
    timeline: TimelineId,
    /// The writer epoch for the names of layers.
    epoch: u32,
    /// Size at which a new file begins.
    file_bytes: u64,
    /// The upcoming keys and LSNs at which a new file begins.
    borders: VecDeque<KeyLsn>,
    /// Whether its time counts as that of merges.
    is_merge: bool,
    output: Option<Box<Output>>,
    /// The finished layers.
    layers: Vec<Arc<Layer>>,
}

impl RunWriter {
    /// For a new run of `timeline`.
    pub fn new(timeline: &Timeline) -> RunWriter {
        RunWriter {
            context: timeline.context.clone(),
            share: timeline.share().clone(),
            timeline: timeline.id(),
            epoch: timeline.epoch,
            file_bytes: timeline.context.config.file_bytes,
            borders: VecDeque::new(),
            is_merge: false,
            output: None,
            layers: Vec::new(),
        }
    }

    /// For the output of a merge: a new file also begins after `file_bytes`.
    pub fn for_merge(self, file_bytes: u64) -> RunWriter {
        RunWriter { file_bytes: self.file_bytes.min(file_bytes), is_merge: true, ..self }
    }

    /// A new file also begins at each of `borders`, which come in order.
    pub fn with_borders(self, borders: Vec<KeyLsn>) -> RunWriter {
        RunWriter { borders: borders.into(), ..self }
    }

    /// For a layer that takes the place of one other: it may have any size.
    pub fn for_one_file(self) -> RunWriter {
        RunWriter { file_bytes: u64::MAX, ..self }
    }

    fn begin_file(&self) -> io::Result<Output> {
        let name = LayerName { epoch: self.epoch, number: rand::random() };
        std::fs::create_dir_all(self.context.dir(self.timeline))?;
        let path = self.context.layer_path(self.timeline, name);
        Ok(Output { name, encoder: Encoder::new(), local: LocalFile::create(path)? })
    }

    fn add(&mut self, entries: &[Entry]) -> io::Result<()> {
        for (key, lsn, value) in entries {
            while self.borders.front().is_some_and(|border| *border <= KeyLsn::new(key, *lsn)) {
                self.borders.pop_front();
                self.end_file()?;
            }

            let mut output = match self.output.take() {
                Some(output) => output,
                None => Box::new(self.begin_file()?),
            };
            output.encoder.push(key, *lsn, value);
            let is_full = output.encoder.size() >= self.file_bytes;
            self.output = Some(output);
            if is_full {
                self.end_file()?;
            }
        }

        match &mut self.output {
            Some(output) => output.local.file.write_all(&output.encoder.take()),
            None => Ok(()),
        }
    }

    fn end_file(&mut self) -> io::Result<()> {
        let Some(Output { name, encoder, mut local }) = self.output.take().map(|output| *output)
        else {
            return Ok(());
        };
        let Some((last_bytes, meta)) = encoder.finish(name) else { return Ok(()) };
        local.file.write_all(&last_bytes)?;

        self.layers.push(Arc::new(Layer::new(
            self.context.clone(),
            self.timeline,
            Arc::new(meta),
            Some(local),
        )));
        Ok(())
    }

    /// Writes the next entries, on a thread that may block. After the last ones all layers are
    /// finished.
    pub async fn write(
        mut self,
        entries: Vec<Entry>,
        are_last: bool,
    ) -> Result<RunWriter, StorageError> {
        let share = self.share.clone();
        let is_merge = self.is_merge;

        let work = move || {
            self.add(&entries)?;
            if are_last {
                self.end_file()?;
            }
            io::Result::Ok(self)
        };
        let task = tokio::task::spawn_blocking(move || {
            if is_merge { share.merge_clock.count(work) } else { work() }
        });

        let outcome = task.await.map_err(io::Error::other).and_then(|outcome| outcome);
        outcome.map_err(|error| {
            StorageError::Unavailable(
                format!("cannot write a layer to the local disk: {error}").into(),
            )
        })
    }

    /// The layers that were finished since the last call.
    pub fn take_finished(&mut self) -> Vec<Arc<Layer>> {
        std::mem::take(&mut self.layers)
    }
}

impl Timeline {
    /// Turns the oldest full memory layer into files.
    pub(crate) async fn write_oldest(&self) -> Result<(), StorageError> {
        let Some(frozen) = self.state().frozen.front().cloned() else { return Ok(()) };

        // The cutoff does not reach what is not uploaded.
        let mut chains = ChainShortener::new(self, &EVERYTHING, Some(SHORT_TIMEOUT));
        let appended = frozen.layer.appended(self.context.config.merge_bytes / APPENDED_ONE_IN);
        let borders = appended.into_iter().flat_map(|span| [span.start, span.end]).collect();
        let mut writer = RunWriter::new(self).with_borders(borders);
        for mut piece in frozen.layer.pieces(PIECE_BYTES) {
            chains.shorten(&mut piece).await;
            writer = writer.write(piece, false).await?;
        }
        let layers = writer.write(Vec::new(), true).await?.take_finished();

        self.change(|state| {
            if !layers.is_empty() {
                state.edit_tree(layers, |tree, run| {
                    tree.shared.push(SharedRun { start: frozen.start, end: frozen.end, run })
                });
            }
            state.lsns.disk_consistent_lsn = frozen.end;
            state.frozen.pop_front();
        });
        Ok(())
    }
}
