//! A sorted map whose copies share what neither of them has changed.
//!
//! Each change of the catalog works on a copy. Copying this map takes one pointer for every hundred entries or so, and the first change of a
//! part copies that part.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A part with more entries is cut in two.
const PART_LEN_MAX: usize = 128;

/// A sorted map that is cheap to copy.
#[derive(Clone, Debug)]
pub struct SharedMap<K, V> {
    /// In the order of their keys; none is empty.
    parts: Vec<Arc<BTreeMap<K, V>>>,
}

impl<K, V> Default for SharedMap<K, V> {
    fn default() -> Self {
        SharedMap { parts: Vec::new() }
    }
}

impl<K: Ord + Clone, V: Clone> SharedMap<K, V> {
    /// Number of the part that has `key`, or would have it.
    fn part_of<Q: Ord + ?Sized>(&self, key: &Q) -> usize
    where
        K: Borrow<Q>,
    {
        self.parts.partition_point(|part| part.keys().next().is_some_and(|first| first.borrow() <= key)).saturating_sub(1)
    }

    /// The value of `key`.
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        self.parts.get(self.part_of(key))?.get(key)
    }

    /// Sets the value of `key`.
    pub fn insert(&mut self, key: K, value: V) {
        let at = self.part_of(&key);
        if self.parts.is_empty() {
            self.parts.push(Arc::default());
        }
        let part = Arc::make_mut(&mut self.parts[at]);
        part.insert(key, value);
        if part.len() > PART_LEN_MAX
            && let Some(middle) = part.keys().nth(PART_LEN_MAX / 2).cloned()
        {
            let upper = part.split_off(&middle);
            self.parts.insert(at + 1, Arc::new(upper));
        }
    }

    /// Takes `key` out, and returns its value if it had one.
    pub fn remove(&mut self, key: &K) -> Option<V> {
        self.get(key)?;
        let at = self.part_of(key);
        let value = Arc::make_mut(&mut self.parts[at]).remove(key);
        if self.parts[at].is_empty() {
            self.parts.remove(at);
        }
        value
    }

    /// How many entries there are.
    pub fn len(&self) -> usize {
        self.parts.iter().map(|part| part.len()).sum()
    }

    /// All values, in the order of their keys.
    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.parts.iter().flat_map(|part| part.values())
    }

    /// The entries from `first` on, in order.
    pub fn starting_at(&self, first: K) -> impl Iterator<Item = (&K, &V)> {
        self.parts[self.part_of(&first)..].iter().flat_map(move |part| part.range(first.clone()..))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_a_map_and_its_copies_stay_as_they_were() {
        let (mut map, mut model) = (SharedMap::default(), BTreeMap::new());
        let mut copies = Vec::new();
        for step in 0..9000_u32 {
            let key = step * 7919 % 1009;
            if step % 3000 < 1500 {
                map.insert(key, step);
                model.insert(key, step);
            } else {
                assert_eq!(map.remove(&key), model.remove(&key));
            }
            if step % 100 == 0 {
                copies.push((map.clone(), model.clone(), key));
            }
        }
        for (map, model, key) in copies {
            assert!(map.values().eq(model.values()) && map.starting_at(key).eq(model.range(key..)));
            assert_eq!((map.len(), map.get(&key)), (model.len(), model.get(&key)));
        }
    }

    #[test]
    fn a_change_copies_one_part() {
        let mut map = SharedMap::default();
        (0..10_000).for_each(|key| map.insert(key, 0));
        let mut copy = map.clone();
        copy.insert(5000, 1);
        let copied: usize = copy.parts.iter().filter(|part| Arc::strong_count(part) == 1).map(|part| part.len()).sum();
        assert!((1..=PART_LEN_MAX).contains(&copied), "{copied}");
    }
}
