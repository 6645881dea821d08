//! Writes the SQL that reverts a commit.
//!
//! The script is one transaction. It loads the rows as they were before and after the commit into
//! temporary tables. One last block (`script.sql`) then does all checks and all writes. So a script
//! that is cut short changes nothing, and neither does one whose client goes on after errors.

use std::collections::BTreeSet;

use types::sql::identifier;
use types::{Oid, PgTimelineId, Xid};

use super::event::{TableWrites, Values};
use super::part::{MAY_BE_BACK, Merge, Part, TOO_LATE};
use super::relations::{Column, Table};
use super::sql::{SETTINGS, block, comment, constant, fill, settings_in_sql};

/// With row security off, Postgres fails where it would hide a row (hazard H-R4).
const FOR_UNDO: [(&str, &str); 3] =
    [("row_security", "off"), ("lock_timeout", "10s"), ("jit", "off")];
/// A statement that loads rows ends once it is this long.
const BATCH_BYTES: usize = 256 << 10;
/// One statement loads so many [fates](Fate).
const BATCH_FATES: usize = 5000;
/// Functions in constraints, indexes and event triggers may count on the usual `search_path`. The
/// script's queries of the catalogs must not, since others may have put operators there.
const USUAL_PATH: &str =
    "PERFORM set_config('search_path', current_setting('varve.search_path'), true);";
const OWN_PATH: &str = "SET LOCAL search_path = pg_catalog, pg_temp;";
/// The prefix of a logical message, by which the WAL shows the writes of an undo.
pub const MARK: &str = "varve_undo";
/// The script's last statement but for its `COMMIT`.
pub const RESULT: &str = "TABLE pg_temp.varve_undone;\n";

/// What a script reverts, and where.
pub struct Target {
    /// The commit's name and time, for people.
    pub title: String,
    /// The command that lists the commits after it.
    pub later_commits: String,
    pub xids: Vec<Xid>,
    pub system_id: i64,
    pub timeline: PgTimelineId,
    pub database: Oid,
    pub merge: Merge,
    /// A table with other columns or files is no conflict (hazard H-R8).
    pub force: bool,
}

/// A sequence that the commit has restarted, with the value that it had reached.
pub struct Sequence {
    pub name: String,
    pub value: i64,
}

/// What later work has done to a row of the commit.
pub enum Fate {
    Deleted,
    /// The same, but an undo has inserted rows since. It may be one of those.
    DeletedBeforeUndo,
    /// This transaction has given it another key.
    Moved {
        by: Xid,
    },
    /// It still has its key, in the version with this `xmin`.
    Kept {
        xmin: Xid,
    },
}

/// The rows of a table that later work has written, each with the key that the commit has left it,
/// as [`super::part::key_of`] prints that. The error says why they are not known.
pub type Fates = Result<Vec<(String, Fate)>, &'static str>;

/// What a commit's updates have done to the keys of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keys {
    /// No update has changed one.
    Kept,
    /// Some may have, and `rows` are left that the commit has written.
    InDoubt { rows: u64 },
}

/// A script that is being written. Each method returns its next statements.
pub struct Script {
    target: Target,
    parts: Vec<Part>,
    rows: u64,
    /// The rows of the old and the new side that no statement has yet.
    batches: [String; 2],
}

impl Script {
    pub fn new(target: Target) -> Script {
        Script { target, parts: vec![], rows: 0, batches: Default::default() }
    }

