//! What a proposer (compute) and an acceptor (safekeeper) say to each other inside CopyBoth, after
//! `START_PROPOSER`.
//!
//! The `consensus` crate says what the messages mean. Here is how they look as bytes, and what only
//! the drivers need: who speaks, the WAL itself, and read replicas.
//!
//! # Layout
//! One CopyData per message, a tag first. All integers are big-endian. A *history* is
//! `count u32, count x (term u64, start_lsn u64)`; a *state* is
//! `term u64, flush_lsn u64, commit_lsn u64, history`, and a byte for its standing if that is not
//! "in step"; a *member* is `node_id u32, incarnation 16 bytes`.
//!
//! ```text
//! to the safekeeper
//!   V  generation u32 | term u64
//!   E  generation u32 | term u64 | history
//!   A  generation u32 | term u64 | from u64 | to u64 | commit_lsn u64
//!        | the first bytes of from..to
//!   +  the next bytes of the WAL that an A began; only records over 8 MiB need it
//!   R  term u64 | from u64 | len u32          asks for WAL, for a member that lags
//! to the proposer
//!   H  member | wal_segment_size u32          first of all
//!   G  generation u32 | count u8 | count x member | count u8 | count x member to come | state
//!   v  generation u32 | term u64 | state
//!   f  generation u32 | term u64 | flush_lsn u64
//!   x  reason u8 | two u64 whose meaning depends on it
//!   W  from u64 | WAL                         the answer to R; may be shorter than asked
//!   r  count x (apply_lsn u64 | len u8 | name)
//!        the read replicas that stream from this safekeeper; sent whenever they change
//!   h  count x (standby u64 | xmin u64 | catalog_xmin u64 | validity in milliseconds u32)
//!        their feedback; zero means none
//! ```

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use consensus::{
    Configuration, History, Member, Refusal, Reply, Request, Standing, State, TermStart,
};
use types::{Generation, Incarnation, Lsn, NodeId, Term};

use crate::replication::HotStandbyFeedback;

/// Most WAL in one message; more is sent in parts.
pub const WAL_PART_LEN_MAX: usize = 8 << 20;
/// Most WAL in one append: one record of Postgres's largest size (1020 MiB) with the headers of the
/// pages that it covers.
pub const APPEND_LEN_MAX: u64 = 1030 << 20;

/// Start-up parameter with which a proposer says that it understands a member's standing.
pub const STANDING_PARAMETER: &str = "standing";
/// Start-up parameter with which a proposer says that it understands [`FromSafekeeper::Feedback`].
/// Older ones take it for an error.
pub const FEEDBACK_PARAMETER: &str = "feedback";

/// From a proposer to a safekeeper.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ToSafekeeper {
    /// A message of the protocol.
    Request {
        /// The message.
        request: Request,
        /// For an append its WAL, or the first part of it.
        wal: Bytes,
    },
    /// More WAL of the last append.
    Part(Bytes),
    /// Asks a donor for WAL that another member lacks.
    Read {
        /// The proposer's own term: a donor that has promised a higher one refuses.
        term: Term,
        /// Where the WAL is to begin.
        from: Lsn,
        /// Most bytes that the donor is to send.
        len: u32,
    },
}

/// A hot standby that streams from a safekeeper.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replica {
    /// Tells it from other replicas, whichever safekeeper it is connected to: at most 255 bytes.
    pub name: String,
    /// Its clients see the changes of all WAL before this position.
    pub apply_lsn: Lsn,
}

/// The `hot_standby_feedback` of one standby.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Feedback {
    /// A random number for the standby's connection.
    pub standby: u64,
    /// Which rows it needs.
    pub horizon: HotStandbyFeedback,
    /// How long the feedback stays valid unless it is renewed.
    pub valid_for: Duration,
}

/// From a safekeeper to a proposer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FromSafekeeper {
    /// Identifies the safekeeper. Always the first message.
    Hello {
        /// The node and its disk.
        member: Member,
        /// Bytes in a WAL segment of this timeline.
        wal_segment_size: u32,
    },
    /// A message of the protocol.
    Reply(Reply),
    /// WAL that was asked for.
    Wal {
        /// Where it begins.
        from: Lsn,
        /// The WAL; never empty.
        wal: Bytes,
    },
    /// All read replicas that stream from this safekeeper now.
    Replicas(Vec<Replica>),
    /// Feedback of standbys that stream from this safekeeper. It replaces what was said of these
    /// standbys, and of no others.
    Feedback(Vec<Feedback>),
}

