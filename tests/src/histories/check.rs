//! Finds anomalies in a history of transactions that append to lists and read them. No IO.
//!
//! Each value is appended once, so a list shows in which order its writers have committed. From
//! that follows which transaction must come before which, and a cycle among those is an anomaly.
//! The method is that of Kingsbury and Alvaro, "Elle: Inferring Isolation Anomalies from
//! Experimental Observations" (2020).

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

/// One statement.
#[derive(Clone, Debug)]
pub enum Step {
    /// A value is appended to the list with this key.
    Append(u32, u64),
    /// The list with this key was read.
    Read(u32, Vec<u64>),
}

/// What a client knows of the end of its transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The commit was acknowledged.
    Committed,
    /// It was refused, or never sent.
    Aborted,
    /// It was sent and not answered.
    Unknown,
}

/// One transaction. Its times are those of one clock.
#[derive(Clone, Debug)]
pub struct Transaction {
    /// Before its first statement was sent.
    pub began: Duration,
    /// After its last answer had arrived.
    pub ended: Duration,
    /// Its statements.
    pub steps: Vec<Step>,
    /// Its end.
    pub outcome: Outcome,
}

/// What must not happen. The numbers are indexes into the history.
#[derive(Debug, PartialEq, Eq)]
pub enum Anomaly {
    /// It has read a value twice, or one that nobody has appended or that was rolled back.
    FalseValue(usize),
    /// Its list is not the beginning of the longest one with that key.
    OtherOrder(usize),
    /// It has seen only a part of another transaction, or not all of its own.
    PartialRead(usize),
    /// It lacks a value that was acknowledged, or read, before it began.
    StaleRead(usize),
    /// Each of these has to come before the next one, and the last before the first.
    Cycle(Vec<usize>),
}

/// All that is known of one key.
#[derive(Default)]
struct List<'a> {
    longest: &'a [u64],
    /// The transaction that has appended each value, and its next value for this key.
    writers: HashMap<u64, (usize, Option<u64>)>,
    /// Since when a client has known that each value is committed.
    known_since: HashMap<u64, Duration>,
}

/// The reads that count: those of committed transactions.
fn reads(history: &[Transaction]) -> impl Iterator<Item = (usize, usize, u32, &[u64])> {
    let committed = history.iter().enumerate().filter(|(_, one)| one.outcome == Outcome::Committed);
    committed.flat_map(|(index, one)| {
        one.steps.iter().enumerate().filter_map(move |(position, step)| match step {
            Step::Read(key, values) => Some((index, position, *key, &values[..])),
            Step::Append(..) => None,
        })
    })
}

fn appended(steps: &[Step], key: u32) -> impl Iterator<Item = u64> {
    steps.iter().filter_map(move |step| match step {
        Step::Append(own, value) if *own == key => Some(*value),
        _ => None,
    })
}

fn lists(history: &[Transaction]) -> BTreeMap<u32, List<'_>> {
    let mut lists = BTreeMap::<u32, List<'_>>::new();
    for (index, one) in history.iter().enumerate() {
        for (position, step) in one.steps.iter().enumerate() {
            let Step::Append(key, value) = step else { continue };
            let list = lists.entry(*key).or_default();
            list.writers.insert(*value, (index, appended(&one.steps[position + 1..], *key).next()));
            list.known_since
                .extend((one.outcome == Outcome::Committed).then_some((*value, one.ended)));
        }
    }

    for (index, _, key, values) in reads(history) {
        let list = lists.entry(key).or_default();
        let ended = history[index].ended;
        if values.len() > list.longest.len() {
            list.longest = values;
        }
        for value in values {
            let since = list.known_since.entry(*value).or_insert(ended);
            *since = ended.min(*since);
        }
    }
    lists
}

/// All anomalies of single reads, or else one cycle.
pub fn anomalies(history: &[Transaction]) -> Vec<Anomaly> {
    let lists = lists(history);
    let check = |(index, position, key, values): (usize, usize, u32, &[u64])| {
        let list = &lists[&key];
        let reader = &history[index];
        let is_true = |value| {
            list.writers.get(value).is_some_and(|(by, _)| history[*by].outcome != Outcome::Aborted)
        };
        let seen = BTreeSet::from_iter(values);
        let own = &reader.steps[..position];
        let is_missed =
            |(value, since): (_, &Duration)| *since < reader.began && !seen.contains(value);
        let stops_early = |last| matches!(list.writers[last], (by, Some(_)) if by != index);

        if seen.len() < values.len() || !values.iter().all(is_true) {
            Some(Anomaly::FalseValue(index))
        } else if !list.longest.starts_with(values) {
            Some(Anomaly::OtherOrder(index))
        } else if values.last().is_some_and(stops_early)
            || !values.ends_with(&Vec::from_iter(appended(own, key)))
        {
            Some(Anomaly::PartialRead(index))
        } else {
            list.known_since.iter().any(is_missed).then_some(Anomaly::StaleRead(index))
        }
    };

    let found = Vec::from_iter(reads(history).filter_map(check));
    if found.is_empty() { Vec::from_iter(cycle(&successors(history, &lists))) } else { found }
}

