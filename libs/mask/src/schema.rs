//! All that needs a rule in a project, and the queries that find it.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// Comes before each of these queries. Without statistics of the system catalogs, Postgres would
/// join all tables with each other in nested loops.
pub const SESSION: &str = "SET client_encoding = UTF8; SET jit = off; SET enable_nestloop = off";
/// Gives each [`Table`] of a database as JSON.
pub const TABLES: &str = include_str!("schema.sql");
/// Gives [`Database::extras`].
pub const EXTRAS: &str = "\
SELECT 'large_objects' WHERE EXISTS (SELECT FROM pg_largeobject_metadata)
UNION SELECT 'user_mappings' FROM pg_user_mapping
UNION SELECT 'server_options' FROM pg_foreign_server WHERE srvoptions IS NOT NULL
UNION SELECT 'server_options' FROM pg_foreign_data_wrapper WHERE fdwoptions IS NOT NULL";
/// Gives the names of the settings of all roles and databases.
pub const SETTINGS: &str =
    "SELECT lower(split_part(unnest(setconfig), '=', 1)) FROM pg_db_role_setting";

/// One project.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Schema {
    /// By name, without templates that Postgres has made.
    pub databases: BTreeMap<String, Database>,
    /// The settings of applications and extensions, which have a dot in their names.
    pub settings: BTreeSet<String>,
}

/// One database.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Database {
    /// Its tables, without partitions.
    pub tables: Vec<Table>,
    /// Which of `large_objects`, `user_mappings` and `server_options` it has.
    pub extras: BTreeSet<String>,
}

/// One table, with all its partitions.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Table {
    /// The name of its schema.
    pub schema: String,
    /// Its own name.
    pub name: String,
    /// Present if an extension has made it: the `WHERE` clause for the rows that users have added.
    pub extension_filter: Option<String>,
    /// What has its rows: the table itself, or its partitions.
    pub parts: Vec<Part>,
    /// The schema and the name of each of its partitions, at any depth.
    pub partitions: Vec<(String, String)>,
    /// In their order.
    pub columns: Vec<Column>,
    /// Those of its partitions too.
    pub unique_indexes: Vec<UniqueIndex>,
    /// Those that lead away from it.
    pub foreign_keys: Vec<ForeignKey>,
}

/// A table or a partition that has rows.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Part {
    /// As SQL has it.
    pub name: String,
    /// Its size when Postgres last looked.
    pub bytes: u64,
}

/// One column.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Column {
    /// Its name.
    pub name: String,
    /// Its type as SQL has it.
    pub type_name: String,
    /// The `typname` of the type below all domains; or `array`, `enum` or `other`.
    pub base: String,
    /// The most characters that it takes.
    pub length: Option<usize>,
    /// It is `NOT NULL`.
    pub is_required: bool,
    /// Postgres computes it from other columns.
    pub is_generated: bool,
    /// It decides about the partition of a row.
    pub is_partition_key: bool,
    /// A check constraint lists all its values.
    pub has_listed_values: bool,
    /// A check constraint matches its values against a pattern.
    pub has_pattern: bool,
    /// The sequence that gives its new values, as SQL has it.
    pub sequence: Option<String>,
}

/// A unique index or a primary key.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct UniqueIndex {
    /// The columns in its key, also those within expressions.
    pub columns: Vec<String>,
    /// It has only some of the rows.
    pub is_partial: bool,
    /// Rows with a null never conflict.
    pub allows_nulls: bool,
}

/// A foreign key.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ForeignKey {
    /// The schema of the table that it references.
    pub schema: String,
    /// That table.
    pub table: String,
    /// Each column, with the one that it references.
    pub columns: Vec<(String, String)>,
}

/// The types that rules tell apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Text,
    /// `citext`, whose values are equal in any case of letters.
    CaselessText,
    /// With its largest value.
    Integer(i64),
    Fraction,
    Uuid,
    Bytes,
    Other,
}

impl Column {
    pub(crate) fn kind(&self) -> Kind {
        match self.base.as_str() {
            "text" | "varchar" | "bpchar" | "name" => Kind::Text,
            "citext" => Kind::CaselessText,
            "int2" => Kind::Integer(i16::MAX.into()),
            "int4" => Kind::Integer(i32::MAX.into()),
            "int8" => Kind::Integer(i64::MAX),
            "numeric" | "float4" | "float8" => Kind::Fraction,
            "uuid" => Kind::Uuid,
            "bytea" => Kind::Bytes,
            _ => Kind::Other,
        }
    }

    pub(crate) fn is_text(&self) -> bool {
        matches!(self.kind(), Kind::Text | Kind::CaselessText)
    }
}

impl Table {
    pub(crate) fn column(&self, name: &str) -> Option<&Column> {
        self.columns.iter().find(|column| column.name == name)
    }

    /// The columns that need a rule.
    pub(crate) fn stored_columns(&self) -> impl Iterator<Item = &Column> {
        self.columns.iter().filter(|column| !column.is_generated)
    }
}

impl Database {
    pub(crate) fn table(&self, schema: &str, name: &str) -> Option<&Table> {
        self.tables.iter().find(|table| table.name == name && table.schema == schema)
    }
}
