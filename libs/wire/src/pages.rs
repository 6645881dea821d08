//! The page stream: what computes ask of the pageserver inside CopyBoth, after
//! `pagestream TIMELINE_ID`.
//!
//! Requests carry an id and may be answered in any order, so a client keeps many outstanding and a
//! server batches them.
//!
//! # Which version of a page
//! Every request carries the interval `[not_modified_since, read_lsn]`: the client asserts that
//! what it asks for did not change after `not_modified_since`, and must not see anything newer than
//! `read_lsn`. The server may answer as of any LSN inside. A primary's `read_lsn` is its own commit
//! LSN, so it never sees a successor's pages, and it never waits for ingest (hazards H-P11, H-D6).
//! `term` is the proposer's; the server refuses a term that has been superseded. Zero means that
//! the reader is not a compute.
//!
//! # Leases
//! The server keeps history from the `read_lsn` of a connection's last request on. Until the first
//! request, it keeps all history. An idle client advances that lease with a `GetPages` for no
//! blocks, which every version of the server answers. In such a request `not_modified_since` is the
//! oldest WAL needed by replication slots whose files the server does not have, or zero.
//!
//! # Priorities
//! The start-up parameter [`PRIORITY_PARAMETER`] names the [`types::Priority`] of all requests of a
//! connection. Only a client that sends it gets responses of kind 7.
//!
//! # Layout
//! All integers are big-endian. A *file* is `spc u32, db u32, rel u32, fork u8`.
//!
//! ```text
//! request   id u64 | term u64 | not_modified_since u64 | read_lsn u64 | kind u8 | ...
//!   kind 1  GetPages      file | count u32 | count x block u32
//!   kind 2  GetSnapshot
//!   kind 3  KeepSlots     the files of replication slots
//!   kind 4  GetVersions   as kind 1
//!   kind 5  KeepWorkingSet  the working set
//!   kind 6  GetWorkingSet
//!   kind 7  Scratch       see `scratch`
//! response  id u64 | kind u8 | ...
//!   kind 1  Pages         lsn u64 | count x 8192 bytes, in the order asked
//!   kind 2  Snapshot      lsn u64 | prev_record_lsn u64 | control_file (u32 len, bytes)
//!                         | count u32 | count x (path: u16 len, bytes; content: u32 len, bytes)
//!                         | count u32 | count x (file, blocks u32) | slots (u32 len, bytes)
//!   kind 3  Error         reason u8 | message
//!   kind 4  Kept
//!   kind 5  Versions      lsn u64 | count u32 | count x version u64 | count x 8192 bytes
//!   kind 6  WorkingSet    the working set
//!   kind 7  Waited        microseconds u64
//!   kind 8  Scratch       see `scratch`
//! ```
//! A server of an earlier version ends the connection at a request of kind 4 to 7. So clients send
//! those on a connection of their own.

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use types::{BLOCK_SIZE, BlockNumber, FileTag, Fork, Lsn, Term};

use crate::scratch::ScratchRequest;

/// See "Priorities" above.
pub const PRIORITY_PARAMETER: &str = "priority";
/// Most blocks in one request: 2 MiB of pages, two of the largest reads that FUSE sends.
pub const BLOCKS_PER_REQUEST_MAX: usize = 256;

/// What a client wants to know.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// Chosen by the client, returned with the answer.
    pub id: u64,
    /// The term in which the asking compute writes; zero for a reader that is not a compute.
    pub term: Term,
    /// Lower end of the interval, inclusive.
    pub not_modified_since: Lsn,
    /// Upper end of the interval, inclusive; [`Lsn::MAX`] for whatever the server has.
    pub read_lsn: Lsn,
    /// The question.
    pub body: RequestBody,
}

impl RequestBody {
    /// How many pages it asks for.
    pub fn pages(&self) -> usize {
        match self {
            RequestBody::GetPages { blocks, .. } | RequestBody::GetVersions { blocks, .. } => {
                blocks.len()
            }
            RequestBody::Scratch(ScratchRequest::Get { range, .. }) => range.len() / BLOCK_SIZE,
            _ => 0,
        }
    }
}

