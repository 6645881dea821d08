//! How urgent a read of pages is.

/// Who waits for a read, the most urgent first. It goes with the read from the compute's mount to
/// the object store (hazard H-S33).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Priority {
    /// A query waits for these few pages.
    Query,
    /// A query reads many pages in order, and will need these soon.
    Scan,
    /// No query waits: warming, eviction and merges.
    Background,
}

impl Priority {
    /// Its name in the page stream's start-up packet.
    pub const fn name(self) -> &'static str {
        match self {
            Priority::Query => "query",
            Priority::Scan => "scan",
            Priority::Background => "background",
        }
    }

    /// The priority with this name.
    pub fn named(name: &str) -> Option<Priority> {
        let all = [Priority::Query, Priority::Scan, Priority::Background];
        all.into_iter().find(|priority| priority.name() == name)
    }
}
