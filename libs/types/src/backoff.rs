//! Exponential backoff: how long to wait between attempts at something that keeps failing.

use std::time::Duration;

/// Delays that double, from the first up to the longest.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    first: Duration,
    longest: Duration,
    next: Duration,
}

impl Backoff {
    /// Begins with a delay of `first`.
    pub const fn new(first: Duration, longest: Duration) -> Backoff {
        Backoff { first, longest, next: first }
    }

    /// The delay before the next attempt.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.next;
        self.next = delay.saturating_mul(2).min(self.longest);
        delay
    }

    /// Begins with the first delay again, because an attempt has succeeded.
    pub const fn reset(&mut self) {
        self.next = self.first;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_the_longest() {
        let seconds = Duration::from_secs;
        let mut backoff = Backoff::new(seconds(1), seconds(3));
        assert_eq!([(); 4].map(|()| backoff.next_delay()), [1, 2, 3, 3].map(seconds));

        backoff.reset();
        assert_eq!(backoff.next_delay(), seconds(1));
    }
}
