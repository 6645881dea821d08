//! Takes a base backup of a source (`BASE_BACKUP`, in the form that it has had since 15).

use std::collections::VecDeque;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bytes::{Buf as _, Bytes};
use tokio::time::timeout;
use types::{Lsn, Major, PgTimelineId};
use wire::client::{Answer, Client, Row};
use wire::frame::take_string;
use wire::import::FilePart;

use crate::connection::{self, columns};
use crate::files::{self, TarStream};

/// The range of `MAX_RATE`, in kB a second.
const RATES: (u64, u64) = (32, 1 << 20);

/// The most that one system call reads. It still fits into a processor's cache.
const READ_BYTES: usize = 512 << 10;

/// A backup that has begun, and then sends nothing for this long, is given up.
const SILENCE_MAX: Duration = Duration::from_secs(300);

/// A base backup that has begun.
pub struct BaseBackup {
    client: Client,
    major: Major,
    /// Where its WAL begins: the start of a record.
    pub start_lsn: Lsn,
    /// The timeline of that record.
    pub timeline: PgTimelineId,
    /// How large the source expects it to be.
    pub total_bytes: u64,
    /// How much of it has come.
    pub done_bytes: u64,
    archive: Option<TarStream>,
    parts: VecDeque<FilePart>,
}

/// What a base backup brings next.
pub enum Next {
    /// A part of a file.
    Part(FilePart),
    /// Nothing more. Its pages are consistent once the WAL up to here is applied.
    End(Lsn),
}

fn position(row: Row) -> anyhow::Result<(Lsn, PgTimelineId)> {
    let [lsn, timeline] = columns(row)?;
    Ok((lsn.parse()?, PgTimelineId(timeline.parse()?)))
}

impl BaseBackup {
    /// Returns once the source has written its checkpoint. It sends at most `rate` bytes a second.
    pub async fn begin(
        mut client: Client,
        major: Major,
        rate: Option<u64>,
    ) -> anyhow::Result<BaseBackup> {
        let rate = rate.map(|rate| format!(", MAX_RATE {}", (rate >> 10).clamp(RATES.0, RATES.1)));
        // The pageserver verifies checksums, and the source's archive is not needed.
        let options =
            "LABEL 'varve', CHECKPOINT 'fast', PROGRESS, WAIT false, VERIFY_CHECKSUMS false";
        client.send(&format!("BASE_BACKUP ({options}{})", rate.unwrap_or_default())).await?;

        let Answer::Row(start) = client.answer().await? else { bail!("the backup has no start") };
        let (start_lsn, timeline) = position(start)?;
        let mut total_bytes = 0;
        let mut parts = VecDeque::new();
        while let Answer::Row(tablespace) = client.answer().await? {
            let [oid, _, kilobytes] = columns(tablespace)?;
            total_bytes += kilobytes.parse::<u64>().unwrap_or_default() << 10;
            parts.extend((!oid.is_empty()).then(|| files::tablespace(&oid)));
        }
        client.reserve(READ_BYTES);
        let done_bytes = 0;
        let archive = None;
        Ok(BaseBackup {
            client,
            major,
            start_lsn,
            timeline,
            total_bytes,
            done_bytes,
            archive,
            parts,
        })
    }

    /// Must not be called again after the end.
    pub async fn next(&mut self) -> anyhow::Result<Next> {
        loop {
            if let Some(part) = self.parts.pop_front() {
                return Ok(Next::Part(part));
            }
            let answer = timeout(SILENCE_MAX, self.client.answer()).await;
            let answer = answer.context("the base backup has stalled on the source")?;
            match answer.context("the base backup has broken off")? {
                Answer::CopyData(message) => self.take(message)?,
                Answer::Row(end) => {
                    let (lsn, timeline) = position(end)?;
                    ensure!(
                        timeline == self.timeline,
                        "the source has failed over during the backup"
                    );
                    self.end_archive()?;
                    return Ok(Next::End(lsn));
                }
                Answer::CopyOut | Answer::Ready => bail!("the backup has no end"),
            }
        }
    }

    /// Frees its place on the source, after the end.
    pub async fn close(self) {
        connection::close(self.client).await;
    }

    fn take(&mut self, mut message: Bytes) -> anyhow::Result<()> {
        match message.try_get_u8()? {
            b'n' => {
                self.end_archive()?;
                self.archive = Some(TarStream::new(&take_string(&mut message)?, self.major));
            }
            b'd' => {
                let archive = self.archive.as_mut();
                let mut parts = Vec::new();
                archive
                    .context("the backup has data before an archive")?
                    .feed(&message, &mut parts)?;
                self.parts.extend(parts);
                self.done_bytes += message.len() as u64;
            }
            _ => {}
        }
        Ok(())
    }

    fn end_archive(&mut self) -> anyhow::Result<()> {
        let is_whole = self.archive.take().is_none_or(|archive| archive.is_whole());
        ensure!(is_whole, "an archive of the backup ends in the middle of a file");
        Ok(())
    }
}
