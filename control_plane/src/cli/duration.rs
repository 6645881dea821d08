//! Lengths of time as people and Postgres write them. No IO.

use control::branches::retention_settings::SECONDS_MAX;
use jiff::{SignedDuration, Span, SpanRelativeTo};

const MINUTE: u64 = 60;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;
/// The length of a month where no calendar applies, as in Postgres.
const MONTH_DAYS: i64 = 30;
/// The same for a year.
const YEAR_DAYS: i64 = 365;
const NANOS: i128 = 1_000_000_000;

const ADVICE: &str = "give between one second and a hundred years: for example 90s, 15min, 12h, \
                      30d, 2w, 6mo, 1y or \"1 day 12:00:00\"";

/// A length of time in seconds, or the word for none.
#[derive(Clone, Copy)]
pub struct Choice(pub Option<u64>);

/// The seconds in `30d`, `1h 30m`, `2 Days`, or an interval as Postgres prints it.
pub fn seconds(text: &str) -> Result<u64, String> {
    let span = span(text)?;

    let months = 12 * i64::from(span.get_years()) + i64::from(span.get_months());
    let days = months / 12 * YEAR_DAYS + months % 12 * MONTH_DAYS;
    let rest = span
        .years(0)
        .months(0)
        .to_duration(SpanRelativeTo::days_are_24_hours())
        .map_err(|_| ADVICE)?;

    match u64::try_from(days * DAY.cast_signed() + rest.as_secs()) {
        Ok(seconds @ 1..=SECONDS_MAX) => Ok(seconds),
        _ => Err(ADVICE.into()),
    }
}

/// Reads [`seconds`], or `word`.
pub fn seconds_or(word: &'static str) -> impl Fn(&str) -> Result<Choice, String> + Clone {
    move |text| {
        if text.trim().eq_ignore_ascii_case(word) {
            return Ok(Choice(None));
        }
        seconds(text)
            .map(|seconds| Choice(Some(seconds)))
            .map_err(|advice| format!("{advice}; or '{word}'"))
    }
}

/// Reads a length of time, and keeps months and days apart from hours: a calendar may give them
/// other lengths. It is negative after `ago`.
pub fn span(text: &str) -> Result<Span, String> {
    if has_ambiguous_comma(text) {
        return Err("a comma before three digits may separate thousands, or begin a fraction: \
                    write 86400s, or 86.4s"
            .into());
    }

    // ISO 8601, which is also Postgres's style `iso_8601`, and jiff's own spellings.
    if let Ok(span) = text.trim().parse() {
        return Ok(span);
    }

    let mut words = words(text);
    let is_past = words.pop_if(|word| word.eq_ignore_ascii_case("ago")).is_some();
    let span = read_interval(&words)?.to_span().ok_or(ADVICE)?;
    Ok(if is_past { span.negate() } else { span })
}

/// Whether a number is written like `3,600`. The seconds in `1:02:03,456` have no thousands.
fn has_ambiguous_comma(text: &str) -> bool {
    let is_digit = |letter: char| letter.is_ascii_digit();
    text.match_indices(',').any(|(at, _)| {
        let before = &text[..at];
        let after = &text[at + 1..];
        let is_in_clock = before.trim_end_matches(is_digit).ends_with(':');
        let digits_after = after.len() - after.trim_start_matches(is_digit).len();
        before.ends_with(is_digit) && digits_after == 3 && !is_in_clock
    })
}

/// Splits at blanks and commas, and between digits and letters. Leaves out what has no meaning,
/// like the `@` of `postgres_verbose`.
fn words(text: &str) -> Vec<&str> {
    let mut words = Vec::new();
    for mut rest in text
        .trim()
        .trim_start_matches('@')
        .split(|letter: char| letter.is_whitespace() || letter == ',')
    {
        while let Some(first) = rest.chars().next() {
            let end = rest
                .find(|letter: char| letter.is_alphabetic() != first.is_alphabetic())
                .unwrap_or(rest.len());
            words.push(rest[..end].trim_start_matches('+'));
            rest = &rest[end..];
        }
    }
    words.retain(|word| !word.eq_ignore_ascii_case("and"));
    words
}

/// The three parts of an interval in Postgres, each in billionths, so that `1.5 days` is exact.
#[derive(Default)]
struct Interval {
    months: i128,
    days: i128,
    seconds: i128,
}

