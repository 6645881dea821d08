//! Prints the rows of an answer for people, or as the SQL that turns the old side into the new.

use std::borrow::Cow;

use types::sql::identifier;

use super::event::{Event, TableInfo, Values};
use super::sql::{SETTINGS, comment, constant, settings_in_sql};

/// The widths of a table's columns follow from so many of its first rows.
const MEASURED_ROWS: usize = 200;
/// No column is padded beyond this.
const WIDTH_MAX: usize = 40;

/// How rows are printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// In columns.
    Table,
    /// As statements.
    Sql,
}

/// A value for a terminal. It is quoted if it could be mistaken, or has control characters.
pub fn shown(value: Option<&str>) -> Cow<'_, str> {
    let Some(text) = value else { return "NULL".into() };
    let is_plain = !["", "NULL"].contains(&text)
        && text.trim() == text
        && !text.starts_with('"')
        && !text.contains(|letter: char| letter.is_control() || letter == '→');
    if is_plain { text.into() } else { format!("{text:?}").into() }
}

/// A name in SQL for a terminal. Unless it has control characters, it can be pasted.
pub fn shown_name(name: &str) -> Cow<'_, str> {
    if name.contains(char::is_control) { shown(Some(name)) } else { name.into() }
}

/// Turns events into text.
pub struct Printer {
    format: Format,
    has_all_tables: bool,
    table: TableInfo,
    /// The lines of a table whose widths are not known yet.
    waiting: Vec<Vec<String>>,
    widths: Option<Vec<usize>>,
    has_begun: bool,
}

impl Printer {
    /// One that has printed nothing. `has_all_tables` tells that no table was picked out.
    pub fn new(format: Format, has_all_tables: bool) -> Printer {
        let table = TableInfo::default();
        Printer { format, has_all_tables, table, waiting: vec![], widths: None, has_begun: false }
    }

    /// Appends what `event` adds to the `text`.
    pub fn print(&mut self, event: Event, text: &mut String) {
        match (event, self.format) {
            (Event::Table(table), _) => self.begin_table(table, text),
            (Event::Row { old, new }, Format::Table) => {
                self.waiting.push(cells(old, new));
                if self.widths.is_some() || self.waiting.len() > MEASURED_ROWS {
                    self.flush(text);
                }
            }
            (Event::Row { old, new }, Format::Sql) => text.extend(self.statement(old, new)),
            (Event::Counts(_), Format::Table) => self.flush(text),
            (Event::End {}, Format::Sql) if self.has_begun => text.push_str("COMMIT;\n"),
            _ => {}
        }
    }

    fn begin_table(&mut self, table: TableInfo, text: &mut String) {
        let is_first = !std::mem::replace(&mut self.has_begun, true);
        if self.format == Format::Sql {
            if is_first {
                // What triggers and cascades have written is then among the rows.
                let mut settings = SETTINGS.to_vec();
                settings
                    .extend(self.has_all_tables.then_some(("session_replication_role", "replica")));
                text.push_str(&format!("BEGIN;\n{}", settings_in_sql(&settings)));
            }
            let name = table.name();
            text.extend(table.remarks.iter().map(|remark| comment(&format!("{name}: {remark}"))));
        } else {
            text.push_str(&format!(
                "{}{}\n",
                if is_first { "" } else { "\n" },
                shown_name(table.name())
            ));
            text.extend(table.remarks.iter().map(|one| format!("  ({})\n", shown(Some(one)))));
            let names = table.columns.iter().map(|name| shown(Some(name)).into_owned());
            self.waiting = vec![[" ".into()].into_iter().chain(names).collect()];
            self.widths = None;
        }
        self.table = table;
    }

    fn flush(&mut self, text: &mut String) {
        let lines = std::mem::take(&mut self.waiting);
        if self.widths.is_none() && lines.len() < 2 {
            return;
        }
        let widths = self.widths.get_or_insert_with(|| {
            let width = |at: usize| {
                lines.iter().filter_map(|line| Some(line.get(at)?.chars().count())).max()
            };
            (0..lines[0].len()).map(|at| width(at).unwrap_or(0).min(WIDTH_MAX)).collect()
        });
        for line in lines {
            let padded = line.iter().zip(&*widths).map(|(cell, width)| format!("{cell:width$}  "));
            text.push_str(String::from_iter(padded).trim_end());
            text.push('\n');
        }
    }

