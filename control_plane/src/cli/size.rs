//! Reads sizes and shares of a processor as people type them. No IO.

use catalog::endpoint_options::Size;

use crate::cli::duration::billionths;

const BILLION: i128 = 1_000_000_000;

/// Bytes, from `512MB` or `1.5 GiB`. As in Postgres, each unit is 1024 times the one before.
pub fn bytes(text: &str) -> Result<u64, String> {
    let (number, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let unit = unit.trim().to_ascii_lowercase();
    let prefix = unit.strip_suffix("ib").or(unit.strip_suffix('b')).unwrap_or(&unit);
    let power = ["k", "m", "g", "t"].iter().position(|known| *known == prefix);

    let scaled = power.and_then(|power| scale(number, 1 << (10 * (power + 1))));
    scaled.ok_or_else(|| "give a size with a unit, such as 512MB or 10GB".into())
}

/// Thousandths of a core, from `2` or `0.5`.
pub fn millicores(text: &str) -> Result<u64, String> {
    scale(text, 1000).ok_or_else(|| "give a number of cores, such as 2 or 0.5".into())
}

/// Also takes `default`, which is 0 in the API.
pub fn or_default(
    read: fn(&str) -> Result<u64, String>,
) -> impl Fn(&str) -> Result<u64, String> + Clone {
    move |text| if text.trim().eq_ignore_ascii_case("default") { Ok(0) } else { read(text) }
}

/// An endpoint's size as it could be typed, if it has one.
pub fn in_words(size: Size) -> Option<String> {
    let memory = size.memory_bytes.map(|bytes| match bytes >> 20 {
        mib if mib % 1024 == 0 => format!("{}GB", mib >> 10),
        mib => format!("{mib}MB"),
    });
    let cpu = size.cpu_millicores.map(|own| format!("{} CPU", own as f64 / 1e3));
    memory.into_iter().chain(cpu).reduce(|one, other| format!("{one}, {other}"))
}

/// `number` times `factor`, if that is at least 1.
fn scale(number: &str, factor: i128) -> Option<u64> {
    let product = billionths(number.trim())?.checked_mul(factor)? / BILLION;
    u64::try_from(product).ok().filter(|product| *product > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_need_a_unit_and_count_as_in_postgres() {
        for (text, expected) in [("512MB", 512 << 20), ("1.5 GiB", 3 << 29), ("2t", 2 << 40)] {
            assert_eq!(bytes(text), Ok(expected), "{text}");
        }
        for text in ["", "512", "MB", "0GB", "-1GB", "1 GBs", "99999999999TB", "1 é"] {
            assert!(bytes(text).is_err(), "{text}");
        }
        assert_eq!(millicores("0.5"), Ok(500));
    }
}