/// Bytes that are not a valid message between a proposer and a safekeeper.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed proposer message: {0}")]
pub struct MalformedProposerMessage(String);

type Decoded<T> = Result<T, MalformedProposerMessage>;

fn malformed(what: impl Into<String>) -> MalformedProposerMessage {
    MalformedProposerMessage(what.into())
}

fn get_u64(input: &mut Bytes) -> Decoded<u64> {
    input.try_get_u64().map_err(|_| malformed("it ends early"))
}

fn get_u32(input: &mut Bytes) -> Decoded<u32> {
    input.try_get_u32().map_err(|_| malformed("it ends early"))
}

fn get_u8(input: &mut Bytes) -> Decoded<u8> {
    input.try_get_u8().map_err(|_| malformed("it ends early"))
}

/// The generation and the term that most messages begin with.
fn get_stamp(input: &mut Bytes) -> Decoded<(Generation, Term)> {
    Ok((Generation(get_u32(input)?), Term(get_u64(input)?)))
}

fn put_stamp(out: &mut BytesMut, generation: Generation, term: Term) {
    out.put_u32(generation.0);
    out.put_u64(term.0);
}

fn get_member(input: &mut Bytes) -> Decoded<Member> {
    let node_id = NodeId(get_u32(input)?);
    let mut incarnation = [0; 16];
    input.try_copy_to_slice(&mut incarnation).map_err(|_| malformed("it ends early"))?;
    Ok(Member { node_id, incarnation: Incarnation(incarnation) })
}

fn put_member(out: &mut BytesMut, member: Member) {
    out.put_u32(member.node_id.0);
    out.put_slice(&member.incarnation.0);
}

fn get_members(input: &mut Bytes) -> Decoded<Vec<Member>> {
    let count = get_u8(input)?;
    (0..count).map(|_| get_member(input)).collect()
}

fn put_members(out: &mut BytesMut, members: &[Member]) {
    out.put_u8(members.len() as u8);
    members.iter().for_each(|member| put_member(out, *member));
}

fn get_history(input: &mut Bytes) -> Decoded<History> {
    let count = get_u32(input)? as usize;
    if input.len() < count.saturating_mul(16) {
        return Err(malformed("it ends early"));
    }

    let term_starts = (0..count)
        .map(|_| TermStart { term: Term(input.get_u64()), start_lsn: Lsn(input.get_u64()) })
        .collect();
    History::from_term_starts(term_starts).map_err(|error| malformed(error.to_string()))
}

fn put_history(out: &mut BytesMut, history: &History) {
    out.put_u32(history.term_starts().len() as u32);
    for term_start in history.term_starts() {
        out.put_u64(term_start.term.0);
        out.put_u64(term_start.start_lsn.0);
    }
}

fn get_state(input: &mut Bytes) -> Decoded<State> {
    let term = Term(get_u64(input)?);
    let flush_lsn = Lsn(get_u64(input)?);
    let commit_lsn = Lsn(get_u64(input)?);
    let history = get_history(input)?;

    let standing = match input.try_get_u8() {
        Err(_) => Standing::InStep,
        Ok(1) => Standing::Listed,
        Ok(2) => Standing::Unknown,
        Ok(other) => return Err(malformed(format!("standing {other}"))),
    };

    Ok(State { term, flush_lsn, commit_lsn, history, standing })
}

fn put_state(out: &mut BytesMut, state: &State) {
    out.put_u64(state.term.0);
    out.put_u64(state.flush_lsn.0);
    out.put_u64(state.commit_lsn.0);
    put_history(out, &state.history);
    match state.standing {
        Standing::InStep => {}
        Standing::Listed => out.put_u8(1),
        Standing::Unknown => out.put_u8(2),
    }
}

impl ToSafekeeper {
    /// Appends the message to `out`.
    pub fn encode(&self, out: &mut BytesMut) {
        match self {
            ToSafekeeper::Request { request, wal } => {
                put_request(out, request);
                out.put_slice(wal);
            }
            ToSafekeeper::Part(wal) => {
                out.put_u8(b'+');
                out.put_slice(wal);
            }
            ToSafekeeper::Read { term, from, len } => {
                out.put_u8(b'R');
                out.put_u64(term.0);
                out.put_u64(from.0);
                out.put_u32(*len);
            }
        }
    }