/// The question in a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestBody {
    /// Pages of one file, at most [`BLOCKS_PER_REQUEST_MAX`]. A block that exists and was never
    /// written is all zeros; one past the file's end is an error.
    GetPages {
        /// The file.
        file: FileTag,
        /// Numbers of the blocks, in any order.
        blocks: Vec<BlockNumber>,
    },
    /// Everything that a compute needs to start, except the pages themselves.
    GetSnapshot,
    /// Keeps the files of the branch's replication slots for the next compute, in place of those
    /// kept before. Only a compute may ask this. They are a tar archive
    /// ([`slots_with_checksum`]), and the server keeps the WAL that the slots in it need.
    KeepSlots(Bytes),
    /// As [`RequestBody::GetPages`], and says when each page was last changed. A block that does
    /// not exist is no error.
    GetVersions {
        /// The file.
        file: FileTag,
        /// Numbers of the blocks, in any order.
        blocks: Vec<BlockNumber>,
    },
    /// Keeps the list of the blocks that the compute has used last, in place of the one before.
    /// Only a compute may ask this. The server does not read the list.
    KeepWorkingSet(Bytes),
    /// The list that was kept last for the timeline, or else for its nearest ancestor that has one.
    GetWorkingSet,
    /// Only the timeline's primary may ask this.
    Scratch(ScratchRequest),
}

/// Pages, each with the LSN of its last change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Versions {
    /// The LSN at which they were read.
    pub lsn: Lsn,
    /// One for each page. It is `None` if the block does not exist, was never written, or cannot be
    /// rebuilt. The page is then all zeros.
    pub changed_at: Vec<Option<Lsn>>,
    /// The pages, laid end to end.
    pub pages: Bytes,
}

/// An answer to the request with the same id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Response {
    /// The request's id.
    pub id: u64,
    /// The answer.
    pub body: ResponseBody,
}

/// The answer in a [`Response`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ResponseBody {
    /// The pages asked for.
    Pages {
        /// The LSN at which the pages were read.
        lsn: Lsn,
        /// A multiple of [`BLOCK_SIZE`] bytes, in the order asked.
        pages: Bytes,
    },
    /// The answer to [`RequestBody::GetSnapshot`].
    Snapshot(Box<Snapshot>),
    /// The answer to a request to keep something: it is durable.
    Kept,
    /// The answer to [`RequestBody::GetVersions`].
    Versions(Versions),
    /// The answer to [`RequestBody::GetWorkingSet`]; empty if there is none.
    WorkingSet(Bytes),
    /// The answer to [`RequestBody::Scratch`].
    Scratch(Bytes),
    /// The request has waited this long for the object store. Its answer follows.
    Waited(Duration),
    /// The request failed.
    Error {
        /// Says what the client should do.
        reason: Reason,
        /// What went wrong, for people.
        message: String,
    },
}

/// Why a request failed, in terms of what its sender should do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Reason {
    /// Another compute has taken over: stop.
    Fenced = 1,
    /// `read_lsn` lies before the retained history: ask again with a fresh one, once.
    Expired = 2,
    /// No such file or block at that LSN.
    NotFound = 3,
    /// The page cannot be rebuilt with certainty: damaged storage, or WAL of an unsupported kind.
    Unreadable = 4,
    /// A transient failure: try again.
    Busy = 5,
    /// The request itself is wrong.
    Invalid = 6,
}

/// A data directory as of one LSN, without the content of its files of pages.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Snapshot {
    /// The LSN at which the snapshot was taken: a record boundary.
    pub lsn: Lsn,
    /// Start of the last record before `lsn`, for the next record's `xl_prev`.
    pub prev_record_lsn: Lsn,
    /// `global/pg_control`, 8192 bytes: counters and settings as of `lsn`. Its checkpoint pointers
    /// are the compute's to fill in.
    pub control_file: Bytes,
    /// Small files by path below PGDATA: `PG_VERSION`, relation maps, prepared transactions.
    pub small_files: Vec<(String, Bytes)>,
    /// Every relation fork and SLRU segment, with its size in blocks.
    pub files: Vec<(FileTag, BlockNumber)>,
    /// What the branch's computes kept last with [`RequestBody::KeepSlots`], whatever `lsn` is;
    /// empty if nothing.
    pub slots: Bytes,
}

