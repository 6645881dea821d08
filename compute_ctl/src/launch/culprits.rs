//! Finds the settings that prevent a start, by trying selections of them.
//!
//! A setting is a culprit only if it alone makes the difference: Postgres works with all the
//! remaining settings, and fails when this one is added. That is shown twice, in turns, so that one
//! outage of something else cannot be taken for a setting's fault (hazard H-P43).
//!
//! Pure: [`next`] says what to try, given the outcomes so far. Settings are numbered from zero.

/// How often a culprit must fail, each time followed by a success without it.
const CONFIRMATIONS: u32 = 2;

/// How one try went. The error says why Postgres did not work.
pub type Outcome = Result<(), String>;

/// What the search needs next.
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    /// Try these settings, which are in ascending order, and ask again with the outcome added.
    Try(Vec<usize>),
    /// These are the culprits, each with its reason; there may be none. The last try had all the
    /// other settings, and worked.
    Found(Vec<(usize, String)>),
    /// Postgres fails without any suspect too, for this reason. Nothing was shown.
    Unrelated(String),
}

/// The next step of a search among `count` settings. `outcomes` are those of the tries that it has
/// asked for, in order.
pub fn next(count: usize, outcomes: &[Outcome]) -> Step {
    // The search is run from its beginning each time, up to the first try whose outcome is not
    // known yet.
    match search(count, &mut Tries(outcomes.iter())) {
        Ok(culprits) => Step::Found(culprits),
        Err(step) => step,
    }
}

/// The outcomes that the search has not used yet.
struct Tries<'a>(std::slice::Iter<'a, Outcome>);

impl Tries<'_> {
    fn outcome(&mut self, good: &[usize], added: &[usize]) -> Result<Outcome, Step> {
        self.0.next().cloned().ok_or_else(|| {
            let mut selection = [good, added].concat();
            selection.sort_unstable();
            Step::Try(selection)
        })
    }
}

fn search(count: usize, tries: &mut Tries<'_>) -> Result<Vec<(usize, String)>, Step> {
    let mut untried: Vec<usize> = (0..count).collect();
    if tries.outcome(&[], &untried)?.is_ok() {
        return Ok(Vec::new());
    }
    tries.outcome(&[], &[])?.map_err(Step::Unrelated)?;

    let mut good = Vec::new();
    let mut suspects = Vec::new();
    while !untried.is_empty() && tries.outcome(&good, &untried)?.is_err() {
        // The first `works` of the untried ones work, the first `fails` do not. In the end the last
        // of these is a suspect.
        let mut works = 0;
        let mut fails = untried.len();
        while fails - works > 1 {
            let middle = works + (fails - works) / 2;
            match tries.outcome(&good, &untried[..middle])? {
                Ok(()) => works = middle,
                Err(_) => fails = middle,
            }
        }
        good.extend(untried.drain(..works));
        suspects.push(untried.remove(0));
    }
    good.append(&mut untried);

    confirm(good, suspects, tries)
}

/// Keeps the suspects that fail every time. One that only needed a later setting, or met an outage,
/// joins the `good` ones.
fn confirm(
    mut good: Vec<usize>,
    mut suspects: Vec<usize>,
    tries: &mut Tries<'_>,
) -> Result<Vec<(usize, String)>, Step> {
    let mut confirmations = 0;
    loop {
        let mut culprits = Vec::new();
        for &suspect in &suspects {
            match tries.outcome(&good, &[suspect])? {
                Ok(()) => good.push(suspect),
                Err(reason) => culprits.push((suspect, reason)),
            }
        }
        tries.outcome(&good, &[])?.map_err(Step::Unrelated)?;

        confirmations = if culprits.len() == suspects.len() { confirmations + 1 } else { 0 };
        if confirmations == CONFIRMATIONS || culprits.is_empty() {
            return Ok(culprits);
        }
        suspects = culprits.into_iter().map(|(suspect, _)| suspect).collect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The culprits, or `None` if nothing was shown, and the number of tries. `works` gets a
    /// selection and the number of its try.
    fn run(count: usize, works: impl Fn(&[usize], usize) -> bool) -> (Option<Vec<usize>>, usize) {
        let mut outcomes = Vec::new();
        let mut last = Vec::new();
        loop {
            match next(count, &outcomes) {
                Step::Try(selection) => {
                    outcomes.push(if works(&selection, outcomes.len()) {
                        Ok(())
                    } else {
                        Err("no".into())
                    });
                    last = selection;
                }
                Step::Found(culprits) => {
                    let culprits: Vec<usize> =
                        culprits.into_iter().map(|(culprit, _)| culprit).collect();
                    assert_eq!(outcomes.last(), Some(&Ok(())));
                    assert_eq!(
                        last,
                        (0..count).filter(|one| !culprits.contains(one)).collect::<Vec<_>>()
                    );
                    return (Some(culprits), outcomes.len());
                }
                Step::Unrelated(_) => return (None, outcomes.len()),
            }
        }
    }

    #[test]
    fn culprits_are_found_in_few_tries() {
        for culprits in [vec![], vec![0], vec![63], vec![5, 6], vec![0, 31, 63]] {
            let (found, tries) = run(64, |some, _| !some.iter().any(|one| culprits.contains(one)));
            assert!(tries <= 5 + 9 * culprits.len(), "{tries} tries for {culprits:?}");
            assert_eq!(found, Some(culprits));
        }
    }

    /// 1 needs 3, which needs 8: 5 alone is the culprit.
    #[test]
    fn a_setting_that_needs_a_later_one_is_not_blamed() {
        let needs = |some: &[usize], one, other| !some.contains(&one) || some.contains(&other);
        let (found, _) =
            run(10, |some, _| !some.contains(&5) && needs(some, 1, 3) && needs(some, 3, 8));
        assert_eq!(found, Some(vec![5]));
    }

    /// H-P43: every outage, wherever it begins and however long it lasts, with and without real
    /// culprits.
    #[test]
    fn an_outage_never_costs_a_setting() {
        for culprits in [vec![], vec![2], vec![0, 5]] {
            for begin in 0..30 {
                for end in begin..60 {
                    let works = |some: &[usize], number| {
                        !(begin..end).contains(&number)
                            && !some.iter().any(|one| culprits.contains(one))
                    };
                    let (found, _) = run(6, works);
                    assert!(
                        found.as_ref().is_none_or(|found| *found == culprits),
                        "{found:?} with an outage of {begin}..{end}"
                    );
                }
            }
        }
    }
}
