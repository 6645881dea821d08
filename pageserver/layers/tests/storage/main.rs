//! The storage engine through its public interface: against a model, against other writers, against
//! a failing object store.

#![expect(clippy::unwrap_used, reason = "tests: the lint's own exception does not reach helpers")]

mod ancestry;
mod bulk;
mod downgrade;
mod far;
mod faults;
mod fencing;
mod hand_over;
mod history;
mod manifests;
mod model;
mod pages;
mod peers;
mod scrub;
mod support;
mod uploads;
