//! What the system catalogs of one database say at one moment.

use std::collections::BTreeMap;

use serde::Deserialize;
use types::{FileTag, Fork, Oid};

/// One row of JSON for each [`Relation`].
pub const RELATIONS: &str = include_str!("relations.sql");
/// An expression for the table `c` of `pg_class`. While its value stays the same, the same page
/// gives the same text. It covers columns, missing values and labels, also in nested types. It
/// begins with [`HAS_NAMES`] if that is not certain (hazard H-R6).
pub const SHAPE: &str = include_str!("shape.sql");
const HAS_NAMES: &str = "names ";
/// Objects with lower ids come with Postgres.
const FIRST_USERS_OID: Oid = 16384;

/// A row of `pg_class`.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct Relation {
    pub oid: Oid,
    /// In SQL, with its schema.
    pub name: String,
    pub schema: String,
    pub bare_name: String,
    /// `relkind`
    pub kind: char,
    pub is_logged: bool,
    pub is_heap: bool,
    /// The table of which it is a partition.
    pub parent: Option<Oid>,
    pub file: Option<[Oid; 3]>,
}

/// What it means that a relation is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Meaning {
    /// Rows of a table or of a materialized view have changed.
    Rows,
    /// DDL has run.
    Catalog,
    LargeObjects,
    /// It only goes along with other changes, or is what Postgres does by itself.
    Nothing,
}

impl Relation {
    /// Its main fork.
    pub fn file(&self) -> Option<FileTag> {
        self.file.map(|[spc, db, rel]| FileTag::new(spc, db, rel, Fork::Main))
    }

    /// Whether users mean it by `text`: its name with or without its schema, quoted or not.
    pub fn is_called(&self, text: &str) -> bool {
        let Relation { name, schema, bare_name, .. } = self;
        let quoted = types::sql::identifier(bare_name);
        [name, bare_name, &quoted, &format!("{schema}.{bare_name}")].iter().any(|own| *own == text)
    }

    /// What its writes mean (hazard H-R16).
    pub fn meaning(&self) -> Meaning {
        match (self.kind, self.bare_name.as_str()) {
            ('r' | 'm', _) if self.oid >= FIRST_USERS_OID => Meaning::Rows,
            ('r', "pg_largeobject" | "pg_largeobject_metadata") => Meaning::LargeObjects,
            ('r', "pg_statistic" | "pg_statistic_ext_data") => Meaning::Nothing,
            ('r', _) => Meaning::Catalog,
            _ => Meaning::Nothing,
        }
    }

    /// Whether its rows can be compared, or those of its partitions.
    fn is_table(&self) -> bool {
        self.oid >= FIRST_USERS_OID && (self.kind == 'p' || (self.kind == 'r' && self.is_logged))
    }

    /// What it is, if it has rows that cannot be compared (hazard H-R11).
    pub fn left_out_as(&self) -> Option<&'static str> {
        match self.kind {
            'r' if !self.is_logged => Some("unlogged table"),
            'f' => Some("foreign table"),
            'm' => Some("materialized view"),
            _ => None,
        }
    }
}

/// All relations of a database.
#[derive(Clone, Debug, Default)]
pub struct Relations {
    by_oid: BTreeMap<Oid, Relation>,
    by_file: BTreeMap<FileTag, Oid>,
}

impl FromIterator<Relation> for Relations {
    fn from_iter<T: IntoIterator<Item = Relation>>(all: T) -> Relations {
        let by_oid = BTreeMap::from_iter(all.into_iter().map(|one| (one.oid, one)));
        let by_file = by_oid.values().filter_map(|one| Some((one.file()?, one.oid))).collect();
        Relations { by_oid, by_file }
    }
}

impl Relations {
    pub fn all(&self) -> impl Iterator<Item = &Relation> {
        self.by_oid.values()
    }

    pub fn get(&self, oid: Oid) -> Option<&Relation> {
        self.by_oid.get(&oid)
    }

