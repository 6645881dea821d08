//! Asks several safekeepers in such a way that one which hangs delays a request only briefly.

use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// How long one safekeeper may take before the next one is asked too.
const GRACE: Duration = Duration::from_millis(500);

/// Makes all calls at once, and returns their answers in the order of arrival.
///
/// Each call comes with a future that ends if its safekeeper is found to be silent. Once the
/// answers are `enough`, the calls to silent ones are abandoned. A safekeeper that is only slow or
/// far away is waited for: it would miss every request otherwise.
pub async fn until_enough<T>(
    calls: impl IntoIterator<Item = (impl Future<Output = T>, impl Future<Output = ()>)>,
    enough: impl Fn(&[T]) -> bool,
) -> Vec<T> {
    let has_enough = &CancellationToken::new();
    let calls = calls.into_iter().map(|(call, silence)| async move {
        let giving_up = async {
            has_enough.cancelled().await;
            silence.await;
        };
        tokio::select! {
            answer = call => Some(answer),
            () = giving_up => None,
        }
    });

    let mut calls: FuturesUnordered<_> = calls.collect();
    let mut answers = Vec::new();
    while let Some(answer) = calls.next().await {
        answers.extend(answer);
        if enough(&answers) {
            has_enough.cancel();
        }
    }
    answers
}

/// The first success of calls that all give the same answer, or else their errors. The next call is
/// made when the one before has failed or takes long.
pub async fn first_success<T, E>(
    calls: impl IntoIterator<Item = impl Future<Output = Result<T, E>>>,
) -> Result<T, Vec<E>> {
    let mut calls = calls.into_iter().peekable();
    let mut under_way = FuturesUnordered::new();
    let mut errors = Vec::new();
    loop {
        under_way.extend(calls.next());
        tokio::select! {
            answer = under_way.next() => match answer {
                Some(Ok(value)) => return Ok(value),
                Some(Err(error)) => errors.push(error),
                None => return Err(errors),
            },
            () = sleep(GRACE), if calls.peek().is_some() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn after<T>(milliseconds: u64, answer: T) -> T {
        sleep(Duration::from_millis(milliseconds)).await;
        answer
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_safekeeper_is_waited_for_only_if_it_is_needed() {
        // Those that take over 10 s are found to be silent after 2.
        let call = |time| (after(time, time), after(if time > 10_000 { 2000 } else { 99_000 }, ()));
        let two_of = |times: [u64; 3]| until_enough(times.map(call), |all| all.len() > 1);
        assert_eq!(two_of([9000, 1, 2]).await, [1, 2, 9000]);
        assert_eq!(two_of([30_000, 1, 2]).await, [1, 2]);
        assert_eq!(two_of([30_000, 1, 20_000]).await, [1, 20_000]);
    }

    #[tokio::test(start_paused = true)]
    async fn the_next_safekeeper_is_asked_when_one_hangs_or_fails() {
        let first = |calls: [(u64, Result<u8, u8>); 3]| {
            first_success(calls.map(|(time, answer)| after(time, answer)))
        };
        assert_eq!(first([(100, Ok(1)), (1, Ok(2)), (1, Ok(3))]).await, Ok(1));
        assert_eq!(first([(30_000, Ok(1)), (1, Err(2)), (1, Ok(3))]).await, Ok(3));
        assert_eq!(first([(30_000, Ok(1)), (1, Err(2)), (1, Err(3))]).await, Ok(1));
        assert_eq!(first([(1, Err(1)), (1, Err(2)), (1, Err(3))]).await, Err(vec![1, 2, 3]));
    }
}