impl Interval {
    fn add(&mut self, amount: i128, unit: &str) -> Result<(), String> {
        let (part, factor) = match unit.to_ascii_lowercase().as_str() {
            "s" | "sec" | "secs" | "second" | "seconds" => (&mut self.seconds, 1),
            "m" | "min" | "mins" | "minute" | "minutes" => (&mut self.seconds, MINUTE),
            "h" | "hr" | "hrs" | "hour" | "hours" => (&mut self.seconds, HOUR),
            "d" | "day" | "days" => (&mut self.days, 1),
            "w" | "wk" | "wks" | "week" | "weeks" => (&mut self.days, 7),
            "mo" | "mos" | "mon" | "mons" | "month" | "months" => (&mut self.months, 1),
            "y" | "yr" | "yrs" | "year" | "years" => (&mut self.months, 12),
            _ => return Err(ADVICE.into()),
        };
        *part += amount * i128::from(factor);
        Ok(())
    }

    /// Fractions of months become days, and fractions of days become seconds.
    fn to_span(&self) -> Option<Span> {
        let days = self.days + self.months % NANOS * i128::from(MONTH_DAYS);
        let nanos = self.seconds + days % NANOS * i128::from(DAY);

        let whole = |billionths: i128| i64::try_from(billionths / NANOS).ok();
        let span =
            Span::try_from(SignedDuration::new(whole(nanos)?, i32::try_from(nanos % NANOS).ok()?))
                .ok()?;
        span.try_months(whole(self.months)?).ok()?.try_days(whole(days)?).ok()
    }
}

fn read_interval(mut words: &[&str]) -> Result<Interval, String> {
    if words.is_empty() {
        return Err(ADVICE.into());
    }
    let has_hours = words.iter().any(|word| word.starts_with(['h', 'H']));

    let mut interval = Interval::default();
    while let [word, rest @ ..] = words {
        words = rest;
        if word.contains(':') {
            interval.seconds += read_clock(word)?;
        } else if let Some((years, months)) = word.split_once('-') {
            // The style `sql_standard`: `1-6` is a year and six months.
            interval.months += 12 * read_amount(years)? + read_amount(months)?;
        } else {
            let amount = read_amount(word)?;
            match rest {
                // The same style: `3 4:05:06` begins with days.
                [clock, ..] if clock.contains(':') => interval.days += amount,
                ["M", ..] if !has_hours => {
                    return Err("'M' means minutes to some programs and months to others: write \
                                'min' or 'mo'"
                        .into());
                }
                [unit, rest @ ..] => {
                    interval.add(amount, unit)?;
                    words = rest;
                }
                [] => return Err(format!("a number needs a unit; {ADVICE}")),
            }
        }
    }
    Ok(interval)
}

/// `4:05:06.5` in nanoseconds.
fn read_clock(word: &str) -> Result<i128, String> {
    let parts: Vec<i128> = word.split(':').map(read_amount).collect::<Result<_, _>>()?;
    match parts[..] {
        [hours, minutes, seconds] if minutes < 60 * NANOS && seconds < 60 * NANOS => {
            Ok((hours * 60 + minutes) * 60 + seconds)
        }
        [_, _] => Err("that may be hours and minutes, or minutes and seconds: write units, as in \
                       1h 30m"
            .into()),
        _ => Err(ADVICE.into()),
    }
}

/// `12`, `1.5` or the `an` of `an hour`, in billionths.
fn read_amount(word: &str) -> Result<i128, String> {
    if word.eq_ignore_ascii_case("a") || word.eq_ignore_ascii_case("an") {
        return Ok(NANOS);
    }
    billionths(word).ok_or_else(|| ADVICE.into())
}

/// A decimal number without a sign, times a billion. It has at most twelve digits before the point,
/// so that no sum of them overflows.
pub fn billionths(number: &str) -> Option<i128> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
    let has_digits = |digits: &str, most: usize| {
        (1..=most).contains(&digits.len()) && digits.bytes().all(|digit| digit.is_ascii_digit())
    };
    if !has_digits(whole, 12) || !has_digits(fraction, 9) {
        return None;
    }
    format!("{whole}{fraction:0<9}").parse().ok()
}

/// `1 minute`, `30 days`, `1 day 12 hours`.
pub fn in_words(seconds: u64) -> String {
    let counts = [
        (seconds / DAY, "day"),
        (seconds % DAY / HOUR, "hour"),
        (seconds % HOUR / MINUTE, "minute"),
        (seconds % MINUTE, "second"),
    ];

    let mut parts = Vec::new();
    for (count, unit) in counts {
        match count {
            0 => {}
            1 => parts.push(format!("1 {unit}")),
            _ => parts.push(format!("{count} {unit}s")),
        }
    }
    if parts.is_empty() { "0 seconds".into() } else { parts.join(" ") }
}

