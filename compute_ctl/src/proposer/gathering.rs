//! Decides when new WAL goes to the safekeepers. Pure: the caller brings the time.
//!
//! An append costs every safekeeper a sync, and costs several threads a wake-up, however small it
//! is. So while one append waits for its majority, the WAL of further commits is gathered, and goes
//! out as one append when the first is committed.
//!
//! That delays those commits by up to one round trip of the network. So WAL is gathered only where
//! the quorum is near, which shows in how fast its fastest recent append was committed.
//!
//! No timer is needed: what is gathered could not be committed before the append that it waits for.

use std::time::Duration;

use tokio::time::Instant;
use types::Lsn;

/// This much WAL goes out at once: a bulk load must keep the network and the disks busy together.
const GATHERED_BYTES_MAX: u64 = 64 << 10;
/// An append that is committed within this time shows that the quorum is near.
const NEAR: Duration = Duration::from_millis(1);
/// How long the quorum counts as near after that. Under load most appends take longer.
const NEAR_FOR: Duration = Duration::from_secs(1);

/// The WAL that was given to the safekeepers, and the WAL that waits.
#[derive(Debug, Default)]
pub struct Gathering {
    /// The end of the newest append, until it is committed.
    under_way: Option<Lsn>,
    /// The end of the WAL that waits for that.
    gathered: Option<Lsn>,
    /// The end of one append whose time is being taken, and when it was sent.
    timed: Option<(Lsn, Instant)>,
    near_until: Option<Instant>,
}

impl Gathering {
    /// The log has grown to `end_lsn`. Returns up to where it is to be sent now.
    pub fn on_extended(&mut self, end_lsn: Lsn, now: Instant) -> Option<Lsn> {
        let waits = self.near_until.is_some_and(|until| now < until)
            && self
                .under_way
                .is_some_and(|sent_lsn| end_lsn.bytes_since(sent_lsn) < GATHERED_BYTES_MAX);
        self.gathered = Some(end_lsn);
        if waits { None } else { self.release(now) }
    }

    /// A majority has the log up to `commit_lsn`. Returns up to where it is to be sent now.
    pub fn on_committed(&mut self, commit_lsn: Lsn, now: Instant) -> Option<Lsn> {
        let timed = self.timed.take_if(|(end_lsn, _)| *end_lsn <= commit_lsn);
        if timed.is_some_and(|(_, sent_at)| now < sent_at + NEAR) {
            self.near_until = Some(now + NEAR_FOR);
        }

        self.under_way.take_if(|sent_lsn| *sent_lsn <= commit_lsn)?;
        self.release(now)
    }

    fn release(&mut self, now: Instant) -> Option<Lsn> {
        let end_lsn = self.gathered.take()?;
        self.under_way = Some(end_lsn);
        self.timed.get_or_insert((end_lsn, now));
        Some(end_lsn)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// After one append that took `round`, and with the WAL up to 200 under way.
    fn after_a_round(round: Duration) -> (Gathering, Instant) {
        let mut gathering = Gathering::default();
        let start = Instant::now();
        assert_eq!(gathering.on_extended(Lsn(100), start), Some(Lsn(100)));
        assert_eq!(gathering.on_committed(Lsn(100), start + round), None);
        assert_eq!(gathering.on_extended(Lsn(200), start + round), Some(Lsn(200)));
        (gathering, start + round)
    }

    #[test]
    fn commits_gather_until_the_append_before_them_is_committed() {
        let (mut gathering, now) = after_a_round(NEAR / 2);

        assert_eq!(gathering.on_extended(Lsn(300), now), None);
        assert_eq!(gathering.on_extended(Lsn(400), now), None);
        assert_eq!(gathering.on_committed(Lsn(150), now), None);
        assert_eq!(gathering.on_committed(Lsn(200), now + 5 * NEAR), Some(Lsn(400)));

        assert_eq!(gathering.on_extended(Lsn(500), now + 5 * NEAR), None, "one slow round");
        assert_eq!(gathering.on_extended(Lsn(600), now + NEAR_FOR), Some(Lsn(600)));
    }

    #[test]
    fn a_near_quorum_is_noticed_while_appends_overlap() {
        let mut gathering = Gathering::default();
        let now = Instant::now();
        assert_eq!(gathering.on_extended(Lsn(100), now), Some(Lsn(100)));
        assert_eq!(gathering.on_extended(Lsn(200), now), Some(Lsn(200)));
        assert_eq!(gathering.on_committed(Lsn(100), now + NEAR / 2), None);
        assert_eq!(gathering.on_extended(Lsn(300), now + NEAR / 2), None);
    }

    #[test]
    fn nothing_waits_for_a_distant_quorum_or_in_a_bulk_load() {
        let (mut distant, now) = after_a_round(NEAR);
        assert_eq!(distant.on_extended(Lsn(300), now), Some(Lsn(300)));

        let (mut near, now) = after_a_round(NEAR / 2);
        let end_lsn = Lsn(200 + GATHERED_BYTES_MAX);
        assert_eq!(near.on_extended(end_lsn, now), Some(end_lsn));
    }
}
