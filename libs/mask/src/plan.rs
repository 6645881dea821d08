//! The statements that copy the data of one database, from the real one into an empty one that has
//! its tables and nothing that reacts to rows.

use types::sql::{identifier, literal};

use crate::rows::Masker;
use crate::rules::{Fate, Rule, Rules};
use crate::schema::{Database, Kind, Table};

const LIST_LARGE_OBJECTS: &str =
    "CREATE TEMP TABLE large_objects (id oid, owner text, privileges aclitem[])";
/// Makes the large objects that this table lists. Each takes a lock until its commit.
const MAKE_LARGE_OBJECTS: &str = "\
DO $$ DECLARE one record; given record; BEGIN
    FOR one IN SELECT *, row_number() OVER () AS place FROM pg_temp.large_objects LOOP
        PERFORM lo_create(one.id);
        EXECUTE format('ALTER LARGE OBJECT %s OWNER TO %s', one.id, one.owner);
        FOR given IN SELECT * FROM aclexplode(one.privileges) LOOP
            EXECUTE format('GRANT %s ON LARGE OBJECT %s TO %s %s', given.privilege_type, one.id,
                coalesce(nullif(given.grantee, 0)::regrole::text, 'PUBLIC'),
                CASE WHEN given.is_grantable THEN 'WITH GRANT OPTION' END);
        END LOOP;
        IF one.place % 500 = 0 THEN COMMIT; END IF;
    END LOOP;
END $$";

/// Copies the rows of one table or partition.
#[derive(Clone, Debug, Default)]
pub struct Transfer {
    /// What it reads, for people.
    pub name: String,
    /// About how much that is.
    pub bytes: u64,
    /// The query for the real database. All rules but the keyed ones are in it.
    pub select: String,
    /// Applies the keyed rules to its rows.
    pub masker: Masker,
    /// What goes between `COPY` and `FROM STDIN` in the masked database.
    pub target: String,
    /// A statement for that session before the rows, or nothing.
    pub before: &'static str,
    /// The same after them.
    pub after: &'static str,
}

/// All that is to be done for one database.
#[derive(Debug, Default)]
pub struct Plan {
    /// They may run in any order, and at the same time. The largest is last.
    pub transfers: Vec<Transfer>,
    /// Statements that move sequences past the masked values, once they are where the real ones
    /// are.
    pub sequence_moves: Vec<String>,
}

impl Plan {
    /// The plan for the database `name`. A column without a rule is not read, and becomes null.
    pub fn new(rules: &Rules, name: &str, database: &Database) -> Plan {
        let mut plan = Plan::default();
        for table in &database.tables {
            let path = [name, &table.schema, &table.name];
            if rules.has_rows(path) {
                let section = rules.table(path);
                plan.add_table(table, |column| section?.get(column));
            }
        }
        plan.add_large_objects(rules.fate(name, "large_objects"));
        plan.transfers.sort_by_key(|transfer| transfer.bytes);
        plan
    }

    fn add_table<'a>(&mut self, table: &Table, rule_of: impl Fn(&str) -> Option<&'a Rule>) {
        let own = format!("{}.{}", identifier(&table.schema), identifier(&table.name));
        let mut masker = Masker::default();
        let mut names = Vec::new();
        let mut values = Vec::new();
        for column in table.stored_columns() {
            let name = identifier(&column.name);
            let rule = rule_of(&column.name).unwrap_or(&Rule::Null);
            values.push(match rule {
                Rule::Keep | Rule::Keyed(_) => name.clone(),
                Rule::Null | Rule::Undecided => "NULL".into(),
                // `IS NULL` would look into the fields of a composite value.
                Rule::Constant(value) => {
                    format!("CASE num_nulls({name}) WHEN 0 THEN {} END", literal(value))
                }
                // It may end in a comment. Postgres refuses a function that returns a set here,
                // which would drop or repeat rows.
                Rule::Sql(expression) => format!("CASE WHEN true THEN ({expression}\n) END"),
            });
            masker.push(column, if let Rule::Keyed(keyed) = rule { Some(*keyed) } else { None });
            if let (Some(sequence), Kind::Integer(_) | Kind::Fraction) =
                (&column.sequence, column.kind())
                && *rule != Rule::Keep
            {
                self.sequence_moves.push(move_past(sequence, &own, &name));
            }
            names.push(name);
        }

        // Rows go in through the partitioned table, since a masked key may have another partition.
        let target = if names.is_empty() { own } else { format!("{own} ({})", names.join(", ")) };
        let values = values.join(", ");
        let alias = identifier(&table.name);
        let filter = table.extension_filter.as_deref().unwrap_or_default();
        self.transfers.extend(table.parts.iter().map(|part| Transfer {
            name: part.name.clone(),
            bytes: part.bytes,
            select: format!("SELECT {values} FROM ONLY {} AS {alias} {filter}", part.name),
            masker: masker.clone(),
            target: target.clone(),
            ..Transfer::default()
        }));
    }

    fn add_large_objects(&mut self, fate: Fate) {
        let name = String::from("the large objects");
        if fate != Fate::Drop {
            self.transfers.push(Transfer {
                name: name.clone(),
                select: "SELECT oid, lomowner::regrole, lomacl FROM pg_largeobject_metadata".into(),
                target: "pg_temp.large_objects".into(),
                before: LIST_LARGE_OBJECTS,
                after: MAKE_LARGE_OBJECTS,
                ..Transfer::default()
            });
        }
        if fate == Fate::Keep {
            self.transfers.push(Transfer {
                name,
                select: "SELECT loid, pageno, data FROM pg_largeobject".into(),
                target: "pg_largeobject (loid, pageno, data)".into(),
                ..Transfer::default()
            });
        }
    }
}

fn move_past(sequence: &str, table: &str, column: &str) -> String {
    format!(
        "SELECT setval(seqrelid, CASE WHEN seqincrement > 0
                THEN least(seqmax, greatest(last_value, high))
                ELSE greatest(seqmin, least(last_value, low)) END::int8)
         FROM pg_sequence, {sequence},
             (SELECT min({column}), max({column}) FROM {table}) AS masked_values (low, high)
         WHERE seqrelid = {}::regclass AND high IS NOT NULL",
        literal(sequence)
    )
}