/// Bytes that are not a valid message of this stream.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed page stream message: {0}")]
pub struct MalformedPageMessage(&'static str);

/// A tar archive for [`RequestBody::KeepSlots`], followed by its CRC-32C. Readers of tar stop
/// before that.
pub fn slots_with_checksum(mut archive: Vec<u8>) -> Bytes {
    archive.extend(crc32c::crc32c(&archive).to_le_bytes());
    archive.into()
}

/// The archive that [`slots_with_checksum`] was given. Earlier versions stored it without a
/// checksum, which shows in its length: tar has blocks of 512 bytes.
pub fn checked_slots(kept: &[u8]) -> Result<&[u8], &'static str> {
    match kept.split_last_chunk() {
        _ if kept.len().is_multiple_of(512) => Ok(kept),
        Some((archive, sum)) if crc32c::crc32c(archive) == u32::from_le_bytes(*sum) => Ok(archive),
        _ => Err("it does not match its checksum"),
    }
}

const SHORT: MalformedPageMessage = MalformedPageMessage("it ends early");

fn need(input: &Bytes, len: usize) -> Result<(), MalformedPageMessage> {
    if input.len() >= len { Ok(()) } else { Err(SHORT) }
}

fn put_file(out: &mut BytesMut, file: &FileTag) {
    out.put_u32(file.spc);
    out.put_u32(file.db);
    out.put_u32(file.rel);
    out.put_u8(file.fork as u8);
}

fn get_file(input: &mut Bytes) -> Result<FileTag, MalformedPageMessage> {
    need(input, 13)?;
    let spc = input.get_u32();
    let db = input.get_u32();
    let rel = input.get_u32();
    let fork = Fork::from_number(input.get_u8()).ok_or(MalformedPageMessage("an unknown fork"))?;
    Ok(FileTag { spc, db, rel, fork })
}

fn get_u32(input: &mut Bytes) -> Result<u32, MalformedPageMessage> {
    need(input, 4)?;
    Ok(input.get_u32())
}

fn get_bytes(input: &mut Bytes, len: usize) -> Result<Bytes, MalformedPageMessage> {
    need(input, len)?;
    Ok(input.split_to(len))
}

fn end<T>(input: &Bytes, value: T) -> Result<T, MalformedPageMessage> {
    if input.is_empty() { Ok(value) } else { Err(MalformedPageMessage("bytes after its end")) }
}

impl Request {
    /// Appends the message to `out`.
    pub fn encode(&self, out: &mut BytesMut) {
        out.put_u64(self.id);
        out.put_u64(self.term.0);
        out.put_u64(self.not_modified_since.0);
        out.put_u64(self.read_lsn.0);

        match &self.body {
            RequestBody::GetPages { file, blocks } | RequestBody::GetVersions { file, blocks } => {
                assert!(
                    blocks.len() <= BLOCKS_PER_REQUEST_MAX,
                    "{} blocks in one request",
                    blocks.len()
                );
                out.put_u8(if matches!(self.body, RequestBody::GetPages { .. }) { 1 } else { 4 });
                put_file(out, file);
                out.put_u32(blocks.len() as u32);
                blocks.iter().for_each(|block| out.put_u32(*block));
            }
            RequestBody::GetSnapshot => out.put_u8(2),
            RequestBody::KeepSlots(files) => {
                out.put_u8(3);
                out.put_slice(files);
            }
            RequestBody::KeepWorkingSet(list) => {
                out.put_u8(5);
                out.put_slice(list);
            }
            RequestBody::GetWorkingSet => out.put_u8(6),
            RequestBody::Scratch(request) => {
                out.put_u8(7);
                request.encode(out);
            }
        }
    }

    /// Reads a whole message.
    pub fn decode(mut input: Bytes) -> Result<Request, MalformedPageMessage> {
        need(&input, 33)?;
        let id = input.get_u64();
        let term = Term(input.get_u64());
        let not_modified_since = Lsn(input.get_u64());
        let read_lsn = Lsn(input.get_u64());

        let body = match input.get_u8() {
            kind @ (1 | 4) => {
                let file = get_file(&mut input)?;
                let count = get_u32(&mut input)? as usize;
                if count > BLOCKS_PER_REQUEST_MAX {
                    return Err(MalformedPageMessage("too many blocks in one request"));
                }
                need(&input, count * 4)?;
                let blocks = (0..count).map(|_| input.get_u32()).collect();
                if kind == 1 {
                    RequestBody::GetPages { file, blocks }
                } else {
                    RequestBody::GetVersions { file, blocks }
                }
            }
            2 => RequestBody::GetSnapshot,
            3 => RequestBody::KeepSlots(input.split_to(input.len())),
            5 => RequestBody::KeepWorkingSet(input.split_to(input.len())),
            6 => RequestBody::GetWorkingSet,
            7 => ScratchRequest::decode(input.split_to(input.len()))
                .map(RequestBody::Scratch)
                .ok_or(MalformedPageMessage("a wrong request for scratch objects"))?,
            _ => return Err(MalformedPageMessage("an unknown kind of request")),
        };

        end(&input, Request { id, term, not_modified_since, read_lsn, body })
    }
}

