//! Generic records (Postgres's `generic_xlog.c`), which extensions such as bloom use: byte ranges
//! that replace what is there.

use pgformat::Page;

use crate::bytes::Fields as _;
use crate::{Change, Fault, Target, page};

/// The block's data: for each range `offset u16 | length u16 | bytes`.
pub fn redo(target: &Target<'_>, page: &mut Page) -> Result<Change, Fault> {
    let mut data = target.data();
    while !data.rest().is_empty() {
        let offset = data.u16()?;
        let length = data.u16()?;
        page.put(offset.into(), data.take(length.into())?)?;
    }

    let bounds = page::bounds(page)?;
    page[bounds.lower..bounds.upper].fill(0);
    Ok(Change::Stamp)
}
