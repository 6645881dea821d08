//! The decisions. No IO.

pub mod blocks;
pub mod event;
pub mod halving;
pub mod history;
pub mod lineage;
pub mod pairs;
pub mod part;
pub mod print;
pub mod relations;
pub mod rows;
pub mod scanner;
pub mod script;
pub mod sql;
