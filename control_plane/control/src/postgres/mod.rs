//! What is inside a branch: its roles, its databases and their schemas. Postgres is the truth about
//! these, so each request asks it, and the catalog has no copy.
//!
//! # Crash story
//! Each change is one transaction in Postgres. A view of the past is an ephemeral branch with a
//! lease, which the planner deletes if its request does not.

pub mod promotion_findings;
pub mod row_security;
pub mod tasks;

pub mod clients;
pub mod databases;
pub mod grants;
pub mod kept_rows;
pub mod promotion_check;
pub mod reload;
pub mod roles;
pub mod schemas;
pub mod subscriptions;
pub mod top;
