//! Applies the keyed rules to rows in the text format of `COPY`.
//!
//! Values stay as `COPY` has escaped them: equal values are escaped alike, and what is written in
//! their place needs no escaping.

use crate::key::{Digit, Key};
use crate::made_up;
use crate::rules::Keyed;
use crate::schema::{Column, Kind};

/// The hash of a text has 80 bits. Among a billion values, two get the same one in fewer than one
/// of two million projects.
pub(crate) const HASH_LEN: usize = 16;
/// No mail is delivered to this domain (RFC 2606).
pub(crate) const MAIL_DOMAIN: &str = "@example.com";
const BASE_32: &[u8; 32] = b"abcdefghijklmnopqrstuvwxyz234567";
const HEX: &[u8; 16] = b"0123456789abcdef";
const NULL: &[u8] = b"\\N";

/// Why a row cannot be masked. It never has a value.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum RowError {
    /// The query has not given the columns of the plan.
    #[error("a row does not have {0} values: each SQL rule must be one expression")]
    Shape(usize),
    /// The column with this name.
    #[error("a value of '{0}' is not of the column's type")]
    Value(String),
}

/// Masks the rows of one table.
#[derive(Clone, Debug, Default)]
pub struct Masker {
    /// For each value of a row, what is left to do.
    fields: Vec<Option<Field>>,
}

#[derive(Clone, Debug)]
struct Field {
    rule: Keyed,
    name: String,
    kind: Kind,
    length: usize,
    /// Spaces at its end mean nothing.
    is_padded: bool,
}

impl Masker {
    /// Adds a value to the rows, which passes unchanged without a `rule`.
    pub(crate) fn push(&mut self, column: &Column, rule: Option<Keyed>) {
        self.fields.push(rule.map(|rule| Field {
            rule,
            name: column.name.clone(),
            kind: column.kind(),
            length: column.length.unwrap_or(usize::MAX),
            is_padded: column.base == "bpchar",
        }));
    }

    /// Appends the masked form of one whole `row` to `out`. After an error, `out` has a part of it.
    pub fn mask(&self, key: &Key, row: &[u8], out: &mut Vec<u8>) -> Result<(), RowError> {
        if self.fields.iter().all(Option::is_none) {
            out.extend_from_slice(row);
            return Ok(());
        }

        let shape = || RowError::Shape(self.fields.len());
        let row = row.strip_suffix(b"\n").filter(|row| !row.contains(&b'\n')).ok_or_else(shape)?;
        let mut values = row.split(|byte| *byte == b'\t');
        for field in &self.fields {
            match (field, values.next().ok_or_else(shape)?) {
                (Some(field), value) if value != NULL => field
                    .mask(key, value, out)
                    .ok_or_else(|| RowError::Value(field.name.clone()))?,
                (_, value) => out.extend_from_slice(value),
            }
            out.push(b'\t');
        }
        out.pop();
        out.push(b'\n');
        values.next().map_or(Ok(()), |_| Err(shape()))
    }
}

impl Field {
    /// `None` if the value or the rule does not fit the type.
    fn mask(&self, key: &Key, value: &[u8], out: &mut Vec<u8>) -> Option<()> {
        match (self.rule, self.kind) {
            (_, Kind::Text) => self.mask_text(key, value, out),
            (_, Kind::CaselessText) => {
                let lower = str::from_utf8(value).map(|text| text.to_lowercase().into_bytes());
                self.mask_text(key, &lower.unwrap_or_else(|_| value.to_ascii_lowercase()), out);
            }
            (Keyed::Hash, Kind::Integer(_)) => {
                out.extend(key.permute_integer(integer(value)?).to_string().bytes());
            }
            (Keyed::Hash, Kind::Uuid) => uuid(key, value, out)?,
            (Keyed::Hash, Kind::Bytes) => {
                out.extend(format!("\\\\x{:032x}", key.hash(b'b', value)).bytes());
            }
            (Keyed::Number, Kind::Fraction) => out.extend(number(key, value)?),
            (Keyed::Number, Kind::Integer(max)) => {
                let fits = |text: &[u8]| integer(text).filter(|own| (!max..=max).contains(own));
                fits(value)?;
                // This ends at the latest when the cycle is back at `value`.
                let mut masked = number(key, value)?;
                while fits(&masked).is_none() {
                    masked = number(key, &masked)?;
                }
                out.extend(masked);
            }
            _ => return None,
        }
        Some(())
    }

