//! Sequences (Postgres's `sequence.c`): a page with one tuple, logged whole.

use pgformat::Page;

use crate::bytes::Fields as _;
use crate::page::{self, Place};
use crate::{Change, Fault, Target};

const MAGIC: u32 = 0x1717;
const SPECIAL_SIZE: usize = 4;

/// The record: `RelFileLocator` (12 bytes), then the tuple.
pub fn redo(target: &Target<'_>, page: &mut Page) -> Result<Change, Fault> {
    if target.block.id != 0 {
        return Err(Fault::Unsupported);
    }
    let mut main = target.main();
    main.take(12)?;

    page::init(page, SPECIAL_SIZE);
    let special = page::special(page, SPECIAL_SIZE)?;
    page.put_u32(special, MAGIC)?;
    page::add_item(page, 1, main.rest(), Place::Insert)?;
    Ok(Change::Stamp)
}
