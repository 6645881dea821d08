//! Full-page images without any other change: `XLOG_FPI` and `XLOG_FPI_FOR_HINT`.

use pgformat::Page;
use pgformat::records::xlog::FPI_FOR_HINT;

use crate::{Change, Fault, Target};

/// Is called only for blocks without an image. With `full_page_writes=off` Postgres logs hint bits
/// that way, and there is nothing to do.
pub fn redo(target: &Target<'_>, _page: &mut Page) -> Result<Change, Fault> {
    if target.kind() == FPI_FOR_HINT {
        Ok(Change::Keep)
    } else {
        Err(Fault::Other("the record lacks its full-page image"))
    }
}
