//! Pages of the free space map (Postgres's `freespace/`): a tree of maxima over one byte, a *slot*,
//! for each heap page.

use pgformat::{Page, page};
use types::{BLOCK_SIZE, BlockNumber};

/// Where the nodes of a page's binary tree begin: after the page header and a search hint of four
/// bytes.
const NODES_AT: usize = 28;
/// Inner nodes of the tree (`NonLeafNodesPerPage`); the leaves after them are the slots.
const INNER_NODES: usize = BLOCK_SIZE / 2 - 1;

/// Slots for heap pages on one page of the map (`SlotsPerFSMPage`).
pub const SLOTS_PER_PAGE: u32 = (BLOCK_SIZE - NODES_AT - INNER_NODES) as u32;

/// Page of the map that holds the slot of `heap_block`.
///
/// The map is a tree of three levels, stored depth first, so before a leaf come all leaves before
/// it and every inner page on the way (`fsm_logical_to_physical`).
pub const fn map_block(heap_block: BlockNumber) -> BlockNumber {
    let leaf = heap_block / SLOTS_PER_PAGE;
    (leaf + 1) + (leaf / SLOTS_PER_PAGE + 1) + (leaf / SLOTS_PER_PAGE / SLOTS_PER_PAGE + 1) - 1
}

/// Forgets free space from slot `slots` on, as truncating a heap does (`fsm_truncate_avail`).
pub fn truncate(page: &mut Page, slots: usize) {
    if page::is_new(page) {
        return;
    }

    let nodes = &mut page[NODES_AT..];
    let first = (INNER_NODES + slots).min(nodes.len());
    nodes[first..].fill(0);

    for node in (0..INNER_NODES).rev() {
        let child = |child: usize| nodes.get(child).copied().unwrap_or(0);
        nodes[node] = child(2 * node + 1).max(child(2 * node + 2));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Heap page 0 has its slot on page 2, below the root and one inner page.
    #[test]
    fn free_space_pages_are_where_postgres_puts_them() {
        assert_eq!(SLOTS_PER_PAGE, 4069);
        assert_eq!(
            [0, 4068, 4069, 4069 * 4069 - 1, 4069 * 4069].map(map_block),
            [2, 2, 3, 4070, 4072]
        );
    }

    /// H-P3: the tree above the cut slots must not promise their space.
    #[test]
    fn truncation_forgets_free_space() {
        let mut page = [0; BLOCK_SIZE];
        page[14] = 0x20;
        let leaf = |slot: usize| NODES_AT + INNER_NODES + slot;
        (page[leaf(3)], page[leaf(900)]) = (7, 200);

        truncate(&mut page, 901);
        assert_eq!((page[NODES_AT], page[leaf(900)]), (200, 200));

        truncate(&mut page, 900);
        assert_eq!((page[NODES_AT], page[leaf(900)]), (7, 0));
    }
}
