//! Data checksums of pages (storage/checksum_impl.h), the same in all majors.
//!
//! The page, with its checksum taken as zero, is read as rows of 32 numbers. Each column is hashed
//! by itself; the 32 results and the page's number are folded into 16 bits. Postgres computes this
//! when it writes a page, so the checksum of a page from WAL or from redo is never up to date.

use types::BlockNumber;

use crate::{Page, page};

const COLUMNS: usize = 32;
const ROW_SIZE: usize = COLUMNS * 4;
const PRIME: u32 = 16_777_619;
/// Where `pd_checksum` is.
const FIELD: std::ops::Range<usize> = 8..10;

/// The initial value of each column's hash.
#[rustfmt::skip]
const SEEDS: [u32; COLUMNS] = [
    0x5B1F_36E9, 0xB852_5960, 0x02AB_50AA, 0x1DE6_6D2A,
    0x79FF_467A, 0x9BB9_F8A3, 0x217E_7CD2, 0x83E1_3D2C,
    0xF8D4_474F, 0xE39E_B970, 0x42C6_AE16, 0x9932_16FA,
    0x7B09_3B5D, 0x98DA_FF3C, 0xF718_902A, 0x0B1C_9CDB,
    0xE58F_764B, 0x1876_36BC, 0x5D7B_3BB1, 0xE73D_E7DE,
    0x92BE_C979, 0xCCA6_C0B2, 0x304A_0979, 0x85AA_43D4,
    0x7831_25BB, 0x6CA8_EAA2, 0xE407_EAC6, 0x4B5C_FC3E,
    0x9FBF_8C76, 0x15CA_20BE, 0xF2CA_9FD3, 0x959B_D756,
];

#[inline(always)]
fn add_row(sums: &mut [u32; COLUMNS], row: &[u8; ROW_SIZE]) {
    for (sum, number) in sums.iter_mut().zip(row.as_chunks::<4>().0) {
        let mixed = *sum ^ u32::from_le_bytes(*number);
        *sum = mixed.wrapping_mul(PRIME) ^ (mixed >> 17);
    }
}

/// The hash of each column. It is inlined so that each caller compiles it for its own instructions.
#[inline(always)]
fn sums(page: &Page, before_row: impl Fn(&[u8; ROW_SIZE])) -> [u32; COLUMNS] {
    let (rows, _) = page.as_chunks::<ROW_SIZE>();
    let mut first = rows[0];
    first[FIELD].fill(0);

    let mut sums = SEEDS;
    add_row(&mut sums, &first);
    for row in &rows[1..] {
        before_row(row);
        add_row(&mut sums, row);
    }
    add_row(&mut sums, &[0; ROW_SIZE]);
    add_row(&mut sums, &[0; ROW_SIZE]);
    sums
}

/// It also prefetches: an import checks uncached pages that follow each other in memory, and
/// the processor by itself does not read ahead beyond 4 KiB. A prefetch may name any address.
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2")]
fn sums_with_avx2(page: &Page) -> [u32; COLUMNS] {
    use std::arch::x86_64::{_MM_HINT_T1, _mm_prefetch};
    sums(page, |row| {
        for cache_line in [0, 64] {
            _mm_prefetch::<_MM_HINT_T1>(row.as_ptr().wrapping_add(4096 + cache_line).cast());
        }
    })
}

fn quickest_sums(page: &Page) -> [u32; COLUMNS] {
    #[cfg(target_arch = "x86_64")]
    if is_x86_feature_detected!("avx2") {
        // SAFETY: the processor has these instructions.
        return unsafe { sums_with_avx2(page) };
    }
    sums(page, |_| ())
}

/// The checksum that belongs to `page` as block `block` of its fork. `None` for a page that was
/// never initialised: it has none.
fn compute(page: &Page, block: BlockNumber) -> Option<[u8; 2]> {
    if page::is_new(page) {
        return None;
    }

    let folded = quickest_sums(page).into_iter().fold(block, |all, sum| all ^ sum);
    Some(((folded % 65535 + 1) as u16).to_le_bytes())
}

/// Whether Postgres accepts `page` as block `block` of a fork, in a cluster with checksums.
pub fn is_right(page: &Page, block: BlockNumber) -> bool {
    compute(page, block).is_none_or(|checksum| page[FIELD] == checksum)
}

/// Writes the page's checksum into its header, so that [`is_right`] holds.
pub fn set(page: &mut Page, block: BlockNumber) {
    if let Some(checksum) = compute(page, block) {
        page[FIELD].copy_from_slice(&checksum);
    }
}