    /// Whether it has no table yet.
    pub fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }

    /// Branches look like production (hazard H-R9).
    fn check_place(&self) -> String {
        let Target { system_id, timeline, database, .. } = &self.target;
        format!(
            "IF (SELECT system_identifier FROM pg_control_system()) <> {system_id}
        OR left(pg_walfile_name(pg_current_wal_insert_lsn()), 8) <> '{:08X}'
        OR (SELECT oid FROM pg_database WHERE datname = current_database()) <> {database}
    THEN
        RAISE 'this script is for another branch or database, or the branch was restored since: \
             make a new one with varve undo';
    END IF;",
            timeline.0
        )
    }

    fn begin(&self) -> String {
        let first = format!(
            "DECLARE usual pg_catalog.text := pg_catalog.current_setting('search_path');
BEGIN
    {OWN_PATH}
    {}
    PERFORM set_config('varve.search_path',
        concat_ws(', ', 'pg_catalog', nullif(nullif(usual, ''), '\"\"')), true);
    {USUAL_PATH}
END\n",
            self.check_place()
        );
        [
            comment(&format!("Reverts {}.", self.target.title)),
            comment("It does all or nothing. What others have computed from its rows stays."),
            "BEGIN ISOLATION LEVEL READ COMMITTED;\n".into(),
            settings_in_sql(&SETTINGS),
            settings_in_sql(&FOR_UNDO),
            block(&first),
        ]
        .concat()
    }

    /// Begins the rows of a `table` as it was after the commit.
    pub fn add_table(&mut self, table: &Table, written: BTreeSet<Oid>) -> String {
        let mut text = if self.is_empty() { self.begin() } else { self.flush(0) };
        let own = format!("varve_{}", self.parts.len() + 1);
        let doubt = table.details.key.is_empty().then_some("it has no key");
        let part = Part { table: table.clone(), own, written, doubt, ..Part::default() };
        text += "\n";
        text +=
            &comment(&format!("{}: its rows before and after the commit.", table.relation.name));
        for side in ["old", "new"] {
            text += &format!(
                "CREATE TEMP TABLE {}_{side} ON COMMIT DROP AS\n    SELECT 0::bigint AS varve_row, \
                 0::bigint AS varve_equal{} FROM {} t WITH NO DATA;\n",
                part.own,
                String::from_iter(
                    part.columns().map(|own| format!(", t.{}", identifier(&own.name)))
                ),
                table.source()
            );
        }
        text += &format!(
            "CREATE TEMP TABLE {}_later (key pg_catalog.text, fate pg_catalog.text,\n    \
             writer pg_catalog.xid, varve_row bigint) ON COMMIT DROP;\n",
            part.own
        );
        self.parts.push(part);
        text
    }

    /// Adds a row of the last table. See [`super::rows::Change`].
    pub fn add_row(&mut self, sides: [Option<Values>; 2], equal: u64) -> String {
        let Some(part) = self.parts.last_mut() else { return String::new() };
        if let [Some(old), Some(new)] = &sides {
            let is_updated =
                |(at, own): &(usize, &Column)| !own.is_generated && old[*at] != new[*at];
            let columns = part.table.details.columns.iter().enumerate();
            part.updated.extend(columns.filter(is_updated).map(|(at, _)| at));
            part.matched += 1;
        }
        self.rows += 1;
        for ((values, batch), count) in sides.iter().zip(&mut self.batches).zip(&mut part.counts) {
            let Some(values) = values else { continue };
            *count += 1;
            batch.push_str(&format!(",\n    ({}, {equal}", self.rows));
            values.iter().for_each(|value| batch.extend([", ", &constant(value.as_deref())]));
            batch.push(')');
        }
        self.flush(BATCH_BYTES)
    }

    /// Whether rows of the last table may have taken each other's places, as after
    /// `SET id = id + 1`, so that some of its `writes` are not among the rows that differ.
    pub fn may_lack_rows(&self, writes: u64) -> bool {
        self.parts.last().is_some_and(|part| part.replaces_rows() && writes > part.counts[1])
    }

    /// Finds out whether one row of the last table may have passed its key on to another. The two
    /// then look like one row that was updated, and a merge would mix them (hazard H-R3).
    pub fn note_writes(&mut self, writes: &TableWrites, keys: Keys) {
        let Some(part) = self.parts.last_mut() else { return };
        let gone = part.counts[0] - part.matched;
        let has_reused_keys = writes.replaced || writes.deletes > gone;
        // A chain of changed keys begins with one that is gone or inserted anew. A cycle needs a
        // deferred check, or a row that is written twice.
        let has_moved_keys = matches!(keys, Keys::InDoubt { rows }
            if gone + writes.inserts > 0
                || writes.updates > rows
                || part.table.details.has_deferrable_key);
        if part.matched > 0
            && (has_reused_keys || has_moved_keys)
            && self.target.merge != Merge::ByKeys
        {
            part.doubt = Some("this commit may have given one row's key to another");
        }
    }

    /// The tables that have a key, with their numbers.
    pub fn keyed_tables(&self) -> Vec<(usize, Table)> {
        let tables = self.parts.iter().map(|part| part.table.clone()).enumerate();
        tables.filter(|(_, table)| !table.details.key.is_empty()).collect()
    }

    /// The statements that make the other writers of its tables wait, ahead of the last block.
    pub fn lock_early(&mut self) -> String {
        format!("{}{OWN_PATH}\n{}", self.flush(0), block(&self.lock()))
    }

    fn lock(&self) -> String {
        let may_reinsert = self.parts.iter().map(Part::may_reinsert);
        let values = [
            ("roots", self.roots()),
            ("may_reinsert", Vec::from_iter(may_reinsert).join(", ")),
            ("usual_path", USUAL_PATH.into()),
            ("own_path", OWN_PATH.into()),
        ];
        fill(include_str!("lock.sql").trim_end(), &values)
    }

    /// The names of its tables, as constants.
    fn roots(&self) -> String {
        let names = self.parts.iter().map(|part| constant(Some(&part.table.relation.name)));
        Vec::from_iter(names).join(", ")
    }

    /// Adds the `fates` of the table with this `number`. A row that is written after those is a
    /// conflict, since SQL cannot tell whether it is still the same one (hazard H-R3).
    pub fn add_fates(&mut self, number: usize, fates: Fates) -> Vec<String> {
        let part = &mut self.parts[number];
        let Ok(rows) = fates.inspect_err(|why| part.doubt = Some(why)) else { return vec![] };
        part.fates = Some(rows.len());
        let row = |(key, fate): &(String, Fate)| {
            let fate = match fate {
                Fate::Deleted => "'deleted', NULL".into(),
                Fate::DeletedBeforeUndo => "'unsure', NULL".into(),
                Fate::Moved { by } => format!("'moved', '{by}'"),
                Fate::Kept { xmin } => format!("'kept', '{xmin}'"),
            };
            format!("({}, {fate})", constant(Some(key)))
        };
        let insert = |rows: &[(String, Fate)]| {
            let rows = Vec::from_iter(rows.iter().map(row)).join(",\n    ");
            format!("INSERT INTO pg_temp.{}_later VALUES\n    {rows};\n", part.own)
        };
        rows.chunks(BATCH_FATES).map(insert).collect()
    }

    /// What to do about conflicts.
    fn advice(&self) -> String {
        let Target { merge, later_commits, .. } = &self.target;
        let mut advice = String::from("If this undo has run already, nothing more is needed. ");
        if *merge == Merge::Off {
            advice += "Otherwise try --merge, which accepts rows that have this commit's values \
                       again, and in other rows that it has updated reverts the columns that still \
                       have its value. ";
        }
        for Part { table, doubt, .. } in &self.parts {
            let name = &table.relation.name;
            advice.extend(doubt.map(|why| {
                format!("In {name}, --merge cannot tell which row is which, since {why}. ")
            }));
        }
        format!(
            "{advice}For tables with a key, you can also undo the later commits first, and then \
             this one with --merge. They are among those of '{later_commits}'"
        )
    }

    /// The expression for the advice that comes first if a merge is not sure of a row.
    fn advice_on_keys(&self) -> String {
        const OUTDATED: &str = "A printed script knows only the writes from before it was made. \
            Pause the writers of these rows while you make and run a new one, or use --apply if \
            this is a branch of Varve. ";
        const TRUST: &str = "If no row of these tables ever gets a key that another has had, add \
            --trust-keys, which merges by the keys alone. ";
        let is_in_doubt = |part: &Part| {
            !part.table.details.key.is_empty() && (part.doubt.is_some() || part.expected.is_some())
        };
        let is_in_doubt = self.target.merge == Merge::ByWal && self.parts.iter().any(is_in_doubt);
        let has = |what| format!("'{what}' IN (SELECT what FROM pg_temp.varve_conflicts)");
        format!(
            "CASE WHEN {} THEN {}
                WHEN {is_in_doubt} OR {} THEN {} ELSE '' END",
            has(TOO_LATE),
            constant(Some(&[OUTDATED, TRUST].concat())),
            has(MAY_BE_BACK),
            constant(Some(TRUST))
        )
    }

    /// The commit has written `count` rows of the last table. If some of those are not among the
    /// rows that differ, all must still be as it has left them (hazard H-R3).
    pub fn expect_written(&mut self, count: Option<i64>) {
        let Some(part) = self.parts.last_mut() else { return };
        if self.target.merge != Merge::ByKeys || part.table.details.key.is_empty() {
            part.expected = count.filter(|count| count.unsigned_abs() != part.counts[1]);
        }
    }

    /// The statements for the batches that are longer than `len`.
    fn flush(&mut self, len: usize) -> String {
        let Some(Part { own, .. }) = self.parts.last() else { return String::new() };
        let full = self.batches.iter_mut().zip(["old", "new"]).filter(|(rows, _)| rows.len() > len);
        let insert = |(rows, side): (&mut String, &str)| {
            format!("INSERT INTO pg_temp.{own}_{side} VALUES{};\n", &std::mem::take(rows)[1..])
        };
        full.map(insert).collect()
    }

    /// The block that does the work. [`RESULT`] and `COMMIT` follow.
    pub fn finish(mut self, sequences: &[Sequence]) -> String {
        let rows = self.flush(0);
        let Script { target, parts, .. } = &self;
        let each = |text: &dyn Fn(&Part) -> String, between: &str| {
            Vec::from_iter(parts.iter().map(text)).join(between)
        };
        // Deletes come first, since the other writes may need their unique values.
        let mut writes = Vec::from_iter(parts.iter().flat_map(Part::writes));
        writes.sort_by_key(|(turn, ..)| *turn);
        let order = writes.iter().map(|(_, name, _)| format!("(SELECT count(*) FROM {name})"));
        let order = Vec::from_iter(order).join(",\n                ");
        let writes = writes.iter().map(|(_, name, statement)| format!("{name} AS ({statement})"));

        let values = [
            ("xids", Vec::from_iter(target.xids.iter().map(Xid::to_string)).join(",")),
            ("roots", self.roots()),
            ("place", self.check_place()),
            ("lock", self.lock()),
            ("files", each(&Part::check_files, "\n    ")),
            ("fates", each(&Part::find_fates, "\n    ")),
            ("force", target.force.to_string()),
            ("checks", each(&|part| part.check_rows(target.merge), "\n    ")),
            ("advice", constant(Some(&self.advice()))),
            ("advice_on_keys", self.advice_on_keys()),
            ("usual_path", USUAL_PATH.into()),
            ("own_path", OWN_PATH.into()),
            ("mark", MARK.into()),
            ("writes", Vec::from_iter(writes).join(",\n            ")),
            ("order", order),
            ("sequences", Vec::from_iter(sequences.iter().map(advance)).join("\n    ")),
        ];
        format!("{rows}\n{OWN_PATH}\n{}", block(&fill(include_str!("script.sql"), &values)))
    }
}

