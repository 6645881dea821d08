//! Decides whether a timeline inherits from its ancestor, and how much. Pure: values in, values
//! out.
//!
//! A timeline whose cutoff has passed its beginning needs from its ancestors only what its first
//! reader sees. It can copy that and move its pin down: to an earlier pin in the same ancestor, or
//! to where the ancestor itself stands. There are two reasons to do so.
//!
//! - *Space* (hazard H-S61). Each version is charged in equal shares to the pins that hold it, and
//!   to none while a retention period covers it. A timeline moves when the share that it gives up
//!   exceeds what it copies by a third. So no pin is charged for much more than its timeline reads,
//!   and branches go on sharing wherever their copies together would be larger.
//! - *Depth* (hazard H-S60). The only child of a hidden timeline leaves it unless it needs four
//!   times its own size from there. So the hidden timelines in a row grow fourfold from each to the
//!   next, and a large one is not copied for every small one above it.

use std::cmp::Reverse;

use types::Lsn;

/// Bytes that a timeline may copy for each byte that this frees in the end: the same as in the
/// merge of a partition.
const COPIED_PER_FREED: u64 = 3;
/// Bytes that a timeline may copy for each of its own, to have one ancestor less.
const COPIED_PER_OWN: u64 = 4;

/// Amounts in bytes that are too small to matter.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// No pin moves to free less, and no hidden timeline stays to save a copy of less.
    negligible: u64,
    /// A branch in use copies up to this much to be rid of a hidden ancestor. Hidden timelines do
    /// not: each restore would repeat the copy.
    cheap: u64,
}

impl Limits {
    /// If a merge may read `merge` bytes. With the default these are 1 MiB and 64 MiB.
    pub const fn new(merge: u64) -> Limits {
        Limits { negligible: merge / 2048, cheap: merge / 32 }
    }
}

/// The timeline that may inherit.
#[derive(Clone, Copy, Debug)]
pub struct Child {
    /// Bytes of its own layers.
    pub bytes: u64,
    /// Whether it is hidden itself.
    pub is_hidden: bool,
    /// Whether its ancestor is hidden and has no other child.
    pub is_only_child: bool,
    /// Whether its ancestor has an ancestor.
    pub has_grandparent: bool,
}

/// A version that the child's pin holds. It stands for the bytes around it.
#[derive(Clone, Copy, Debug)]
pub struct Probe {
    /// Its LSN.
    pub lsn: Lsn,
    /// The bytes that it stands for.
    pub bytes: u64,
    /// Whether a reader of the child can see it.
    pub is_needed: bool,
    /// How many pins hold it, the child's included; `None` while it can be seen inside a retention
    /// period.
    pub holders: Option<u64>,
}

/// What the child's pin holds in one ancestor.
#[derive(Clone, Debug, Default)]
pub struct Held {
    /// The earlier positions of this ancestor's own history on which other timelines stand, in
    /// order.
    pub earlier_pins: Vec<Lsn>,
    /// Versions in its layers.
    pub probes: Vec<Probe>,
}

/// Where the child's pin goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Move {
    /// To this earlier position of the same ancestor.
    Lower(Lsn),
    /// To where the ancestor stands.
    Leave,
}

/// Whether the child leaves its ancestor for the sake of depth, if it has to copy `needed` bytes
/// for that.
pub const fn shortens_lineage(child: &Child, needed: u64, limits: Limits) -> bool {
    let is_cheap = needed <= if child.is_hidden { limits.negligible } else { limits.cheap };
    // A root adds one to the depth however often the branch is restored, and it is the largest.
    let is_in_proportion =
        child.has_grandparent && needed <= child.bytes.saturating_mul(COPIED_PER_OWN);
    child.is_only_child && (is_cheap || is_in_proportion)
}

/// The child's next move, if one is worth its cost. `lineage` begins with its ancestor.
pub fn next_move(child: &Child, lineage: &[Held], limits: Limits) -> Option<Move> {
    let needed = lineage
        .first()?
        .probes
        .iter()
        .filter(|probe| probe.is_needed)
        .map(|probe| probe.bytes)
        .sum();
    if shortens_lineage(child, needed, limits) {
        return Some(Move::Leave);
    }

    best_move(lineage, limits, |probe| {
        probe.holders.map_or(0, |holders| probe.bytes / holders.max(1))
    })
}

/// Whether a move would be worth its cost once the other pins and the retention periods no longer
/// hold the data.
pub fn may_move_later(lineage: &[Held], limits: Limits) -> bool {
    best_move(lineage, limits, |probe| probe.bytes).is_some()
}