    /// Reads a whole message.
    pub fn decode(mut input: Bytes) -> Decoded<ToSafekeeper> {
        let tag = get_u8(&mut input)?;
        let request = match tag {
            b'+' => return Ok(ToSafekeeper::Part(input)),
            b'R' => {
                let read = ToSafekeeper::Read {
                    term: Term(get_u64(&mut input)?),
                    from: Lsn(get_u64(&mut input)?),
                    len: get_u32(&mut input)?,
                };
                return end(&input, read);
            }
            b'V' => {
                let (generation, term) = get_stamp(&mut input)?;
                Request::Vote { generation, term }
            }
            b'E' => {
                let (generation, term) = get_stamp(&mut input)?;
                Request::Elected { generation, term, history: get_history(&mut input)? }
            }
            b'A' => {
                let (generation, term) = get_stamp(&mut input)?;
                let from = Lsn(get_u64(&mut input)?);
                let to = Lsn(get_u64(&mut input)?);
                let commit_lsn = Lsn(get_u64(&mut input)?);

                let len = to
                    .checked_sub(from)
                    .filter(|len| *len <= APPEND_LEN_MAX)
                    .ok_or_else(|| malformed(format!("WAL from {from} to {to}")))?;
                if input.len() as u64 > len {
                    return Err(malformed("more WAL than announced"));
                }

                return Ok(ToSafekeeper::Request {
                    request: Request::Append { generation, term, from, to, commit_lsn },
                    wal: input,
                });
            }
            _ => return Err(malformed(format!("tag '{}'", tag.escape_ascii()))),
        };

        end(&input, ToSafekeeper::Request { request, wal: Bytes::new() })
    }
}

fn put_request(out: &mut BytesMut, request: &Request) {
    match request {
        Request::Vote { generation, term } => {
            out.put_u8(b'V');
            put_stamp(out, *generation, *term);
        }
        Request::Elected { generation, term, history } => {
            out.put_u8(b'E');
            put_stamp(out, *generation, *term);
            put_history(out, history);
        }
        Request::Append { generation, term, from, to, commit_lsn } => {
            out.put_u8(b'A');
            put_stamp(out, *generation, *term);
            out.put_u64(from.0);
            out.put_u64(to.0);
            out.put_u64(commit_lsn.0);
        }
    }
}

impl FromSafekeeper {
    /// Appends the message to `out`.
    pub fn encode(&self, out: &mut BytesMut) {
        match self {
            FromSafekeeper::Hello { member, wal_segment_size } => {
                out.put_u8(b'H');
                put_member(out, *member);
                out.put_u32(*wal_segment_size);
            }
            FromSafekeeper::Reply(reply) => put_reply(out, reply),
            FromSafekeeper::Wal { from, wal } => {
                out.put_u8(b'W');
                out.put_u64(from.0);
                out.put_slice(wal);
            }
            FromSafekeeper::Replicas(replicas) => {
                out.put_u8(b'r');
                for replica in replicas {
                    out.put_u64(replica.apply_lsn.0);
                    out.put_u8(replica.name.len() as u8);
                    out.put_slice(replica.name.as_bytes());
                }
            }
            FromSafekeeper::Feedback(all) => {
                out.put_u8(b'h');
                for Feedback { standby, horizon, valid_for } in all {
                    out.put_u64(*standby);
                    out.put_u64(horizon.xmin.unwrap_or(0));
                    out.put_u64(horizon.catalog_xmin.unwrap_or(0));
                    out.put_u32(u32::try_from(valid_for.as_millis()).unwrap_or(u32::MAX));
                }
            }
        }
    }

