//! Keeps members from uploading the same segments side by side.
//!
//! When WAL comes faster than the object store takes it, the turns of all members come, and their
//! copies would share the link that is too slow already. So a member that finds another copy beside
//! the one that it has uploaded leaves the next segments to that other member. It goes on as soon
//! as the other one takes much longer for a segment than it has itself.

use std::time::{Duration, Instant};

/// The other member may take this many times as long. It also reads its segments back.
const SLOWER_MAX: u32 = 3;
/// A segment is left to another member for no longer than this.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// What one member has seen of the others' uploads of one timeline.
#[derive(Default)]
pub struct Race {
    /// How long another member may take for a segment.
    allowed: Duration,
    /// Until when the next segment is left to that member.
    waits_until: Option<Instant>,
}

impl Race {
    /// Whether this member may upload a segment for which its turn has come.
    pub fn may_upload(&self, now: Instant) -> bool {
        self.waits_until.is_none_or(|until| now >= until)
    }

    /// Notes an upload of this member, after which the segment had this many `copies`. Two members
    /// may both find the other's. They wait for different times, since different numbers of members
    /// come `before` them.
    pub fn note_own(&mut self, began: Instant, now: Instant, copies: usize, before: u32) {
        self.allowed = ((now - began) * (SLOWER_MAX + before)).min(WAIT_MAX);
        self.waits_until = (copies > 1).then(|| now + self.allowed);
    }

    /// Notes a segment that another member has uploaded.
    pub fn note_others(&mut self, now: Instant) {
        self.waits_until = self.waits_until.map(|until| until.min(now) + self.allowed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: Duration = Duration::from_millis(10);

    #[derive(Default)]
    struct Member {
        race: Race,
        next: usize,
        /// When its upload has begun, and the part of the segment that is sent.
        upload: Option<(Instant, f64)>,
    }

    /// Three members work on an endless backlog for ten minutes, and look for work each second.
    /// `speed(member, second)` and the `link` that they share are in segments a second. Returns the
    /// number of copies of each segment.
    fn simulate(link: f64, speed: impl Fn(u32, u32) -> f64) -> Vec<usize> {
        let start = Instant::now();
        let mut members: [Member; 3] = Default::default();
        let mut copies: Vec<usize> = Vec::new();
        for step in 0..60_000 {
            let now = start + STEP * step;
            let uploading = (0..).zip(&members).filter(|(_, one)| one.upload.is_some());
            let demand: f64 = uploading.map(|(before, _)| speed(before, step / 100)).sum();
            for (before, one) in (0..).zip(&mut members) {
                if let Some((began, sent)) = &mut one.upload {
                    let rate = speed(before, step / 100) * (link / demand).min(1.0);
                    *sent += rate * STEP.as_secs_f64();
                    if *sent < 1.0 {
                        continue;
                    }
                    copies.resize(copies.len().max(one.next + 1), 0);
                    copies[one.next] += 1;
                    one.race.note_own(*began, now, copies[one.next], before);
                    one.next += 1;
                } else if step % 100 != before {
                    continue;
                }
                (one.next..copies.len()).for_each(|_| one.race.note_others(now));
                one.next = copies.len();
                one.upload = one.race.may_upload(now).then_some((now, 0.0));
            }
        }
        copies
    }

    #[test]
    fn a_slow_link_carries_nearly_each_segment_only_once() {
        for link in [0.1, 0.5, 2.0, 7.0] {
            let segments = simulate(link, |_, _| 100.0).len() as f64;
            assert!(segments > 0.85 * 600.0 * link, "{segments} segments at {link} a second");
        }
    }

    #[test]
    fn a_member_that_stops_or_lags_does_not_hold_up_the_others() {
        for member in 0..3 {
            for later in [0.0, 0.1] {
                let speed = |own, second| if own == member && second > 100 { later } else { 9.0 };
                let segments = simulate(2.0, speed).len();
                assert!(segments > 1000, "{segments} segments if {member} slows down to {later}");
            }
        }
    }
}
