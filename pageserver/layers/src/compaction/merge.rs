//! Reads several runs as one stream of entries, ordered by key and LSN.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use futures::TryFutureExt as _;
use types::Priority;

use crate::backoff::retry;
use crate::files::OpenRun;
use crate::format::{Block, Blocks};
use crate::key_lsn::{Entry, KeyLsn, Span};
use crate::layer::Layer;
use crate::parts::fetcher::Need;
use crate::parts::reader::Reader;
use crate::{StorageError, Value};

/// Bytes of entries that are given out at a time.
const PIECE_BYTES: usize = 1 << 20;
/// What a merge reads is about to be replaced, so it is not cached.
const NEED: Need = Need { priority: Priority::Background, worth: None };

/// A position in a run.
struct Cursor {
    /// What is left of the run.
    slices: VecDeque<(Arc<Layer>, Span)>,
    /// What has been read of the first slice.
    blocks: Option<Blocks>,
    /// The block in which it stands, with the numbers of its further entries.
    block: Option<(Block, Range<usize>)>,
    /// The value of the entry at which it stands.
    value: Option<Value>,
    /// Holds the blocks that have been asked for ahead.
    reader: Reader,
}

impl Cursor {
    /// Goes to the next entry and returns its key and LSN; `None` at the end.
    async fn advance(&mut self) -> Result<Option<KeyLsn>, StorageError> {
        loop {
            if let Some((block, entries)) = &mut self.block
                && let Some(entry) = entries.next()
            {
                self.value = Some(block.value(entry));
                return Ok(Some(block.key_lsn(entry)));
            }

            let Some((layer, span)) = self.slices.front_mut() else { return Ok(None) };
            let Some(blocks) = &mut self.blocks else {
                // Boxed, since this function is called for each entry and reads for few of them.
                let reader = &self.reader;
                let read = || {
                    layer.read_blocks(span, reader).inspect_err(|_| reader.keep_fetches(|_| false))
                };
                self.blocks = Some(Box::pin(retry(read)).await?);
                continue;
            };
            if let Some(block) = blocks.next() {
                let entries = block.entries_in(span);
                self.block = Some((block, entries));
            } else {
                span.start = blocks.end();
                self.blocks = None;
                self.slices.pop_front_if(|(_, span)| span.start >= span.end);
            }
        }
    }
}

/// The entries of several runs.
pub struct MergedRuns {
    cursors: Vec<Cursor>,
    /// Where each cursor stands that has not reached its end.
    key_lsns: BinaryHeap<Reverse<(KeyLsn, usize)>>,
}

impl MergedRuns {
    /// At the first entry of all.
    pub async fn new(runs: Vec<OpenRun>) -> Result<MergedRuns, StorageError> {
        let cursors = runs
            .into_iter()
            .map(|run| Cursor {
                slices: run.into(),
                blocks: None,
                block: None,
                value: None,
                reader: Reader::with(NEED),
            })
            .collect();

        let mut merged = MergedRuns { cursors, key_lsns: BinaryHeap::new() };
        for number in 0..merged.cursors.len() {
            merged.advance(number).await?;
        }
        Ok(merged)
    }

    async fn advance(&mut self, number: usize) -> Result<(), StorageError> {
        if let Some(key_lsn) = self.cursors[number].advance().await? {
            self.key_lsns.push(Reverse((key_lsn, number)));
        }
        Ok(())
    }

    /// The next entries; none at the end. A version that lies in several runs comes once, whole if
    /// it is whole in one.
    pub async fn piece(&mut self) -> Result<Vec<Entry>, StorageError> {
        let mut piece: Vec<Entry> = Vec::new();
        let mut bytes = 0;
        let mut last = None;
        while let Some(&Reverse((key_lsn, number))) = self.key_lsns.peek()
            && (bytes < PIECE_BYTES || last == Some(key_lsn))
        {
            self.key_lsns.pop();
            let (Some(key), Some(value)) = (key_lsn.key(), self.cursors[number].value.take())
            else {
                return Err(StorageError::Corrupt(format!("entry {key_lsn} has no valid key")));
            };

            bytes += value.bytes().len() + KeyLsn::LEN;
            let found = if last == Some(key_lsn) { piece.last_mut() } else { None };
            match found {
                Some((_, _, same)) if value.is_whole() => *same = value,
                Some(_) => {}
                None => piece.push((key, key_lsn.lsn(), value)),
            }
            last = Some(key_lsn);
            self.advance(number).await?;
        }
        Ok(piece)
    }
}