    /// Reads a whole message.
    pub fn decode(mut input: Bytes) -> Decoded<FromSafekeeper> {
        let tag = get_u8(&mut input)?;
        let message = match tag {
            b'H' => FromSafekeeper::Hello {
                member: get_member(&mut input)?,
                wal_segment_size: get_u32(&mut input)?,
            },
            b'W' => return Ok(FromSafekeeper::Wal { from: Lsn(get_u64(&mut input)?), wal: input }),
            b'G' => {
                let generation = Generation(get_u32(&mut input)?);
                let members = get_members(&mut input)?;
                let successors = get_members(&mut input)?;
                let configuration = Configuration { generation, members, successors };
                let configuration =
                    configuration.checked().map_err(|error| malformed(error.to_string()))?;
                FromSafekeeper::Reply(Reply::Greeting {
                    configuration,
                    state: get_state(&mut input)?,
                })
            }
            b'v' => {
                let (generation, term) = get_stamp(&mut input)?;
                FromSafekeeper::Reply(Reply::Vote {
                    generation,
                    term,
                    state: get_state(&mut input)?,
                })
            }
            b'f' => {
                let (generation, term) = get_stamp(&mut input)?;
                FromSafekeeper::Reply(Reply::Flushed {
                    generation,
                    term,
                    flush_lsn: Lsn(get_u64(&mut input)?),
                })
            }
            b'x' => FromSafekeeper::Reply(Reply::Refused(get_refusal(&mut input)?)),
            b'r' => {
                let mut replicas = Vec::new();
                while !input.is_empty() {
                    let apply_lsn = Lsn(get_u64(&mut input)?);
                    let len = usize::from(get_u8(&mut input)?);
                    let name = input.split_to(len.min(input.len()));
                    let name = std::str::from_utf8(&name).ok().filter(|name| name.len() == len);
                    replicas.push(Replica {
                        apply_lsn,
                        name: name.ok_or_else(|| malformed("a replica's name"))?.into(),
                    });
                }
                FromSafekeeper::Replicas(replicas)
            }
            b'h' => FromSafekeeper::Feedback(get_feedback(&mut input)?),
            _ => return Err(malformed(format!("tag '{}'", tag.escape_ascii()))),
        };

        end(&input, message)
    }
}

fn get_feedback(input: &mut Bytes) -> Decoded<Vec<Feedback>> {
    let get_xid = |input: &mut Bytes| get_u64(input).map(|xid| (xid != 0).then_some(xid));

    let mut all = Vec::new();
    while !input.is_empty() {
        let standby = get_u64(input)?;
        let horizon = HotStandbyFeedback { xmin: get_xid(input)?, catalog_xmin: get_xid(input)? };
        all.push(Feedback {
            standby,
            horizon,
            valid_for: Duration::from_millis(get_u32(input)?.into()),
        });
    }

    Ok(all)
}

fn put_reply(out: &mut BytesMut, reply: &Reply) {
    match reply {
        Reply::Greeting { configuration, state } => {
            out.put_u8(b'G');
            out.put_u32(configuration.generation.0);
            put_members(out, &configuration.members);
            put_members(out, &configuration.successors);
            put_state(out, state);
        }
        Reply::Vote { generation, term, state } => {
            out.put_u8(b'v');
            put_stamp(out, *generation, *term);
            put_state(out, state);
        }
        Reply::Flushed { generation, term, flush_lsn } => {
            out.put_u8(b'f');
            put_stamp(out, *generation, *term);
            out.put_u64(flush_lsn.0);
        }
        Reply::Refused(refusal) => {
            out.put_u8(b'x');
            let (reason, one, two) = match refusal {
                Refusal::StaleTerm { term } => (1, term.0, 0),
                Refusal::NotJoined => (2, 0, 0),
                Refusal::TermJump { term, asked } => (3, term.0, asked.0),
                Refusal::WouldLoseCommitted { commit_lsn, common_lsn } => {
                    (4, commit_lsn.0, common_lsn.0)
                }
                Refusal::Malformed(_) => (5, 0, 0),
                Refusal::DiskFull => (6, 0, 0),
                Refusal::DiskShareUsed { local_bytes, spare_bytes } => {
                    (7, *local_bytes, *spare_bytes)
                }
            };
            out.put_u8(reason);
            out.put_u64(one);
            out.put_u64(two);
        }
    }
}

