//! Writes the SQL that reverts a commit.
//!
//! The script is one transaction. It loads the rows as they were before and after the commit into
//! temporary tables. One last block (`script.sql`) then does all checks and all writes. So a script
//! that is cut short changes nothing, and neither does one whose client goes on after errors.

use std::collections::BTreeSet;

use types::sql::{identifier, literal};
use types::{Oid, PgTimelineId, Xid};

use super::event::{TableWrites, Values};
use super::relations::{Column, SHAPE, Table};

/// What the text of a value depends on (hazard H-R10).
pub const SETTINGS: [(&str, &str); 11] = [
    ("client_encoding", "UTF8"),
    ("standard_conforming_strings", "on"),
    ("extra_float_digits", "3"),
    ("DateStyle", "ISO,YMD"),
    ("IntervalStyle", "postgres"),
    ("TimeZone", "UTC"),
    ("bytea_output", "hex"),
    ("lc_monetary", "C"),
    ("xmloption", "content"),
    ("array_nulls", "on"),
    ("quote_all_identifiers", "off"),
];
/// With row security off, Postgres fails where it would hide a row (hazard H-R4).
const FOR_UNDO: [(&str, &str); 3] =
    [("row_security", "off"), ("lock_timeout", "10s"), ("jit", "off")];
/// A statement that loads rows ends once it is this long.
const BATCH_BYTES: usize = 256 << 10;
/// One statement loads so many [fates](Fate).
const BATCH_FATES: usize = 5000;
/// The rows that this transaction has inserted or updated, and those deleted or updated. A row that
/// moves to another partition counts as it would otherwise.
const COUNTED: &str = "(SELECT ARRAY[sum(n_tup_ins + n_tup_upd), sum(n_tup_del + n_tup_upd)] \
                       FROM pg_stat_xact_user_tables)";
/// Functions in constraints, indexes and event triggers may count on the usual `search_path`. The
/// script's queries of the catalogs must not, since others may have put operators there.
const USUAL_PATH: &str =
    "PERFORM set_config('search_path', current_setting('varve.search_path'), true);";
const OWN_PATH: &str = "SET LOCAL search_path = pg_catalog, pg_temp;";
/// The conflict of a row whose [`Fate`] is out of date.
const TOO_LATE: &str = "was written after this script was made";
/// That of a row which is [`Fate::DeletedBeforeUndo`].
const MAY_BE_BACK: &str = "was deleted, and a later undo may have brought it back";
/// The prefix of a logical message, by which the WAL shows the writes of an undo.
pub const MARK: &str = "varve_undo";
/// The script's last statement but for its `COMMIT`.
pub const RESULT: &str = "TABLE pg_temp.varve_undone;\n";

/// Statements that set these for the rest of a transaction.
pub fn settings_in_sql(settings: &[(&str, &str)]) -> String {
    settings.iter().map(|(name, value)| format!("SET LOCAL {name} = '{value}';\n")).collect()
}

/// A value in SQL. It has no control characters, which a terminal or an editor might act on.
pub fn constant(value: Option<&str>) -> String {
    let Some(text) = value else { return "NULL".into() };
    if !text.contains(|letter: char| letter == '\\' || letter.is_control()) {
        return format!("'{}'", text.replace('\'', "''"));
    }
    let mut escaped = String::new();
    for letter in literal(text).chars() {
        if letter.is_control() {
            escaped.push_str(&format!("\\u{:04X}", u32::from(letter)));
        } else {
            escaped.push(letter);
        }
    }
    escaped
}

/// One line of comment, whatever `text` has.
pub fn comment(text: &str) -> String {
    format!("-- {}\n", text.replace(char::is_control, " "))
}

/// A `DO` block, in quotes that its `body` does not have.
fn block(body: &str) -> String {
    let mut quote = String::from("$undo$");
    while body.contains(&quote) {
        quote.insert(1, '_');
    }
    format!("DO {quote}\n#variable_conflict use_variable\n{body}{quote};\n")
}

/// Replaces each `{name}` of `template`, and nothing in what it puts there.
fn fill(template: &str, values: &[(&str, String)]) -> String {
    let mut parts = template.split('{');
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let split = part.split_once('}');
        match split.and_then(|(name, rest)| Some((values.iter().find(|own| own.0 == name)?, rest)))
        {
            Some(((_, value), rest)) => text.extend([value, rest]),
            None => text.extend(["{", part]),
        }
    }
    text
}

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

/// A sequence that the commit has restarted, with the value that it had reached.
pub struct Sequence {
    pub name: String,
    pub value: i64,
}

/// One table of a script.
#[derive(Default)]
struct Part {
    table: Table,
    /// The beginning of the names of its temporary tables.
    own: String,
    /// The leaves that the commit has written.
    written: BTreeSet<Oid>,
    /// The places of the columns that it has updated in some row.
    updated: BTreeSet<usize>,
    /// How many rows the old side has, and the new.
    counts: [u64; 2],
    /// How many of those are on both.
    matched: u64,
    /// See [`Script::expect_written`].
    expected: Option<i64>,
    /// Why its keys do not tell which row is which, so that rows cannot be merged.
    doubt: Option<&'static str>,
    /// How many of its rows have a [`Fate`], if the later WAL has told those.
    fates: Option<usize>,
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
/// as [`key_of`] prints that. The error says why they are not known.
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
             writer pg_catalog.xid) ON COMMIT DROP;\n",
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
        fill(include_str!("lock.sql").trim_end(), &[("roots", self.roots())])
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
            ("force", target.force.to_string()),
            ("checks", each(&|part| part.check_rows(target.merge), "\n    ")),
            ("advice", constant(Some(&self.advice()))),
            ("advice_on_keys", self.advice_on_keys()),
            ("usual_path", USUAL_PATH.into()),
            ("own_path", OWN_PATH.into()),
            ("counted", COUNTED.into()),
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
    fn columns(&self) -> impl Iterator<Item = &Column> + Clone {
        self.table.details.columns.iter()
    }

    fn updated_columns(&self) -> impl Iterator<Item = &Column> + Clone {
        self.updated.iter().map(|at| &self.table.details.columns[*at])
    }

    /// Whether the undo both deletes and inserts rows, which may be the same ones.
    fn replaces_rows(&self) -> bool {
        self.counts.iter().all(|count| *count > self.matched)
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
    fn check_files(&self) -> String {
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

    /// Finds the present rows, their conflicts, and how many will be written.
    fn check_rows(&self, merge: Merge) -> String {
        let Part { own, counts: [old, new], fates, table, .. } = self;
        let fates = fates.unwrap_or(0);
        let name = constant(Some(&table.relation.name));
        let find = if table.details.key.is_empty() { self.by_text() } else { self.by_key(merge) };
        format!(
            "IF (SELECT count(*) FROM pg_temp.{own}_old) <> {old}
        OR (SELECT count(*) FROM pg_temp.{own}_new) <> {new}
        OR (SELECT count(*) FROM pg_temp.{own}_later) <> {fates}
    THEN RAISE 'some rows of this script were not loaded'; END IF;
    ANALYZE pg_temp.{own}_old (varve_row), pg_temp.{own}_new (varve_row), pg_temp.{own}_later;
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
    /// that the commit has given them. Where rows have a [`Fate`], the one with the same key is the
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
            LEFT JOIN pg_temp.{own}_later l ON l.key = {new_key}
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
    fn writes(&self) -> Vec<(u8, String, String)> {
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