impl Response {
    /// Appends the message to `out`.
    pub fn encode(&self, out: &mut BytesMut) {
        out.put_u64(self.id);
        match &self.body {
            ResponseBody::Pages { lsn, pages } => {
                out.put_u8(1);
                out.put_u64(lsn.0);
                out.put_slice(pages);
            }
            ResponseBody::Snapshot(snapshot) => {
                out.put_u8(2);
                snapshot.encode(out);
            }
            ResponseBody::Error { reason, message } => {
                out.put_u8(3);
                out.put_u8(*reason as u8);
                out.put_slice(message.as_bytes());
            }
            ResponseBody::Waited(time) => {
                out.put_u8(7);
                out.put_u64(time.as_micros() as u64);
            }
            ResponseBody::Kept => out.put_u8(4),
            ResponseBody::Versions(Versions { lsn, changed_at, pages }) => {
                out.put_u8(5);
                out.put_u64(lsn.0);
                out.put_u32(changed_at.len() as u32);
                changed_at.iter().for_each(|lsn| out.put_u64(lsn.unwrap_or(Lsn::INVALID).0));
                out.put_slice(pages);
            }
            ResponseBody::WorkingSet(list) => {
                out.put_u8(6);
                out.put_slice(list);
            }
            ResponseBody::Scratch(bytes) => {
                out.put_u8(8);
                out.put_slice(bytes);
            }
        }
    }

    /// Reads a whole message.
    pub fn decode(mut input: Bytes) -> Result<Response, MalformedPageMessage> {
        need(&input, 9)?;
        let id = input.get_u64();

        let body = match input.get_u8() {
            1 => {
                need(&input, 8)?;
                let lsn = Lsn(input.get_u64());
                if !input.len().is_multiple_of(BLOCK_SIZE) {
                    return Err(MalformedPageMessage("a page that is not whole"));
                }
                ResponseBody::Pages { lsn, pages: input }
            }
            2 => ResponseBody::Snapshot(Box::new(Snapshot::decode(input)?)),
            3 => {
                need(&input, 1)?;
                let reason = match input.get_u8() {
                    1 => Reason::Fenced,
                    2 => Reason::Expired,
                    3 => Reason::NotFound,
                    4 => Reason::Unreadable,
                    5 => Reason::Busy,
                    6 => Reason::Invalid,
                    _ => return Err(MalformedPageMessage("an unknown reason")),
                };
                ResponseBody::Error {
                    reason,
                    message: String::from_utf8_lossy(&input).into_owned(),
                }
            }
            4 => end(&input, ResponseBody::Kept)?,
            5 => ResponseBody::Versions(Versions::decode(input)?),
            6 => ResponseBody::WorkingSet(input),
            8 => ResponseBody::Scratch(input),
            7 => {
                need(&input, 8)?;
                let time = Duration::from_micros(input.get_u64());
                end(&input, ResponseBody::Waited(time))?
            }
            _ => return Err(MalformedPageMessage("an unknown kind of response")),
        };

        Ok(Response { id, body })
    }
}

impl Versions {
    fn decode(mut input: Bytes) -> Result<Versions, MalformedPageMessage> {
        need(&input, 12)?;
        let lsn = Lsn(input.get_u64());
        let count = input.get_u32() as usize;
        if count.checked_mul(8 + BLOCK_SIZE) != Some(input.len()) {
            return Err(MalformedPageMessage("versions and pages do not match"));
        }

        let changed_at =
            (0..count).map(|_| Some(Lsn(input.get_u64())).filter(|lsn| lsn.is_valid()));
        Ok(Versions { lsn, changed_at: changed_at.collect(), pages: input })
    }
}