    pub fn with_file(&self, file: FileTag) -> Option<&Relation> {
        self.get(*self.by_file.get(&file)?)
    }

    /// The id of their database.
    pub fn database(&self) -> Oid {
        self.by_file.keys().map(|file| file.db).max().unwrap_or_default()
    }

    /// The table under which the rows of `relation` are counted.
    pub fn root<'a>(&'a self, relation: &'a Relation) -> &'a Relation {
        let upwards = std::iter::successors(Some(relation), |own| self.get(own.parent?));
        upwards.take(self.by_oid.len()).last().unwrap_or(relation)
    }

    /// The tables and the partitions that are `wanted` by their roots.
    pub fn tables(&self, wanted: impl Fn(&Relation) -> bool) -> Vec<&Relation> {
        self.all().filter(|one| one.is_table() && wanted(self.root(one))).collect()
    }
}

/// A column that is stored.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct Column {
    pub name: String,
    pub number: i16,
    pub type_name: String,
    pub is_generated: bool,
    /// It is `GENERATED ALWAYS AS IDENTITY`, so no `UPDATE` can give it a value.
    pub is_identity: bool,
    /// A unique index or an exclusion constraint may depend on it.
    pub is_unique: bool,
    /// Its value in the rows that were there before it was added.
    pub fill: Option<String>,
}

/// A column of the primary key, or else of a unique index without nulls.
#[derive(Clone, Debug, Deserialize)]
pub struct KeyColumn {
    pub column: String,
    /// What a value needs for that operator, which takes no domain over an enum.
    pub cast: Option<String>,
    /// The operator of that index, in SQL.
    pub equals: String,
}

/// More about a table or a partition.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct Details {
    pub oid: Oid,
    pub blocks: u64,
    /// See [`SHAPE`].
    pub shape: String,
    pub columns: Vec<Column>,
    pub key: Vec<KeyColumn>,
    pub has_deferrable_key: bool,
}

impl Details {
    /// The query that gives one row of JSON for each of these `tables`.
    pub fn query(tables: &[&Relation]) -> String {
        let oids = Vec::from_iter(tables.iter().map(|one| one.oid.to_string())).join(",");
        include_str!("details.sql").replace("{shape}", SHAPE).replace("{tables}", &oids)
    }

    /// Whether its text has names of other objects, which may change without it.
    pub fn has_names(&self) -> bool {
        self.shape.starts_with(HAS_NAMES)
    }
}

/// A table as users see it. One that others inherit from has only its own rows.
#[derive(Clone, Debug, Default)]
pub struct Table {
    pub relation: Relation,
    pub details: Details,
    /// What has its rows: the table itself, or its partitions.
    pub leaves: Vec<(Relation, Details)>,
}

impl Table {
    /// Puts partitions below their roots.
    pub fn assemble(relations: &Relations, all: Vec<Details>) -> Vec<Table> {
        let mut tables = BTreeMap::<Oid, Table>::new();
        for details in all {
            let Some(own) = relations.get(details.oid) else { continue };
            let root = relations.root(own);
            let table = tables.entry(root.oid).or_default();
            if own.kind == 'r' {
                table.leaves.push((own.clone(), details.clone()));
            }
            if own.oid == root.oid {
                (table.relation, table.details) = (own.clone(), details);
            }
        }

        // Partitions have their own indexes and missing values.
        for Table { details, leaves, .. } in tables.values_mut() {
            for theirs in leaves.iter().flat_map(|(_, leaf)| &leaf.columns) {
                for own in details.columns.iter_mut().filter(|own| own.name == theirs.name) {
                    own.is_unique |= theirs.is_unique;
                    own.fill = own.fill.take().or_else(|| theirs.fill.clone());
                }
            }
        }
        tables.into_values().collect()
    }

    /// How a statement names all its rows, and no others.
    pub fn source(&self) -> String {
        let only = if self.relation.kind == 'p' { "" } else { "ONLY " };
        format!("{only}{}", self.relation.name)
    }
}
