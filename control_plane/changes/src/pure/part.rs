//! The SQL of an undo for one table: it finds the present rows and their conflicts, and writes the
//! old ones.

use std::collections::BTreeSet;

use types::Oid;
use types::sql::identifier;

use super::relations::{Column, SHAPE, Table};
use super::sql::constant;

/// The conflict of a row whose fate is out of date.
pub const TOO_LATE: &str = "was written after this script was made";
/// That of a row that was deleted before another undo.
pub const MAY_BE_BACK: &str = "was deleted, and a later undo may have brought it back";

/// What an undo does with the rows that later work has written (hazard H-R3).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Merge {
    /// They are conflicts.
    Off,
    /// They are merged where the WAL shows which row is which.
    ByWal,
    /// They are merged, and the caller vouches that the same key means the same row.
    ByKeys,
}

/// One table of a script.
#[derive(Default)]
pub struct Part {
    pub table: Table,
    /// The beginning of the names of its temporary tables.
    pub own: String,
    /// The leaves that the commit has written.
    pub written: BTreeSet<Oid>,
    /// The places of the columns that it has updated in some row.
    pub updated: BTreeSet<usize>,
    /// How many rows the old side has, and the new.
    pub counts: [u64; 2],
    /// How many of those are on both.
    pub matched: u64,
    /// How many rows the commit has written, if some of those are not among the new side's.
    pub expected: Option<i64>,
    /// Why its keys do not tell which row is which, so that rows cannot be merged.
    pub doubt: Option<&'static str>,
    /// How many of its rows have a fate, if the later WAL has told those.
    pub fates: Option<usize>,
}

/// The text of some columns of the row `alias`, in which a null differs from all values.
fn text_of<'a>(alias: &str, columns: impl IntoIterator<Item = &'a Column>) -> String {
    let names = columns.into_iter().map(|own| format!("{alias}.{}", identifier(&own.name)));
    format!("pg_catalog.format('%s', ROW({}))", Vec::from_iter(names).join(", "))
}

/// The text of the key of the row `alias` of a `table`.
pub fn key_of(Table { details, .. }: &Table, alias: &str) -> String {
    let is_in_key = |own: &&Column| details.key.iter().any(|key| key.column == own.name);
    text_of(alias, details.columns.iter().filter(is_in_key))
}

impl Part {
    pub fn columns(&self) -> impl Iterator<Item = &Column> + Clone {
        self.table.details.columns.iter()
    }

    fn updated_columns(&self) -> impl Iterator<Item = &Column> + Clone {
        self.updated.iter().map(|at| &self.table.details.columns[*at])
    }

    /// Whether the undo both deletes and inserts rows, which may be the same ones.
    pub fn replaces_rows(&self) -> bool {
        self.counts.iter().all(|count| *count > self.matched)
    }