    /// The rows of a table that is gone need none.
    fn statement(&self, old: Option<Values>, new: Option<Values>) -> Option<String> {
        let TableInfo { new_name, columns, generated, is_partitioned, .. } = &self.table;
        let name = new_name.as_ref()?;
        let source = format!("{}{name}", if *is_partitioned { "" } else { "ONLY " });
        let stored = |values: &Values| {
            let all = columns.iter().zip(values).filter(|(name, _)| !generated.contains(name));
            Vec::from_iter(all.map(|(name, value)| (identifier(name), constant(value.as_deref()))))
        };

        Some(match (old, new) {
            (Some(old), Some(new)) => {
                let changed =
                    stored(&new).into_iter().zip(stored(&old)).filter(|(new, old)| new != old);
                let set =
                    Vec::from_iter(changed.map(|((name, value), _)| format!("{name} = {value}")));
                let condition = self.condition(&source, &old);
                (!set.is_empty()).then(|| {
                    format!("UPDATE {source} SET {} WHERE {condition};\n", set.join(", "))
                })?
            }
            (Some(old), None) => {
                format!("DELETE FROM {source} WHERE {};\n", self.condition(&source, &old))
            }
            (None, new) => match stored(&new?).into_iter().unzip::<_, _, Vec<_>, Vec<_>>() {
                (names, _) if names.is_empty() => format!("INSERT INTO {name} DEFAULT VALUES;\n"),
                (names, values) => format!(
                    "INSERT INTO {name} ({}) OVERRIDING SYSTEM VALUE VALUES ({});\n",
                    names.join(", "),
                    values.join(", ")
                ),
            },
        })
    }

    /// Finds the row by its key, or else one of the rows with its text.
    fn condition(&self, source: &str, row: &Values) -> String {
        let TableInfo { columns, key, .. } = &self.table;
        let all =
            columns.iter().zip(row).map(|(name, value)| (name, identifier(name), value.as_deref()));
        if !key.is_empty() {
            let own = all.filter(|(name, ..)| key.contains(name));
            let tests = own.map(|(_, name, value)| format!("{name} = {}", constant(value)));
            return Vec::from_iter(tests).join(" AND ");
        }
        let tests = all.map(|(_, name, value)| match value {
            None => format!(" AND num_nulls({name}) = 1"),
            text => format!(
                " AND num_nulls({name}) = 0 AND format('%s', {name}) COLLATE \"C\" = {}",
                constant(text)
            ),
        });
        let tests = String::from_iter(tests);
        format!(
            "(tableoid, ctid) = (SELECT tableoid, ctid FROM {source} WHERE true{tests} LIMIT 1)"
        )
    }
}

/// A sign, and then each value. One that was updated stands beside the one before.
fn cells(old: Option<Values>, new: Option<Values>) -> Vec<String> {
    let plain = |sign: &str, row: Values| {
        let values = row.iter().map(|value| shown(value.as_deref()).into_owned());
        [sign.into()].into_iter().chain(values).collect()
    };
    match (old, new) {
        (Some(old), Some(new)) => {
            let both = |(old, new): (&Option<String>, &Option<String>)| match shown(new.as_deref())
            {
                text if old == new => text.into_owned(),
                text => format!("{} → {text}", shown(old.as_deref())),
            };
            ["~".into()].into_iter().chain(old.iter().zip(&new).map(both)).collect()
        }
        (Some(old), None) => plain("-", old),
        (None, new) => plain("+", new.unwrap_or_default()),
    }
}

#[cfg(test)]
mod tests {
    use super::super::event::Counts;
    use super::*;

    fn printed(format: Format) -> String {
        let row = |values: [Option<&str>; 2]| Some(values.map(|one| one.map(String::from)).into());
        let table = TableInfo {
            new_name: Some("public.t".into()),
            columns: vec!["id".into(), "a\nb".into()],
            key: vec!["id".into()],
            remarks: vec!["the column a\nb is new".into()],
            ..TableInfo::default()
        };
        let mut printer = Printer::new(format, true);
        let mut text = String::new();
        for event in [
            Event::Table(table),
            Event::Row { old: row([Some("1"), None]), new: row([Some("1"), Some("NULL")]) },
            Event::Row { old: row([Some("10"), Some("x")]), new: None },
            Event::Row { old: None, new: row([Some("11"), Some("\x1b[2J'")]) },
            Event::Counts(Counts::default()),
            Event::End {},
        ] {
            printer.print(event, &mut text);
        }
        text
    }

    /// Hazard H-R10.
    #[test]
    fn the_text_of_users_stays_text_on_a_terminal_and_in_sql() {
        let lines = [
            "public.t",
            r#"  ("the column a\nb is new")"#,
            r#"   id  "a\nb""#,
            r#"~  1   NULL → "NULL""#,
            "-  10  x",
            r#"+  11  "\u{1b}[2J'""#,
        ];
        assert_eq!(Vec::from_iter(printed(Format::Table).lines()), lines);

        let sql = printed(Format::Sql);
        let statements = pgformat::sql::statements(&sql);
        let first =
            statements.iter().map(|one| one.words[0].as_str()).filter(|word| *word != "SET");
        assert_eq!(Vec::from_iter(first), ["BEGIN", "UPDATE", "DELETE", "INSERT", "COMMIT"]);
        assert!(!sql.contains('\x1b') && statements.iter().all(|one| one.flaw.is_none()), "{sql}");
    }
}
