//! Values that the catalog holds or derives, and that also travel between processes. They are apart
//! from `wire`, which exports them too, so that the catalog and the planner depend on nothing that
//! does IO.

// From the bottom up: a module uses only those in its own paragraph and above it.
mod addresses;
mod clients;
mod error_code;
mod positions;
mod preparation;

mod refusal;

pub use addresses::{Node, Peer, PublicKey};
pub use clients::{Access, ID_PREFIX, REPLICA_SUFFIX};
pub use error_code::ErrorCode;
pub use positions::{Ancestor, Boundary};
pub use preparation::{SqlStep, StoredPassword};
pub use refusal::{Refusal, RefusalKind};
