//! Compares rules with a schema. Postgres alone can judge SQL rules, check constraints, and
//! constants of most types.

use std::fmt;

use serde::Serialize;

use crate::rows::{HASH_LEN, MAIL_DOMAIN};
use crate::rules::{Keyed, Rule, Rules, Section, path};
use crate::schema::{Column, Database, ForeignKey, Kind, Schema, Table, UniqueIndex};

/// One thing that is wrong.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// Of which kind it is.
    pub kind: Flaw,
    /// The column, table, database or setting, as the file names it.
    pub subject: String,
    /// The line of its rule, if it has one.
    pub line: Option<usize>,
    /// Goes on from the subject to a sentence.
    pub message: String,
}

/// The kinds of findings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Flaw {
    /// Something has no rule.
    Missing,
    /// A rule cannot work.
    Unfit,
    /// A rule is for something that does not exist.
    Unused,
}

impl Finding {
    /// Whether it stops the masking. A dropped column does not, since nothing can leak from it.
    pub fn is_fatal(&self) -> bool {
        self.kind != Flaw::Unused
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.line.iter().try_for_each(|line| write!(f, "line {line}: "))?;
        write!(f, "{} {}", self.subject, self.message)
    }
}

/// All that is wrong with `rules` for `schema`.
pub fn check(rules: &Rules, schema: &Schema) -> Vec<Finding> {
    let mut check = Check { rules, findings: Vec::new() };
    for name in &schema.settings {
        if rules.settings.as_ref().and_then(|section| section.get(name)).is_none() {
            check.missing(&["settings", name]);
        }
    }
    for (name, database) in &schema.databases {
        for extra in &database.extras {
            if rules.databases.get(name).and_then(|section| section.get(extra)).is_none() {
                check.missing(&[name, extra]);
            }
        }
        for table in &database.tables {
            if rules.has_rows([name, &table.schema, &table.name]) {
                check.table((name, database), table);
            }
        }
    }
    check.partitions(schema);
    check.unused(schema);
    let exists = |[database, of, name]: &[String; 3]| {
        schema.databases.get(database).is_some_and(|own| own.table(of, name).is_some())
    };
    if !rules.tables.is_empty() && !rules.tables.keys().any(exists) {
        let message = "rules fit no table of this project: is --project right?".into();
        check.note(Flaw::Unfit, &["table"], None, message);
    }
    check.findings
}

struct Check<'a> {
    rules: &'a Rules,
    findings: Vec<Finding>,
}

impl Check<'_> {
    fn note(&mut self, kind: Flaw, subject: &[&str], line: Option<usize>, message: String) {
        self.findings.push(Finding { kind, subject: path(subject), line, message });
    }

    fn missing(&mut self, subject: &[&str]) {
        self.note(Flaw::Missing, subject, None, "has no rule".into());
    }

    fn table(&mut self, (name, database): (&str, &Database), table: &Table) {
        let section = self.rules.table([name, &table.schema, &table.name]);
        for column in table.stored_columns() {
            let subject = [name, &table.schema, &table.name, &column.name];
            let entry = section.and_then(|own| Some((own, own.entries.get(&column.name)?)));
            let Some((section, (line, rule))) = entry else {
                self.missing(&subject);
                continue;
            };
            if *rule == Rule::Undecided {
                self.note(Flaw::Missing, &subject, Some(*line), "has no rule yet".into());
                continue;
            }
            let of_key = |key| self.why_key_breaks((name, database), key, section, column);
            let reason = why_unfit(column, rule)
                .or_else(|| why_not_unique(table, column, |other| section.get(other)))
                .or_else(|| table.foreign_keys.iter().find_map(of_key));
            if let Some(reason) = reason {
                let message = format!("cannot have {}: {reason}", in_outline(rule));
                self.note(Flaw::Unfit, &subject, Some(*line), message);
            }
        }
    }

    /// Why the rule that `section` has for `column` would break a foreign `key` of its table.
    fn why_key_breaks(
        &self,
        (name, database): (&str, &Database),
        key: &ForeignKey,
        section: &Section<Rule>,
        column: &Column,
    ) -> Option<String> {
        let (_, other) = key.columns.iter().find(|(own, _)| *own == column.name)?;
        if key.columns.iter().any(|(own, _)| section.get(own) == Some(&Rule::Null)) {
            return None;
        }
        let target = path(&[&key.schema, &key.table, other]);
        if !self.rules.has_rows([name, &key.schema, &key.table]) {
            return Some(format!(
                "it references {target}, which gets no rows. Use \"null\", or give this table no \
                 rows either"
            ));
        }

        let theirs = self.rules.table([name, &key.schema, &key.table])?.get(other)?;
        let other = database.table(&key.schema, &key.table)?.column(other)?;
        match (section.get(&column.name)?, [column.kind(), other.kind()]) {
            (Rule::Sql(_), _) if matches!(theirs, Rule::Sql(_)) => None,
            (own, _) if own != theirs => {
                let theirs = in_outline(theirs);
                Some(format!("it references {target}, which has {theirs}. Give both the same rule"))
            }
            (Rule::Keyed(Keyed::Hash), [Kind::Integer(_), Kind::Integer(_)]) => None,
            (Rule::Keyed(_), [own, theirs]) if own != theirs => Some(format!(
                "it references {target}, whose type {} is masked in another way",
                other.type_name
            )),
            _ => None,
        }
    }

    /// The rules of a partition would be ignored, and its table's may be weaker.
    fn partitions(&mut self, schema: &Schema) {
        for (database, Database { tables, .. }) in &schema.databases {
            for table in tables {
                for (of, name) in &table.partitions {
                    let Some(section) = self.rules.table([database, of, name]) else { continue };
                    let message = format!(
                        "is a partition of {}, and has the rules of that table: check those, and \
                         remove these",
                        path(&[&table.schema, &table.name])
                    );
                    self.note(Flaw::Unfit, &[database, of, name], Some(section.line), message);
                }
            }
        }
    }

    fn unused(&mut self, schema: &Schema) {
        let rules = self.rules;
        let mut note = |subject: &[&str], line, reason: &str| {
            self.note(Flaw::Unused, subject, Some(line), format!("{reason}, so its rule is unused"))
        };
        for (name, (line, _)) in rules.settings.iter().flat_map(|section| &section.entries) {
            if name.contains('.') && !schema.settings.contains(name) {
                note(&["settings", name], *line, "is not set");
            }
        }
        for (name, section) in &rules.databases {
            if !schema.databases.contains_key(name) {
                note(&[name], section.line, "does not exist");
            }
        }
        for ([database, of, name], section) in &rules.tables {
            let Some(table) = schema.databases.get(database).and_then(|own| own.table(of, name))
            else {
                note(&[database, of, name], section.line, "is no table of its own");
                continue;
            };
            for (column, (line, _)) in &section.entries {
                let subject = [database.as_str(), of, name, column];
                match table.column(column) {
                    None => note(&subject, *line, "does not exist"),
                    Some(found) if found.is_generated => note(&subject, *line, "is generated"),
                    Some(_) => {}
                }
            }
        }
    }
}

