//! Which local copies of layers are removed, and which are fetched ahead. Pure: no IO.
//!
//! Copies stay after their timeline has fallen asleep, so that it wakes without reading layers from
//! the object store. Those that were read longest ago go first.

/// A layer that is read this often from the object store is worth displacing idle copies.
const MISSES_OF_HOT: u64 = 64;
/// A copy is idle if it has not been read for this many milliseconds.
const IDLE_MILLIS: u64 = 60_000;

/// One local copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopyUse {
    /// Milliseconds since it was last read or written.
    pub age_millis: u64,
    /// Its size.
    pub bytes: u64,
}

/// A layer of a timeline in use that has no local copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Absent {
    /// Its size.
    pub bytes: u64,
    /// How often it was read from the object store since it last had a copy.
    pub misses: u64,
    /// Whether its copy was evicted lately, or could not be fetched.
    pub is_postponed: bool,
}

/// What the local copies take, and how they have been used.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CopyStats {
    /// All copies.
    pub copies: Vec<CopyUse>,
    /// The most that they may take.
    pub limit_bytes: u64,
    /// Reads of blocks that a local file has answered.
    pub hits: u64,
    /// Reads of blocks that went to an object store on another machine.
    pub misses: u64,
    /// The bytes of copies that were removed to make room.
    pub evicted_bytes: u64,
}

/// The indexes of the copies that have to go so that the rest takes no more than `limit`.
pub fn victims(copies: &[CopyUse], limit: u64) -> Vec<usize> {
    let mut bytes: u64 = copies.iter().map(|copy| copy.bytes).sum();
    let mut oldest_first: Vec<usize> = (0..copies.len()).collect();
    oldest_first.sort_by_key(|index| std::cmp::Reverse(copies[*index].age_millis));

    let is_needed = |index: &usize| {
        let is_over = bytes > limit;
        bytes -= copies[*index].bytes;
        is_over
    };
    oldest_first.into_iter().take_while(is_needed).collect()
}

/// The index of the layer to copy next: the one that is missed most, and else the smallest. A layer
/// that is hardly read displaces nothing, and waits while it is postponed.
pub fn next_copy(absent: &[Absent], copies: &[CopyUse], limit: u64) -> Option<usize> {
    let bytes_of = |is_counted: fn(&&CopyUse) -> bool| -> u64 {
        copies.iter().filter(is_counted).map(|copy| copy.bytes).sum()
    };
    let (all, in_use) = (bytes_of(|_| true), bytes_of(|copy| copy.age_millis < IDLE_MILLIS));

    let fits = |layer: &Absent| match layer.misses {
        MISSES_OF_HOT.. => in_use + layer.bytes <= limit,
        _ => !layer.is_postponed && all + layer.bytes <= limit,
    };
    let fitting = absent.iter().enumerate().filter(|(_, layer)| fits(layer));
    fitting
        .min_by_key(|(_, layer)| (std::cmp::Reverse(layer.misses), layer.bytes))
        .map(|(index, _)| index)
}

#[cfg(test)]
mod tests {
    use super::*;

    const COPIES: [CopyUse; 3] = [
        CopyUse { age_millis: 5, bytes: 40 },
        CopyUse { age_millis: 900_000, bytes: 30 },
        CopyUse { age_millis: 70_000, bytes: 20 },
    ];

    #[test]
    fn copies_that_were_read_longest_ago_go_first() {
        assert_eq!(victims(&COPIES, 90), [0; 0]);
        assert_eq!(victims(&COPIES, 60), [1]);
        assert_eq!(victims(&COPIES, 59), [1, 2]);
    }

    #[test]
    fn only_a_layer_that_is_read_often_displaces_others() {
        let absent = |bytes, misses, is_postponed| Absent { bytes, misses, is_postponed };
        let next = |layers: &[Absent]| next_copy(layers, &COPIES, 100);

        assert_eq!(next(&[absent(10, 0, false), absent(5, 0, false)]), Some(1));
        assert_eq!(next(&[absent(11, 3, false), absent(5, 3, true)]), None);
        assert_eq!(
            next(&[absent(5, 0, false), absent(60, 64, true), absent(61, 99, false)]),
            Some(1)
        );
    }
}