/// For each transaction, those that must come after it.
fn successors(history: &[Transaction], lists: &BTreeMap<u32, List<'_>>) -> Vec<BTreeSet<usize>> {
    let mut after = vec![BTreeSet::new(); history.len()];
    let mut order =
        |first: usize, second: usize| _ = first != second && after[first].insert(second);

    for list in lists.values() {
        for pair in list.longest.windows(2) {
            order(list.writers[&pair[0]].0, list.writers[&pair[1]].0);
        }
    }
    for (reader, _, key, values) in reads(history) {
        let list = &lists[&key];
        values.last().inspect(|last| order(list.writers[last].0, reader));
        list.longest.get(values.len()).inspect(|next| order(reader, list.writers[next].0));
    }
    after
}

fn cycle(after: &[BTreeSet<usize>]) -> Option<Anomaly> {
    let mut is_visited = vec![false; after.len()];
    let mut is_on_path = vec![false; after.len()];
    for start in 0..after.len() {
        let mut path = Vec::from_iter((!is_visited[start]).then(|| (start, after[start].iter())));
        while let Some((last, rest)) = path.last_mut() {
            (is_visited[*last], is_on_path[*last]) = (true, true);
            match rest.next().copied() {
                Some(next) if is_on_path[next] => {
                    let members = path.iter().map(|(one, _)| *one).skip_while(|one| *one != next);
                    return Some(Anomaly::Cycle(members.collect()));
                }
                Some(next) if !is_visited[next] => path.push((next, after[next].iter())),
                Some(_) => {}
                None => {
                    is_on_path[*last] = false;
                    path.pop();
                }
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::Anomaly::*;
    use super::Outcome::*;
    use super::Step::*;
    use super::*;

    /// A transaction that runs during this second.
    fn at(second: u64, outcome: Outcome, steps: &[Step]) -> Transaction {
        let began = Duration::from_secs(second);
        Transaction {
            began,
            ended: began + Duration::from_millis(900),
            steps: steps.into(),
            outcome,
        }
    }

    fn read(second: u64, values: &[u64]) -> Transaction {
        at(second, Committed, &[Read(0, values.into())])
    }

    #[test]
    fn a_commit_without_an_answer_may_count_or_not() {
        let history = [
            at(0, Committed, &[Append(0, 1), Read(0, vec![1]), Append(0, 2)]),
            at(1, Unknown, &[Append(0, 3)]),
            at(1, Unknown, &[Append(0, 4)]),
            read(2, &[1, 2]),
            read(3, &[1, 2, 4]),
        ];
        assert_eq!(anomalies(&history), []);
    }

    #[test]
    fn each_wrong_read_is_found() {
        let writers = [
            at(1, Committed, &[Append(0, 1), Append(0, 2)]),
            at(1, Aborted, &[Append(0, 3)]),
            at(1, Unknown, &[Append(0, 4)]),
        ];
        for (readers, anomaly) in [
            (vec![read(1, &[1, 2, 3])], FalseValue(3)),
            (vec![read(1, &[1, 2, 9])], FalseValue(3)),
            (vec![read(1, &[1, 2, 2])], FalseValue(3)),
            (vec![read(1, &[1, 2]), read(1, &[4])], OtherOrder(4)),
            (vec![read(1, &[1])], PartialRead(3)),
            (vec![at(1, Committed, &[Append(0, 5), Read(0, vec![])])], PartialRead(3)),
            (vec![read(2, &[])], StaleRead(3)),
            (vec![read(2, &[1, 2, 4]), read(3, &[1, 2])], StaleRead(4)),
        ] {
            assert_eq!(anomalies(&[&writers[..], &readers].concat()), [anomaly]);
        }
    }

    #[test]
    fn write_skew_and_crossed_writes_are_cycles() {
        let skew = [
            at(0, Committed, &[Read(0, vec![]), Append(1, 1)]),
            at(0, Committed, &[Read(1, vec![]), Append(0, 2)]),
            at(1, Committed, &[Read(0, vec![2]), Read(1, vec![1])]),
        ];
        let crossed = [
            at(0, Committed, &[Append(0, 1), Append(1, 2)]),
            at(0, Committed, &[Append(0, 3), Append(1, 4)]),
            at(1, Committed, &[Read(0, vec![1, 3]), Read(1, vec![4, 2])]),
        ];
        for history in [skew, crossed] {
            assert_eq!(anomalies(&history), [Cycle(vec![0, 1])]);
        }
    }
}
