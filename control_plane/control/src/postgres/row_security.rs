//! Keeps the roles with access to all tables from getting around row security.
//!
//! Postgres does not apply a table's policies to those who read its partitions or its parents, or a
//! view or rule that runs with its owner's rights. So an event trigger takes these from the two
//! roles, in the transaction that makes them or that enables row security.
//!
//! Only a superuser could restore an event trigger, so no dump may have it: its functions are in
//! `pg_catalog`, and it is a member of `plpgsql`. Whatever copies a database by `pg_dump` therefore
//! has to run [`GUARD`] again.

/// Installs the trigger, and applies it to all that exists. It does nothing in a database that
/// gives the two roles no default privileges, and it can be repeated.
pub const GUARD: &str = include_str!("row_security.sql");