/// In the largest unit that gives a whole number: `36h`.
pub fn abbreviated(seconds: u64) -> String {
    let unit = [(DAY, 'd'), (HOUR, 'h'), (MINUTE, 'm')]
        .into_iter()
        .find(|(length, _)| seconds.is_multiple_of(*length));
    let (length, letter) = unit.unwrap_or((1, 's'));
    format!("{}{letter}", seconds / length)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn lengths_of_time() {
        for (text, meant) in [
            ("90s", "1 minute 30 seconds"),
            ("1m", "1 minute"),
            ("1h 30m", "1 hour 30 minutes"),
            ("1H30M", "1 hour 30 minutes"),
            ("30D", "30 days"),
            (" 2 Days ", "2 days"),
            ("2w", "14 days"),
            ("1.5 days", "1 day 12 hours"),
            ("an hour and 5 Minutes", "1 hour 5 minutes"),
            ("1,5h", "1 hour 30 minutes"),
            ("1d,100s", "1 day 1 minute 40 seconds"),
            ("01:00:00,500", "1 hour"),
            ("1mo", "30 days"),
            ("1y", "365 days"),
            ("12 months", "365 days"),
            ("100 years", "36500 days"),
            ("3 4:05:06", "3 days 4 hours 5 minutes 6 seconds"),
            ("1-6", "545 days"),
        ] {
            assert_eq!(seconds(text).map(in_words).as_deref(), Ok(meant), "{text}");
        }
    }

    #[test]
    fn what_is_no_length_or_has_two_meanings_is_refused() {
        for text in [
            "",
            "@",
            "7",
            "0s",
            "5ms",
            "-1d",
            "1D ago",
            "1 day -01:00:00",
            "99999d",
            "101y",
            "never",
            "1,5 Days",
            "2026-12-31",
            "d",
        ] {
            assert!(seconds(text).is_err(), "{text}");
        }
        for text in ["86,400s", "3,600 seconds", "1h 1,000m", "PT86,400S", "1,000,000s"] {
            assert!(seconds(text).unwrap_err().contains("thousands"), "{text}");
        }
        assert!(seconds("1M").unwrap_err().contains("'min' or 'mo'"));
        assert!(seconds("1:30").unwrap_err().contains("1h 30m"));
    }

    proptest! {
        #[test]
        fn what_is_printed_is_read_back(length in 1..=SECONDS_MAX) {
            prop_assert_eq!(seconds(&in_words(length)), Ok(length));
            prop_assert_eq!(seconds(&in_words(length).to_uppercase()), Ok(length));
            prop_assert_eq!(seconds(&abbreviated(length)), Ok(length));
        }

        #[test]
        fn every_interval_style_of_postgres_means_the_same(
            (years, months, days) in (0..50_u64, 0..12_u64, 0..400_u64),
            (hours, minutes, secs) in (0..200_u64, 0..60_u64, 1..60_u64),
        ) {
            let meant =
                (years * 365 + months * 30 + days) * DAY + hours * HOUR + minutes * MINUTE + secs;
            for text in [
                format!(
                    "{years} years {months} mons {days} days {hours:02}:{minutes:02}:{secs:02}.25"
                ),
                format!(
                    "@ {years} years {months} mons {days} days {hours} hours {minutes} mins \
                     {secs}.25 secs"
                ),
                format!("+{years}-{months} +{days} +{hours}:{minutes:02}:{secs:02}.25"),
                format!("P{years}Y{months}M{days}DT{hours}H{minutes}M{secs}.25S"),
            ] {
                prop_assert_eq!(seconds(&text), Ok(meant), "{}", text);
            }
        }

        /// Released versions took what jiff reads, with days of 24 hours.
        #[test]
        fn what_was_valid_means_the_same(
            text in "([0-9]{1,3}w ?)?([0-9]{1,4} ?(d|days),? ?)?([0-9]{1,3}h ?)?\
                     ([0-9]{1,3}(\\.5)?(m|s|ms))?"
        ) {
            let released = text
                .parse::<Span>()
                .and_then(|span| span.to_duration(SpanRelativeTo::days_are_24_hours()))
                .map(|length| length.as_secs().unsigned_abs());
            if let Ok(length @ 1..=SECONDS_MAX) = released {
                prop_assert_eq!(seconds(&text), Ok(length));
            }
        }

        #[test]
        fn any_text_gives_a_length_in_range_or_advice(
            text in "([0-9]{1,14}|[-+:., @]|é|y|mons|D|w|h|M|s|ago|P|T){0,9}"
        ) {
            prop_assert!(seconds(&text).map_or_else(
                |advice| !advice.is_empty(),
                |length| (1..=SECONDS_MAX).contains(&length),
            ));
        }
    }
}