/// The users of a masked project see the findings that stop its refresh, and a rule's text may have
/// a secret.
fn in_outline(rule: &Rule) -> String {
    match rule {
        Rule::Constant(_) => "a constant".into(),
        Rule::Sql(_) => "an SQL rule".into(),
        _ => format!("the rule {rule}"),
    }
}

/// Why the type of `column` does not take what `rule` makes.
pub(crate) fn why_unfit(column: &Column, rule: &Rule) -> Option<String> {
    let type_name = &column.type_name;
    let lacks_room = |needed: usize| {
        column.length.is_some_and(|length| length < needed).then(|| {
            format!("it needs {needed} characters, and {type_name} has fewer. \"scramble\" fits")
        })
    };
    let is_fit = match (rule, column.kind()) {
        (Rule::Null, _) if column.is_required => return Some("the column is NOT NULL".into()),
        (Rule::Constant(text), Kind::Integer(max)) => {
            text.trim().parse().is_ok_and(|number: i64| (!max..=max).contains(&number))
        }
        (Rule::Constant(text), Kind::Fraction) => text.trim().parse::<f64>().is_ok(),
        (Rule::Constant(text), Kind::Uuid) => {
            text.chars().filter(char::is_ascii_hexdigit).count() == 32
        }
        (Rule::Constant(text), _) => return lacks_room(text.chars().count()),
        (Rule::Keyed(Keyed::Hash), _) if column.is_text() => return lacks_room(HASH_LEN),
        (Rule::Keyed(Keyed::Email), _) if column.is_text() => {
            return lacks_room(HASH_LEN + MAIL_DOMAIN.len());
        }
        (Rule::Keyed(Keyed::Hash), Kind::Integer(_) | Kind::Uuid | Kind::Bytes) => true,
        (Rule::Keyed(Keyed::Number), Kind::Integer(_) | Kind::Fraction) => true,
        (Rule::Keyed(_), _) => column.is_text(),
        _ => true,
    };
    (!is_fit).then(|| format!("it does not fit the type {type_name}"))
}

/// Why the rule of `column` may give two rows the same key in a unique index. `rule_of` knows the
/// rules of the table's columns.
pub(crate) fn why_not_unique<'a>(
    table: &Table,
    column: &Column,
    rule_of: impl Fn(&str) -> Option<&'a Rule>,
) -> Option<String> {
    use Keyed::{City, FirstName, LastName, Name, Street};
    let merges = |name: &String| match rule_of(name) {
        Some(Rule::Keyed(rule)) => matches!(rule, Name | FirstName | LastName | Street | City),
        rule => matches!(rule, Some(Rule::Null | Rule::Constant(_))),
    };
    let holds = |index: &UniqueIndex| {
        let has_null = index.columns.iter().any(|name| rule_of(name) == Some(&Rule::Null));
        let is_narrower = |other: &UniqueIndex| {
            !other.is_partial
                && other.columns.iter().all(|name| index.columns.contains(name) && !merges(name))
        };
        (has_null && index.allows_nulls) || table.unique_indexes.iter().any(is_narrower)
    };
    let mut own = table.unique_indexes.iter().filter(|index| index.columns.contains(&column.name));
    let broken = own.find(|index| merges(&column.name) && !holds(index))?;
    Some(format!(
        "a unique index on ({}) needs different values, as \"hash\" gives",
        broken.columns.join(", ")
    ))
}