    fn mask_text(&self, key: &Key, mut value: &[u8], out: &mut Vec<u8>) {
        while let (true, Some(shorter)) = (self.is_padded, value.strip_suffix(b" ")) {
            value = shorter;
        }
        let make_up = match self.rule {
            // Many applications store it in place of a null.
            _ if value.is_empty() => return,
            Keyed::Scramble | Keyed::Number => return scramble(key, value, out),
            Keyed::Hash => return hash(key.hash(b't', value), out),
            Keyed::Email => {
                hash(key.hash(b'e', value), out);
                return out.extend(MAIL_DOMAIN.bytes());
            }
            Keyed::Name => made_up::name,
            Keyed::FirstName => made_up::first_name,
            Keyed::LastName => made_up::last_name,
            Keyed::Street => made_up::street,
            Keyed::City => made_up::city,
        };
        out.extend(make_up(key.hash(b'm', value)).bytes().take(self.length));
    }
}

fn integer(text: &[u8]) -> Option<i64> {
    str::from_utf8(text).ok()?.parse().ok()
}

fn hash(bits: u128, out: &mut Vec<u8>) {
    out.extend((0..HASH_LEN).map(|place| BASE_32[(bits >> (5 * place)) as usize % 32]));
}

/// Keeps the digits that tell the version and the variant, which applications may check.
fn uuid(key: &Key, value: &[u8], out: &mut Vec<u8>) -> Option<()> {
    if value.len() != 36 {
        return None;
    }
    let places = || (0..36).filter(|place| ![8, 13, 14, 18, 19, 23].contains(place));
    let digit = |place: usize| {
        Some(Digit { value: char::from(value[place]).to_digit(16)? as u8, base: 16 })
    };
    let mut digits = places().map(digit).collect::<Option<Vec<_>>>()?;
    key.permute_digits(&mut digits);

    let start = out.len();
    out.extend_from_slice(value);
    for (place, digit) in places().zip(digits) {
        out[start + place] = HEX[usize::from(digit.value)];
    }
    Some(())
}

/// Permutes the digits from the first that is not zero up to the exponent.
fn number(key: &Key, value: &[u8]) -> Option<Vec<u8>> {
    let mut masked = value.to_vec();
    if matches!(value, b"NaN" | b"Infinity" | b"-Infinity") {
        return Some(masked);
    }
    if !value.iter().all(|byte| b"0123456789.e+-".contains(byte)) {
        return None;
    }
    let mantissa = masked.iter_mut().take_while(|byte| **byte != b'e');
    let places = mantissa.filter(|byte| byte.is_ascii_digit()).skip_while(|byte| **byte == b'0');
    let mut places = Vec::from_iter(places.map(|byte| (byte, b'0', 10)));
    if let Some((_, first, base)) = places.first_mut() {
        *first = b'1';
        *base = 9;
    }
    permute(key, places);
    Some(masked)
}

/// Letters and digits are permuted, whatever their case. Other characters of ASCII stay, and any
/// character outside of ASCII becomes a letter.
fn scramble(key: &Key, value: &[u8], out: &mut Vec<u8>) {
    let start = out.len();
    let continues = |before: &u8, byte: &u8| !before.is_ascii() && byte & 0xc0 == 0x80;
    out.extend(value.chunk_by(continues).map(|character| match character {
        [byte] if byte.is_ascii() => *byte,
        _ => b'a' + (key.hash(b'c', character) % 26) as u8,
    }));

    let mut is_escaped = false;
    let places = out[start..].iter_mut().filter_map(|byte| {
        let was_escaped = is_escaped;
        is_escaped = !was_escaped && *byte == b'\\';
        match *byte {
            _ if was_escaped => None,
            b'0'..=b'9' => Some((byte, b'0', 10)),
            b'a'..=b'z' => Some((byte, b'a', 26)),
            b'A'..=b'Z' => Some((byte, b'A', 26)),
            _ => None,
        }
    });
    permute(key, places.collect());
}

/// Each place has a character, the first one that it may have, and how many there are.
fn permute(key: &Key, places: Vec<(&mut u8, u8, u8)>) {
    let digit =
        |(byte, first, base): &(&mut u8, u8, u8)| Digit { value: **byte - first, base: *base };
    let mut digits = Vec::from_iter(places.iter().map(digit));
    key.permute_digits(&mut digits);
    for ((byte, first, _), digit) in places.into_iter().zip(digits) {
        *byte = first + digit.value;
    }
}
