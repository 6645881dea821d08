//! Lengths of time as people type and read them.

use jiff::{Span, SpanRelativeTo};

use crate::window::SECONDS_MAX;

/// A length of time in seconds, or the word for none.
#[derive(Clone, Copy)]
pub struct Choice(pub Option<u64>);

/// The seconds in `30d`, `2m` or `1h 30m`.
pub fn seconds(text: &str) -> Result<u64, String> {
    let duration = text.parse::<Span>().and_then(|span| span.to_duration(SpanRelativeTo::days_are_24_hours()));
    let seconds = duration.ok().and_then(|duration| u64::try_from(duration.as_secs()).ok());
    let advice = "give between one second and a hundred years, in s, m, h, d or w: for example 90s, 12h or 30d";
    seconds.filter(|seconds| (1..=SECONDS_MAX).contains(seconds)).ok_or_else(|| advice.into())
}

/// Reads [`seconds`], or `word`.
pub fn seconds_or(word: &'static str) -> impl Fn(&str) -> Result<Choice, String> + Clone {
    move |text| (text != word).then(|| seconds(text)).transpose().map(Choice).map_err(|advice| format!("{advice}; or '{word}'"))
}

/// In the largest unit that gives a whole number.
pub fn in_words(seconds: u64) -> String {
    let unit = [(86_400, 'd'), (3600, 'h'), (60, 'm')].into_iter().find(|(length, _)| seconds.is_multiple_of(*length));
    let (length, letter) = unit.unwrap_or((1, 's'));
    format!("{}{letter}", seconds / length)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lengths_of_time() {
        for (text, meant) in [("90s", "90s"), ("120 seconds", "2m"), ("1h 30m", "90m"), ("30d", "30d"), ("2w", "14d")] {
            assert_eq!(in_words(seconds(text).unwrap()), meant);
        }
        for text in ["", "7", "0s", "5ms", "-1d", "1d ago", "1mo", "99999d", "never"] {
            assert!(seconds(text).is_err(), "{text}");
        }
    }
}