/// Moves a sequence only forward (hazard H-R11).
fn advance(Sequence { name, value }: &Sequence) -> String {
    format!(
        "PERFORM setval(seqrelid, {value}) FROM {name} s, pg_sequence
        WHERE seqrelid = {}::regclass AND sign(seqincrement) * ({value} - s.last_value::numeric) \
        >= 0;",
        constant(Some(name))
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target(text: &str) -> Target {
        Target {
            title: text.into(),
            later_commits: text.into(),
            xids: vec![7],
            system_id: -1,
            timeline: PgTimelineId(1),
            database: 5,
            merge: Merge::Off,
            force: false,
        }
    }

    /// Hazard H-R3.
    #[test]
    fn rows_are_merged_only_if_no_key_can_have_gone_from_one_to_another() {
        // The first numbers are the rows of the diff, and the second the writes in the WAL.
        let is_merged = |rows: [usize; 3], [inserts, updates, deletes]: [u64; 3], keys| {
            let mut script = Script::new(target(""));
            script.add_table(&Table::default(), BTreeSet::new());
            script.parts[0].doubt = None;
            let kinds = [[None, Some(vec![])], [Some(vec![]), Some(vec![])], [Some(vec![]), None]];
            for (sides, count) in kinds.iter().zip(rows) {
                (0..count).for_each(|_| drop(script.add_row(sides.clone(), 0)));
            }
            script.note_writes(
                &TableWrites { inserts, updates, deletes, ..Default::default() },
                keys,
            );
            script.parts[0].doubt.is_none()
        };
        let in_doubt = |rows| Keys::InDoubt { rows };

        assert!(is_merged([1, 2, 1], [1, 5, 1], Keys::Kept), "each kind of write");
        assert!(is_merged([0, 2, 0], [0, 9, 0], in_doubt(9)), "another unique column");
        assert!(!is_merged([0, 2, 0], [0, 3, 0], in_doubt(2)), "a swap through a third key");
        assert!(!is_merged([1, 2, 1], [0, 3, 0], in_doubt(3)), "a shift");
        assert!(!is_merged([1, 1, 0], [1, 1, 0], in_doubt(2)), "a new row takes a freed key");
        assert!(!is_merged([0, 1, 1], [0, 1, 1], in_doubt(1)), "a row takes a deleted one's key");
        assert!(!is_merged([0, 2, 0], [2, 0, 2], Keys::Kept), "deleted, and inserted anew");
    }

    /// Hazard H-R10.
    #[test]
    fn no_name_and_no_value_ends_its_quotes_or_is_taken_for_a_part_of_the_template() {
        const ODD: &str = "$undo$ {force} '\"\n-- \\";
        let mut table = Table::default();
        table.relation.name = identifier(ODD);
        table.details.columns = vec![Column { name: ODD.into(), ..Column::default() }];
        let mut script = Script::new(target(ODD));
        let mut text = script.add_table(&table, BTreeSet::new());
        text += &script.add_row([Some(vec![Some(ODD.into())]), None], 0);
        text += &script.finish(&[]);

        let statements = pgformat::sql::statements(&text);
        let first =
            statements.iter().map(|one| one.words[0].as_str()).filter(|word| *word != "SET");
        assert_eq!(
            Vec::from_iter(first),
            ["BEGIN", "DO", "CREATE", "CREATE", "CREATE", "INSERT", "DO"]
        );
        assert!(text.contains(&format!("ARRAY[{}]", constant(Some(&table.relation.name)))));
    }
}