/// The first move on the way to the position with the largest gain. `charge` gives the bytes of a
/// probe that count as freed.
fn best_move(lineage: &[Held], limits: Limits, charge: impl Fn(&Probe) -> u64) -> Option<Move> {
    let gain = |probe: &Probe| {
        let cost = if probe.is_needed { probe.bytes + probe.bytes / COPIED_PER_FREED } else { 0 };
        i128::from(charge(probe)) - i128::from(cost)
    };

    let mut candidates = Vec::new();
    let mut gained = 0;
    for (level, held) in lineage.iter().enumerate() {
        let mut probes = held.probes.clone();
        probes.sort_by_key(|probe| Reverse(probe.lsn));

        let mut probes = probes.iter().peekable();
        for pin in held.earlier_pins.iter().rev() {
            while let Some(probe) = probes.next_if(|probe| probe.lsn > *pin) {
                gained += gain(probe);
            }
            candidates.push((gained, if level == 0 { Move::Lower(*pin) } else { Move::Leave }));
        }
        gained += probes.map(gain).sum::<i128>();
        candidates.push((gained, Move::Leave));
    }

    // Of equal gains the first counts, since it copies least.
    let (gained, best) = candidates.into_iter().min_by_key(|(gained, _)| Reverse(*gained))?;
    (gained > i128::from(limits.negligible)).then_some(best)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const LIMITS: Limits = Limits::new(2048 * MIB);
    const CHILD: Child =
        Child { bytes: MIB, is_hidden: false, is_only_child: false, has_grandparent: false };

    fn needed(lsn: u64, mib: u64, holders: Option<u64>) -> Probe {
        Probe { lsn: Lsn(lsn), bytes: mib * MIB, is_needed: true, holders }
    }

    fn unneeded(lsn: u64, mib: u64, holders: Option<u64>) -> Probe {
        Probe { is_needed: false, ..needed(lsn, mib, holders) }
    }

    fn held(earlier_pins: &[u64], probes: &[Probe]) -> Held {
        Held {
            earlier_pins: earlier_pins.iter().copied().map(Lsn).collect(),
            probes: probes.to_vec(),
        }
    }

    #[test]
    fn a_pin_moves_as_far_as_that_pays() {
        let next = |probes: &[Probe]| next_move(&CHILD, &[held(&[10, 20, 30], probes)], LIMITS);
        assert_eq!(
            next(&[needed(5, 900, Some(4)), unneeded(15, 50, Some(1)), needed(25, 30, Some(1))]),
            Some(Move::Lower(Lsn(10)))
        );
        assert_eq!(
            next(&[needed(5, 900, Some(4)), unneeded(35, 50, Some(1))]),
            Some(Move::Lower(Lsn(30)))
        );
        assert_eq!(next(&[unneeded(5, 900, Some(4)), needed(35, 50, Some(1))]), Some(Move::Leave));
        assert_eq!(
            next(&[needed(35, 800, Some(1)), unneeded(35, 200, Some(1))]),
            None,
            "less than a quarter is garbage"
        );
    }

    #[test]
    fn what_others_hold_counts_in_part_or_later() {
        let lineage = |holders| [held(&[], &[needed(5, 200, holders), unneeded(6, 800, holders)])];
        assert_eq!(next_move(&CHILD, &lineage(Some(2)), LIMITS), Some(Move::Leave));
        for holders in [Some(10), None] {
            assert_eq!(next_move(&CHILD, &lineage(holders), LIMITS), None);
            assert!(may_move_later(&lineage(holders), LIMITS));
        }
        assert!(
            !may_move_later(&[held(&[], &[needed(5, 200, None)])], LIMITS),
            "it needs all that it holds"
        );
    }

    #[test]
    fn garbage_further_down_is_reached_one_ancestor_at_a_time() {
        let lineage = [
            held(&[50], &[needed(60, 10, None)]),
            held(&[10], &[needed(5, 900, None), unneeded(20, 500, Some(1))]),
        ];
        assert_eq!(next_move(&CHILD, &lineage, LIMITS), Some(Move::Leave));
    }

    #[test]
    fn only_small_hidden_ancestors_are_left_for_depth() {
        let only = Child { is_only_child: true, ..CHILD };
        let hidden = Child { is_hidden: true, bytes: 10 * MIB, ..only };
        let leaves = |child: Child, mib| shortens_lineage(&child, mib * MIB, LIMITS);
        assert!(leaves(only, 64) && !leaves(only, 65) && !leaves(CHILD, 0));
        assert!(leaves(hidden, 1) && !leaves(hidden, 2));
        assert!(
            leaves(Child { has_grandparent: true, ..hidden }, 40)
                && !leaves(Child { has_grandparent: true, ..hidden }, 41)
        );
    }
}
