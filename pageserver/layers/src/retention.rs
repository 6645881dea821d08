//! The LSNs that must stay readable, so that merges can drop what is visible at none of them. Pure:
//! values in, values out.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use types::{Lsn, TimelineId};

/// Where the branches of a timeline begin.
pub struct Pins {
    by_child: Arc<BTreeMap<TimelineId, Lsn>>,
    /// For each child that is inheriting, a second position that must stay readable. Not durable: a
    /// crash ends the copy, too.
    holds: BTreeMap<TimelineId, Lsn>,
    /// Pins and holds together, by LSN. Every read of a branch consults this set.
    by_lsn: BTreeSet<(Lsn, TimelineId)>,
}

impl Pins {
    /// The pins that a manifest lists, without any holds.
    pub fn new(by_child: Arc<BTreeMap<TimelineId, Lsn>>) -> Pins {
        Pins {
            by_lsn: by_child.iter().map(|(child, lsn)| (*lsn, *child)).collect(),
            by_child,
            holds: BTreeMap::new(),
        }
    }

    /// The pins in the form that a manifest stores.
    pub const fn by_child(&self) -> &Arc<BTreeMap<TimelineId, Lsn>> {
        &self.by_child
    }

    /// Adds or moves the pin of `child`.
    pub fn insert(&mut self, child: TimelineId, lsn: Lsn) {
        self.remove(child);
        Arc::make_mut(&mut self.by_child).insert(child, lsn);
        self.by_lsn.insert((lsn, child));
    }

    /// Removes the pin of `child`, and returns where it was.
    pub fn remove(&mut self, child: TimelineId) -> Option<Lsn> {
        let lsn = *self.by_child.get(&child)?;
        Arc::make_mut(&mut self.by_child).remove(&child);
        if self.holds.get(&child) != Some(&lsn) {
            self.by_lsn.remove(&(lsn, child));
        }
        Some(lsn)
    }

    /// Adds or moves the hold of `child`.
    pub fn hold(&mut self, child: TimelineId, lsn: Lsn) {
        self.release(child);
        self.holds.insert(child, lsn);
        self.by_lsn.insert((lsn, child));
    }

    /// Removes the hold of `child`.
    pub fn release(&mut self, child: TimelineId) {
        if let Some(lsn) = self.holds.remove(&child)
            && self.by_child.get(&child) != Some(&lsn)
        {
            self.by_lsn.remove(&(lsn, child));
        }
    }

    /// Whether `child` is inheriting from this timeline.
    pub fn is_held_by(&self, child: TimelineId) -> bool {
        self.holds.contains_key(&child)
    }

    /// Whether any child is inheriting from this timeline.
    pub fn has_holds(&self) -> bool {
        !self.holds.is_empty()
    }

    /// The pins and holds from `lsn` on, in the order of their LSNs.
    pub fn since(&self, lsn: Lsn) -> impl Iterator<Item = (Lsn, TimelineId)> {
        self.by_lsn.range((lsn, TimelineId([0; 16]))..).copied()
    }

    /// Where the latest branch begins.
    pub fn highest(&self) -> Option<Lsn> {
        self.by_lsn.last().map(|(lsn, _)| *lsn)
    }
}

/// The positions that must stay readable: all from the cutoff to the ceiling, and those where
/// branches begin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Retention {
    /// From here on everything stays readable.
    pub cutoff: Lsn,
    /// There are no reads after this LSN.
    pub ceiling: Lsn,
    /// Where branches begin before the cutoff, in order.
    pins: Vec<Lsn>,
}

/// Keeps every version.
pub static EVERYTHING: Retention =
    Retention { cutoff: Lsn::INVALID, ceiling: Lsn::MAX, pins: Vec::new() };

impl Retention {
    /// `pins` come in order.
    pub fn new(cutoff: Lsn, ceiling: Lsn, pins: impl IntoIterator<Item = Lsn>) -> Retention {
        let mut pins: Vec<Lsn> = pins.into_iter().take_while(|pin| *pin < cutoff).collect();
        pins.dedup();
        Retention { cutoff, ceiling, pins }
    }

    /// The first position from `lsn` on that must stay readable. If a version at `lsn` is not
    /// visible there, it is not visible to any reader.
    pub fn first_reader(&self, lsn: Lsn) -> Option<Lsn> {
        let pin = self.pins.get(self.pins.partition_point(|pin| *pin < lsn));
        (lsn <= self.ceiling).then(|| pin.copied().unwrap_or(lsn.max(self.cutoff)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn before_the_cutoff_only_branches_read() {
        let retention = Retention::new(Lsn(50), Lsn(70), [Lsn(20), Lsn(70)]);
        let first_reader = |lsn| retention.first_reader(Lsn(lsn)).map(|reader| reader.0);
        assert_eq!([10, 20, 21, 50, 51, 70].map(first_reader), [20, 20, 50, 50, 51, 70].map(Some));
        assert_eq!(first_reader(71), None);
    }
}
