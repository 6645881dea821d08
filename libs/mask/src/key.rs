//! The secret from which all masked values follow, with a hash and permutations under it.
//!
//! The hash is SipHash-2-4 with 128 bits, and the permutations are Feistel networks over it. Their
//! results must stay the same in later versions, since users keep masked ids in their tests.

use std::hash::Hasher as _;

use siphasher::sip128::{Hasher128 as _, SipHasher24};

/// As many as NIST's FF1 has.
const ROUNDS: u8 = 10;
/// Numbers below this one are mixed with each other.
const SMALL: u64 = 1024;

/// Gives equal values equal masks. Without it, nobody can try which value has a certain mask.
#[derive(Clone, Copy)]
pub struct Key([u8; 16]);

/// One digit of a number whose digits may have different bases.
#[derive(Clone, Copy)]
pub(crate) struct Digit {
    pub value: u8,
    pub base: u8,
}

impl Key {
    /// The key that follows from a random `secret` of 128 bits or more.
    pub fn new(secret: &[u8]) -> Key {
        Key(Key([0; 16]).hash(b'k', secret).to_le_bytes())
    }

    /// Hashes for different purposes are unrelated.
    pub(crate) fn hash(&self, purpose: u8, value: &[u8]) -> u128 {
        let mut hasher = SipHasher24::new_with_key(&self.0);
        hasher.write(&[purpose]);
        hasher.write(value);
        hasher.finish128().as_u128()
    }

    /// A permutation that keeps the sign and about the size of a number. So the result does not
    /// depend on the column's type, fits that type, and leaves room for a sequence to go on.
    pub(crate) fn permute_integer(&self, number: i64) -> i64 {
        let (first, bits) = match number {
            ..0 => return !self.permute_integer(!number),
            0 => return 0,
            _ => range_of(number.unsigned_abs()),
        };
        let mut offset = number.unsigned_abs() - first;
        loop {
            offset = self.permute_bits(offset, bits, first);
            // Zero stays out of the first range. Going on along the cycle keeps the permutation.
            if first + offset != 0 {
                return (first + offset).cast_signed();
            }
        }
    }

    /// Permutes the numbers with this many `bits`, in another way for each `range`.
    fn permute_bits(&self, number: u64, bits: u32, range: u64) -> u64 {
        let low = (1 << (bits / 2)) - 1;
        let high = ((1 << bits) - 1) ^ low;
        (0..ROUNDS).fold(number, |number, round| {
            let changed = if round % 2 == 0 { low } else { high };
            let mut input = [round; 17];
            input[..8].copy_from_slice(&range.to_le_bytes());
            input[8..16].copy_from_slice(&(number & !changed).to_le_bytes());
            number ^ (self.hash(b'i', &input) as u64 & changed)
        })
    }

    /// Permutes all numbers that have these bases.
    pub(crate) fn permute_digits(&self, digits: &mut [Digit]) {
        let mut input = Vec::with_capacity(2 * digits.len() + 1);
        input.extend(digits.iter().map(|digit| digit.base));
        let bases_len = input.len();
        for round in 0..ROUNDS {
            let (left, right) = digits.split_at_mut(digits.len() / 2);
            let (changed, other) = if round % 2 == 0 { (left, right) } else { (right, left) };
            input.truncate(bases_len);
            input.extend(other.iter().map(|digit| digit.value).chain([round]));

            let mut bits = self.hash(b'd', &input);
            for (index, group) in changed.chunks_mut(4).enumerate() {
                if index > 0 {
                    bits = self.hash(b'n', &bits.to_le_bytes());
                }
                for (place, digit) in group.iter_mut().enumerate() {
                    let step = u32::from((bits >> (16 * place)) as u16);
                    digit.value = ((u32::from(digit.value) + step) % u32::from(digit.base)) as u8;
                }
            }
        }
    }
}

/// The first number of the range in which a positive `number` stays, and the bits that vary in it.
/// A range is a power of two. Those at the end of `smallint`, `integer` and `bigint` are split in
/// 16, since a sequence has to go on behind the range.
fn range_of(number: u64) -> (u64, u32) {
    let bits = match number.ilog2() {
        _ if number < SMALL => SMALL.ilog2(),
        last @ (14 | 30 | 62) => last - 4,
        bits => bits,
    };
    (number >> bits << bits, bits)
}
