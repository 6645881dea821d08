//! CORE: rules + rows -> rows without personal data (hazard H-I10).
//!
//! A file of [`rules`] says what becomes of each column of a [`schema`]. [`first_rules`] writes
//! such a file, and [`check`] finds what it lacks and what cannot work. [`plan`] turns checked
//! rules into the statements that read and write each table, and [`rows`] changes the rows between
//! the two.
//!
//! Only what a rule names is ever read. No error has a value of a row, and no statement has the
//! [`key`].

#![forbid(unsafe_code)]

// From the bottom up: a module uses only those in its own paragraph and above it.
pub mod key;
pub mod rules;
pub mod schema;

mod made_up;

pub mod rows;

pub mod check;
pub mod plan;

pub mod first_rules;

#[cfg(test)]
mod tests;
