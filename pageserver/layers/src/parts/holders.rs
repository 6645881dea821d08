//! Which node holds which stripe of a layer, by weighted rendezvous hashing. Pure: no IO.
//!
//! Each node draws a number for each stripe, and the highest wins. So a node that comes or goes
//! changes the holder of no stripe but its own.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};
use types::NodeId;

use crate::layer_meta::LayerName;

/// Small enough to spread a few hundred MiB evenly, and large enough to be worth a request.
pub const STRIPE_BYTES: u64 = 1 << 20;

/// The nodes that hold stripes, each with its budget of local disk. Their shares follow those.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holders(pub BTreeMap<NodeId, u64>);

impl Holders {
    /// The holder of the stripe in which the byte `offset` of `layer` lies.
    pub fn at(&self, layer: LayerName, offset: u64) -> Option<NodeId> {
        let stripe = mix(mix(layer.number) ^ (offset / STRIPE_BYTES));
        let score = |(node_id, weight): (&NodeId, &u64)| {
            let bits = mix(stripe ^ mix(node_id.0.into())) >> 12;
            let fraction = (bits as f64 + 0.5) / (1_u64 << 52) as f64;
            (*weight as f64 / -fraction.ln(), *node_id)
        };
        let best = self.0.iter().map(score).max_by(|one, other| one.0.total_cmp(&other.0));
        best.map(|(_, node_id)| node_id)
    }
}

/// The parts of `range` that lie in one stripe each.
pub fn in_stripes(range: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    let stripes = range.start / STRIPE_BYTES..range.end.div_ceil(STRIPE_BYTES);
    stripes.map(move |n| range.start.max(n * STRIPE_BYTES)..range.end.min((n + 1) * STRIPE_BYTES))
}

/// Nodes of different versions must agree on this, or each stripe would be asked of the wrong one.
const fn mix(mut bits: u64) -> u64 {
    const FACTOR: u64 = 0x9E37_79B9_7F4A_7C15;
    bits = (bits ^ (bits >> 32)).wrapping_mul(FACTOR);
    bits = (bits ^ (bits >> 29)).wrapping_mul(FACTOR);
    bits ^ (bits >> 32)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The holders of 12,000 stripes. The nodes have these `weights`, and are numbered from one.
    fn assign(weights: &[u64]) -> Vec<u32> {
        let nodes = (1..).map(NodeId).zip(weights.iter().copied());
        let holders = Holders(nodes.filter(|(_, weight)| *weight > 0).collect());
        let holder = |n: u64| {
            let layer = LayerName { epoch: 1, number: n / 100 };
            holders.at(layer, n % 100 * STRIPE_BYTES).unwrap().0
        };
        (0..12_000).map(holder).collect()
    }

    #[test]
    fn shares_follow_the_budgets() {
        let all = assign(&[1, 2, 3]);
        for node in 1..=3 {
            let count = all.iter().filter(|holder| **holder == node).count();
            assert!(count.abs_diff(2000 * node as usize) < 200, "{node}: {count}");
        }
    }

    #[test]
    fn a_node_that_comes_or_goes_moves_only_its_share() {
        let [without, with] = [assign(&[5, 0, 5, 5]), assign(&[5, 5, 5, 5])];
        assert!(without.iter().zip(&with).all(|(before, now)| before == now || *now == 2));
        assert!(with.contains(&2));
    }

    #[test]
    fn a_range_is_cut_where_stripes_end() {
        const END: u64 = STRIPE_BYTES;
        assert_eq!(Vec::from_iter(in_stripes(5..2 * END)), [5..END, END..2 * END]);
    }
}