impl Snapshot {
    fn encode(&self, out: &mut BytesMut) {
        out.put_u64(self.lsn.0);
        out.put_u64(self.prev_record_lsn.0);
        out.put_u32(self.control_file.len() as u32);
        out.put_slice(&self.control_file);

        out.put_u32(self.small_files.len() as u32);
        for (path, content) in &self.small_files {
            out.put_u16(path.len() as u16);
            out.put_slice(path.as_bytes());
            out.put_u32(content.len() as u32);
            out.put_slice(content);
        }

        out.put_u32(self.files.len() as u32);
        for (file, blocks) in &self.files {
            put_file(out, file);
            out.put_u32(*blocks);
        }

        out.put_u32(self.slots.len() as u32);
        out.put_slice(&self.slots);
    }

    fn decode(mut input: Bytes) -> Result<Snapshot, MalformedPageMessage> {
        need(&input, 16)?;
        let lsn = Lsn(input.get_u64());
        let prev_record_lsn = Lsn(input.get_u64());
        let len = get_u32(&mut input)? as usize;
        let control_file = get_bytes(&mut input, len)?;

        let mut small_files = Vec::new();
        for _ in 0..get_u32(&mut input)? {
            need(&input, 2)?;
            let len = usize::from(input.get_u16());
            let path = String::from_utf8(get_bytes(&mut input, len)?.to_vec())
                .map_err(|_| MalformedPageMessage("a path that is not UTF-8"))?;
            let len = get_u32(&mut input)? as usize;
            small_files.push((path, get_bytes(&mut input, len)?));
        }

        let mut files = Vec::new();
        for _ in 0..get_u32(&mut input)? {
            let file = get_file(&mut input)?;
            files.push((file, get_u32(&mut input)?));
        }

        let len = get_u32(&mut input)? as usize;
        let slots = get_bytes(&mut input, len)?;
        end(&input, Snapshot { lsn, prev_record_lsn, control_file, small_files, files, slots })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const FILE: FileTag = FileTag::new(1663, 5, 16384, Fork::Vm);

    #[test]
    fn messages_round_trip() {
        for body in [
            RequestBody::GetSnapshot,
            RequestBody::GetWorkingSet,
            RequestBody::Scratch(ScratchRequest::Put { id: 1 << 70, bytes: "z".into() }),
            RequestBody::Scratch(ScratchRequest::Get { id: 2, range: 3..4 }),
            RequestBody::Scratch(ScratchRequest::Sweep { before: 9, needed: [4, 5].into() }),
            RequestBody::KeepWorkingSet(Bytes::from_static(b"y")),
            RequestBody::GetVersions { file: FILE, blocks: vec![3, 1] },
            RequestBody::KeepSlots(Bytes::from_static(b"x")),
            RequestBody::GetPages { file: FILE, blocks: vec![3, 1, u32::MAX] },
        ] {
            let request = Request {
                id: 7,
                term: Term(3),
                not_modified_since: Lsn(8),
                read_lsn: Lsn::MAX,
                body,
            };
            let mut out = BytesMut::new();
            request.encode(&mut out);
            assert_eq!(Request::decode(out.freeze()), Ok(request));
        }

        let snapshot = Snapshot {
            lsn: Lsn(64),
            prev_record_lsn: Lsn(8),
            control_file: vec![1; 8192].into(),
            small_files: vec![("PG_VERSION".into(), Bytes::from_static(b"17\n"))],
            files: vec![(FILE, 12), (FILE.with_fork(Fork::Main), 0)],
            slots: Bytes::from_static(b"slots"),
        };

        for body in [
            ResponseBody::Pages { lsn: Lsn(64), pages: vec![5; 2 * BLOCK_SIZE].into() },
            ResponseBody::Snapshot(Box::new(snapshot)),
            ResponseBody::Error { reason: Reason::Expired, message: "too old".into() },
            ResponseBody::Kept,
            ResponseBody::WorkingSet(Bytes::from_static(b"y")),
            ResponseBody::Versions(Versions {
                lsn: Lsn(64),
                changed_at: vec![Some(Lsn(8)), None],
                pages: vec![5; 2 * BLOCK_SIZE].into(),
            }),
        ] {
            let response = Response { id: 9, body };
            let mut out = BytesMut::new();
            response.encode(&mut out);
            assert_eq!(Response::decode(out.freeze()), Ok(response));
        }
    }

    proptest! {
        #[test]
        fn any_bytes_are_a_message_or_an_error(bytes: Vec<u8>, kind in 1u8..7, at in 0usize..40) {
            let mut bytes = bytes;
            if let Some(byte) = bytes.get_mut(at) {
                *byte = kind;
            }
            let _ = Request::decode(bytes.clone().into());
            let _ = Response::decode(bytes.into());
        }
    }
}