fn get_refusal(input: &mut Bytes) -> Decoded<Refusal> {
    let reason = get_u8(input)?;
    let one = get_u64(input)?;
    let two = get_u64(input)?;
    Ok(match reason {
        1 => Refusal::StaleTerm { term: Term(one) },
        2 => Refusal::NotJoined,
        3 => Refusal::TermJump { term: Term(one), asked: Term(two) },
        4 => Refusal::WouldLoseCommitted { commit_lsn: Lsn(one), common_lsn: Lsn(two) },
        5 => Refusal::Malformed("see the safekeeper's log"),
        6 => Refusal::DiskFull,
        7 => Refusal::DiskShareUsed { local_bytes: one, spare_bytes: two },
        _ => return Err(malformed(format!("refusal {reason}"))),
    })
}

/// `value`, if nothing is left in the message.
fn end<T>(input: &Bytes, value: T) -> Decoded<T> {
    if input.is_empty() { Ok(value) } else { Err(malformed("bytes after its end")) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const GENERATION: Generation = Generation(3);
    const TERM: Term = Term(9);

    #[test]
    fn messages_round_trip() {
        let member = |node: u32| Member {
            node_id: NodeId(node),
            incarnation: Incarnation([node as u8; 16]),
        };
        let history = History::new(Lsn(8)).succeeded_by(Term(4), Lsn(64));
        let state = State {
            term: TERM,
            history: history.clone(),
            flush_lsn: Lsn(80),
            commit_lsn: Lsn(72),
            standing: Standing::Listed,
        };
        let append = Request::Append {
            generation: GENERATION,
            term: TERM,
            from: Lsn(8),
            to: Lsn(16),
            commit_lsn: Lsn(8),
        };

        for message in [
            ToSafekeeper::Request {
                request: Request::Vote { generation: GENERATION, term: TERM },
                wal: Bytes::new(),
            },
            ToSafekeeper::Request {
                request: Request::Elected { generation: GENERATION, term: TERM, history },
                wal: Bytes::new(),
            },
            ToSafekeeper::Request { request: append, wal: Bytes::from_static(b"12345678") },
            ToSafekeeper::Part(Bytes::from_static(b"more")),
            ToSafekeeper::Read { term: TERM, from: Lsn(8), len: 5 },
        ] {
            let mut out = BytesMut::new();
            message.encode(&mut out);
            assert_eq!(ToSafekeeper::decode(out.freeze()), Ok(message));
        }

        let configuration = Configuration::new(GENERATION, vec![member(1), member(2)])
            .unwrap()
            .joint(vec![member(2), member(3)])
            .unwrap();
        for message in [
            FromSafekeeper::Hello { member: member(1), wal_segment_size: 1 << 24 },
            FromSafekeeper::Reply(Reply::Greeting { configuration, state: state.clone() }),
            FromSafekeeper::Reply(Reply::Vote { generation: GENERATION, term: TERM, state }),
            FromSafekeeper::Reply(Reply::Flushed {
                generation: GENERATION,
                term: TERM,
                flush_lsn: Lsn(80),
            }),
            FromSafekeeper::Reply(Reply::Refused(Refusal::WouldLoseCommitted {
                commit_lsn: Lsn(80),
                common_lsn: Lsn(8),
            })),
            FromSafekeeper::Reply(Reply::Refused(Refusal::DiskFull)),
            FromSafekeeper::Reply(Reply::Refused(Refusal::DiskShareUsed {
                local_bytes: 5,
                spare_bytes: 1,
            })),
            FromSafekeeper::Wal { from: Lsn(8), wal: Bytes::from_static(b"wal") },
            FromSafekeeper::Replicas(vec![]),
            FromSafekeeper::Feedback(vec![Feedback {
                standby: 7,
                horizon: HotStandbyFeedback { xmin: Some(1 << 40), catalog_xmin: None },
                valid_for: Duration::from_secs(60),
            }]),
            FromSafekeeper::Replicas(vec![
                Replica { name: "one".into(), apply_lsn: Lsn(8) },
                Replica { name: String::new(), apply_lsn: Lsn(16) },
            ]),
        ] {
            let mut out = BytesMut::new();
            message.encode(&mut out);
            assert_eq!(FromSafekeeper::decode(out.freeze()), Ok(message));
        }
    }

    proptest! {
        #[test]
        fn any_bytes_are_a_message_or_an_error(tag in "[VEA+RHGvfxWrh]", bytes: Vec<u8>) {
            let message = Bytes::from([tag.as_bytes(), &bytes].concat());
            let _ = ToSafekeeper::decode(message.clone());
            let _ = FromSafekeeper::decode(message);
        }
    }
}
