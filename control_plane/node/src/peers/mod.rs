//! This node among the others: how it joins the cluster, exchanges reports, follows the roster and
//! the catalog, and routes connections.

pub mod catalog_copy;
pub mod following;
pub mod founding;
pub mod joining;
pub mod polling;
pub mod readiness;
pub mod reports;
pub mod routing;
pub mod signing_keys;
