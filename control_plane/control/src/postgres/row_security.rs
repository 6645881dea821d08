//! Keeps the roles with access to all tables from getting around row security.
//!
//! Postgres does not apply a table's policies to those who read its partitions or its parents, or a
//! view or rule that runs with its owner's rights. So an event trigger, the *guard*, takes these
//! from the two roles, in the transaction that makes them or that enables row security.
//!
//! Only a superuser could restore an event trigger, so no dump may have it: its functions are in
//! `pg_catalog`, and it is a member of `plpgsql`. Whatever copies a database by `pg_dump` therefore
//! has to run [`guard_if_needed`].

/// A condition of SQL: the two roles get the future tables of this database.
pub const HAS_DEFAULT_PRIVILEGES: &str = "EXISTS (SELECT FROM pg_default_acl, aclexplode(defaclacl)
    WHERE grantee = to_regrole('varve_read_all_tables'))";

const INSTALLATION: &str = include_str!("row_security.sql");

/// Statements that install the guard, and apply it to all that exists. They can be repeated.
pub fn guard() -> String {
    INSTALLATION.replace("{is_needed}", "true")
}

/// The same, but they do nothing in a database that the two roles have no access to.
pub fn guard_if_needed() -> String {
    INSTALLATION.replace("{is_needed}", HAS_DEFAULT_PRIVILEGES)
}
