//! The option that chooses one of a branch's endpoints.

use catalog::roles::{EndpointKind, REPLICAS_MAX};
use clap::Args;

/// The primary, or a replica.
#[derive(Args, Clone, Copy)]
pub struct Which {
    /// The branch's first read replica instead of its primary, or the one with this number.
    #[arg(long, value_name = "NUMBER", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "1")]
    #[arg(value_parser = clap::value_parser!(u8).range(1..=i64::from(REPLICAS_MAX)))]
    replica: Option<u8>,
}

impl Which {
    /// The endpoint that is meant.
    pub fn kind(self) -> EndpointKind {
        self.replica.map_or(EndpointKind::Primary, EndpointKind::Replica)
    }
}

/// What tables call the endpoint with this number.
pub fn name(number: u8) -> String {
    match number {
        0 => "primary".into(),
        1 => "replica".into(),
        _ => format!("replica {number}"),
    }
}