    /// A condition for whether it may revert an update by a delete and an insert, which checks all
    /// foreign keys. It does so for an identity, and if a row has taken another's unique value.
    pub fn may_reinsert(&self) -> String {
        let Part { own, .. } = self;
        let is_taken = |column| {
            let [old, new] = ["o", "n"].map(|alias| text_of(alias, [column]));
            format!(
                " OR EXISTS (SELECT FROM pg_temp.{own}_old o JOIN pg_temp.{own}_new n
                        ON {old} = {new} AND o.varve_row <> n.varve_row)"
            )
        };
        let swaps = self.updated_columns().filter(|own| own.is_unique).map(is_taken);
        let has_identity = self.updated_columns().any(|own| own.is_identity);
        format!("{has_identity}{}", String::from_iter(swaps))
    }

    /// Rows that are deleted and inserted would lose the columns that were added since.
    fn check_columns(&self) -> String {
        if !self.replaces_rows() && !self.updated_columns().any(|own| own.is_identity) {
            return String::new();
        }
        format!(
            "
    IF EXISTS (SELECT FROM pg_attribute WHERE attrelid = {name}::regclass AND attnum > {}
        AND NOT attisdropped AND attgenerated = '')
    THEN RAISE '% has got a new column since that commit. Its rows would be deleted and '
        'inserted, and lose their values there: copy what you need from a branch before the '
        'commit', {name};
    END IF;",
            self.columns().map(|own| own.number).max().unwrap_or(0),
            name = constant(Some(&self.table.relation.name))
        )
    }

    fn check_written(&self) -> String {
        let Some(count) = self.expected else { return String::new() };
        format!(
            "
    INSERT INTO pg_temp.varve_conflicts
        SELECT {name}, 'has a row that this commit has written with the values of another or its '
            'own, and that', 'was written or deleted since', NULL
        WHERE NOT EXISTS (SELECT FROM pg_temp.varve_conflicts c WHERE c.name = {name})
            AND (SELECT count(*) FROM {} t WHERE t.xmin = ANY (xids)) <> {count};",
            self.table.source(),
            name = constant(Some(&self.table.relation.name))
        )
    }

    /// Notes whether the table is still what the commit has left (hazard H-R8).
    pub fn check_files(&self) -> String {
        let name = constant(Some(&self.table.relation.name));
        let leaves = self.table.leaves.iter().filter(|(own, _)| self.written.contains(&own.oid));
        let files = leaves.map(|(own, details)| {
            format!("({}, {}, '{}')", own.oid, own.file().map_or(0, |file| file.rel), details.shape)
        });
        format!(
            "IF {name}::regclass::oid <> {} OR EXISTS (SELECT FROM (VALUES {}) was (id, file, shape)
        LEFT JOIN pg_class c ON c.oid = was.id AND c.oid = ANY (tables) AND c.relfilenode = was.file
        WHERE c.oid IS NULL OR was.shape <> {})
    THEN moved := moved || {name}::text; END IF;{}",
            self.table.relation.oid,
            Vec::from_iter(files).join(", "),
            SHAPE.trim_end(),
            self.check_columns()
        )
    }

    /// Gives the fates to their rows. This needs the `search_path` of the views that have printed
    /// their keys, since the text of a `regclass` depends on it.
    pub fn find_fates(&self) -> String {
        let Part { own, table, .. } = self;
        format!(
            "ANALYZE pg_temp.{own}_old (varve_row), pg_temp.{own}_new (varve_row), \
             pg_temp.{own}_later;
    UPDATE pg_temp.{own}_later l SET varve_row = n.varve_row FROM pg_temp.{own}_new n
        WHERE l.key = {};
    ANALYZE pg_temp.{own}_later (varve_row);",
            key_of(table, "n")
        )
    }

    /// Finds the present rows, their conflicts, and how many will be written.
    pub fn check_rows(&self, merge: Merge) -> String {
        let Part { own, counts: [old, new], fates, table, .. } = self;
        let fates = fates.unwrap_or(0);
        let name = constant(Some(&table.relation.name));
        let find = if table.details.key.is_empty() { self.by_text() } else { self.by_key(merge) };
        format!(
            "IF (SELECT count(*) FROM pg_temp.{own}_old) <> {old}
        OR (SELECT count(*) FROM pg_temp.{own}_new) <> {new}
        OR (SELECT count(*) FROM pg_temp.{own}_later) <> {fates}
    THEN RAISE 'some rows of this script were not loaded'; END IF;
    {find}
    ANALYZE pg_temp.{own}_now (varve_row, is_inserted);
    INSERT INTO pg_temp.varve_undone SELECT {name},
        {old} - count(*) FILTER (WHERE NOT is_inserted),
        count(*) FILTER (WHERE true = ANY (reverts)),
        count(*) FILTER (WHERE is_inserted),
        count(*) FILTER (WHERE is_kept),
        pg_catalog.array_to_json(ARRAY(SELECT {} FROM pg_temp.{own}_new n
            JOIN pg_temp.{own}_now x ON x.varve_row = n.varve_row AND x.is_kept
            ORDER BY n.varve_row LIMIT 100)) FROM pg_temp.{own}_now;{}",
            key_of(table, "n"),
            self.check_written()
        )
    }

    /// For a table with a key. `reverts` tells which of the updated columns still have the value
    /// that the commit has given them. Where rows have a fate, the one with the same key is the
    /// same row only if its version is known. A deleted one may come back with all its values.
    fn by_key(&self, merge: Merge) -> String {
        let Part { own, table, .. } = self;
        let merge = merge != Merge::Off;
        let is_followed = self.fates.is_some();
        let source = table.source();
        let name = constant(Some(&table.relation.name));
        let same_key = |alias: &str| {
            let tests = table.details.key.iter().map(|key| {
                let column = identifier(&key.column) + key.cast.as_deref().unwrap_or_default();
                format!("t.{column} {} {alias}.{column}", key.equals)
            });
            Vec::from_iter(tests).join(" AND ")
        };
        let [old_key, new_key] = ["o", "n"].map(|alias| key_of(table, alias));
        let is_equal =
            format!("{} = {}", text_of("t", self.columns()), text_of("n", self.columns()));
        let may_differ = merge && self.doubt.is_none();
        let compare = |test: &str| {
            let one = |own| {
                let [old, new, present] = ["o", "n", "t"].map(|alias| text_of(alias, [own]));
                format!("{old} <> {new} AND {present} {test} {new}")
            };
            format!(
                "ARRAY[{}]::boolean[]",
                Vec::from_iter(self.updated_columns().map(one)).join(", ")
            )
        };
        let [reverts, differs] = ["=", "<>"].map(compare);
        let is_updated = "o.varve_row IS NOT NULL";

        format!(
            "CREATE TEMP TABLE {own}_now ON COMMIT DROP AS
        SELECT n.varve_row, t.tableoid AS leaf, t.ctid AS place,
            coalesce(t.xmin, CASE l.fate WHEN 'moved' THEN l.writer END) AS writer,
            NOT {is_updated} AS is_inserted,
            CASE l.fate WHEN 'moved' THEN 'has another key now' WHEN 'deleted' THEN NULL
                WHEN 'unsure' THEN '{MAY_BE_BACK}'
                ELSE CASE WHEN t.ctid IS NULL AND {is_followed} THEN '{TOO_LATE}' END
            END AS conflict,
            t.ctid IS NOT NULL AND (t.xmin = ANY (xids) OR {merge}) AND {is_equal} AS is_untouched,
            CASE WHEN {is_updated} AND t.ctid IS NOT NULL THEN {reverts} END AS reverts,
            {is_updated} AND (t.ctid IS NULL OR true = ANY ({differs})) AS is_kept
        FROM pg_temp.{own}_new n LEFT JOIN pg_temp.{own}_old o ON o.varve_row = n.varve_row
            LEFT JOIN pg_temp.{own}_later l ON l.varve_row = n.varve_row
            LEFT JOIN {source} t ON {}
                AND CASE WHEN l.fate IN ('deleted', 'unsure') THEN {is_equal}
                    WHEN l.fate IS NOT NULL THEN l.fate = 'kept' AND t.xmin = l.writer
                    ELSE t.xmin = ANY (xids) OR NOT {is_followed} END;
    INSERT INTO pg_temp.varve_conflicts
        SELECT {name}, {new_key}, coalesce(x.conflict,
            CASE WHEN x.place IS NULL THEN 'was deleted' ELSE 'was written' END), x.writer
        FROM pg_temp.{own}_now x JOIN pg_temp.{own}_new n ON n.varve_row = x.varve_row
        WHERE NOT x.is_untouched AND (x.is_inserted OR NOT {may_differ} OR x.conflict IS NOT NULL)
        UNION ALL SELECT {name}, {new_key}, 'is the key of several rows now', NULL
        FROM pg_temp.{own}_new n WHERE {merge} AND n.varve_row IN (SELECT varve_row
            FROM pg_temp.{own}_now GROUP BY varve_row HAVING pg_catalog.count(*) > 1)
        UNION ALL SELECT {name}, {old_key}, 'exists again', t.xmin
        FROM pg_temp.{own}_old o JOIN {source} t ON {}
        WHERE NOT EXISTS (SELECT FROM pg_temp.{own}_now x WHERE x.varve_row = o.varve_row)
            AND NOT EXISTS (SELECT FROM pg_temp.{own}_now x
                WHERE x.is_inserted AND x.leaf = t.tableoid AND x.place = t.ctid);",
            same_key("n"),
            same_key("o")
        )
    }

    /// For a table without a key, where equal rows are counted. A second run finds other numbers
    /// (hazard H-R9).
    fn by_text(&self) -> String {
        let Part { own, table, .. } = self;
        let source = table.source();
        let name = constant(Some(&table.relation.name));
        let [old, new, present] = ["o", "n", "t"].map(|alias| text_of(alias, self.columns()));
        format!(
            "CREATE TEMP TABLE {own}_now ON COMMIT DROP AS
        SELECT varve_row, content, leaf, place, true AS is_inserted, NULL::boolean[] AS reverts,
            false AS is_kept
        FROM (SELECT n.varve_row, {new} AS content,
                row_number() OVER (PARTITION BY {new}) AS number FROM pg_temp.{own}_new n) n
            LEFT JOIN (SELECT t.tableoid AS leaf, t.ctid AS place, {present} AS content,
                row_number() OVER (PARTITION BY {present}) AS number
                FROM {source} t WHERE t.xmin = ANY (xids)) t USING (content, number);
    INSERT INTO pg_temp.varve_conflicts
        SELECT {name}, content, 'was written or deleted', NULL::pg_catalog.xid
        FROM pg_temp.{own}_now WHERE place IS NULL
        UNION ALL SELECT {name}, o.content,
            pg_catalog.format('exists %s times, and not %s', pg_catalog.count(t.ctid), o.equal),
            NULL
        FROM (SELECT DISTINCT {old} AS content, o.varve_equal AS equal FROM pg_temp.{own}_old o) o
            LEFT JOIN {source} t ON {present} = o.content
        GROUP BY o.content, o.equal HAVING pg_catalog.count(t.ctid) <> o.equal;"
        )
    }

    /// Its statements, each with its turn and its name. Only updated columns are set, and no
    /// generated ones (hazard H-R12).
    pub fn writes(&self) -> Vec<(u8, String, String)> {
        let Part { own, table, .. } = self;
        let source = table.source();
        let stored = self.columns().filter(|own| !own.is_generated);
        let names = Vec::from_iter(stored.clone().map(|own| identifier(&own.name)));
        let list = if names.is_empty() { String::new() } else { format!("({})", names.join(", ")) };
        let insert = format!("INSERT INTO {} {list} OVERRIDING SYSTEM VALUE", table.relation.name);
        let is_there = "t.tableoid = x.leaf AND t.ctid = x.place";

        let delete = format!(
            "DELETE FROM {source} t USING pg_temp.{own}_now x
                WHERE x.is_inserted AND {is_there} RETURNING 1"
        );
        let bring_back = format!(
            "{insert} SELECT {} FROM pg_temp.{own}_old o
                WHERE NOT EXISTS (SELECT FROM pg_temp.{own}_now x WHERE x.varve_row = o.varve_row)
                ORDER BY o.varve_row RETURNING 1",
            Vec::from_iter(names.iter().map(|name| format!("o.{name}"))).join(", ")
        );
        let mut writes =
            vec![(0, format!("{own}_delete"), delete), (2, format!("{own}_insert"), bring_back)];

        let value = |column: &Column| {
            let name = identifier(&column.name);
            match self.updated_columns().position(|own| own.name == column.name) {
                Some(at) => {
                    format!("CASE WHEN x.reverts[{}] THEN o.{name} ELSE t.{name} END", at + 1)
                }
                None => format!("t.{name}"),
            }
        };
        let swapped = self.updated_columns().zip(1..).filter_map(|(column, at)| match column {
            Column { is_identity: true, .. } => Some(format!("x.reverts[{at}]")),
            Column { is_unique: true, .. } => Some(format!("swaps AND x.reverts[{at}]")),
            _ => None,
        });
        let swapped = Vec::from_iter(swapped).join(" OR ");
        let rows = format!(
            "pg_temp.{own}_now x, pg_temp.{own}_old o
                WHERE o.varve_row = x.varve_row AND {is_there} AND true = ANY (x.reverts)"
        );
        let settable = self.updated_columns().filter(|own| !own.is_identity);
        let set = Vec::from_iter(
            settable.map(|own| format!("{} = {}", identifier(&own.name), value(own))),
        );
        if !set.is_empty() {
            let others =
                if swapped.is_empty() { String::new() } else { format!(" AND NOT ({swapped})") };
            let update =
                format!("UPDATE {source} t SET {} FROM {rows}{others} RETURNING 1", set.join(", "));
            writes.push((1, format!("{own}_update"), update));
        }
        if !swapped.is_empty() {
            let values = Vec::from_iter(stored.map(value)).join(", ");
            let take =
                format!("DELETE FROM {source} t USING {rows} AND ({swapped}) RETURNING {values}");
            writes.push((0, format!("{own}_take"), take));
            writes.push((
                2,
                format!("{own}_put"),
                format!("{insert} TABLE {own}_take RETURNING 1"),
            ));
        }
        writes
    }
}
