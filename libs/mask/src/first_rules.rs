//! Guesses the rules that a file lacks, from names and types. It never sees a row.
//!
//! Whatever can hold free text is masked, so a wrong guess there costs only usefulness. Numbers,
//! times and the like are kept, unless their names say that they are personal.

use std::collections::BTreeMap;

use crate::check::{Flaw, check, why_not_unique, why_unfit};
use crate::rules::{Keyed, Mistake, Rule, Rules, Section, path};
use crate::schema::{Column, Database, Kind, Schema, Table};

const INTRODUCTION: &str = "\
# Rules for 'varve mask'. They are guesses from names and types. Read each line that says keep,
# since those values are copied as they are.
#
# For a column:  \"keep\", \"null\", { constant = \"…\" }, { sql = \"…\" },
#                \"hash\", \"scramble\", \"number\", \"email\" (these keep joins),
#                \"name\", \"first_name\", \"last_name\", \"street\", \"city\"
# For a table:   rows = \"none\"
";
/// Extensions whose settings have no secrets.
const KNOWN_PREFIXES: &str = "auto_explain cron hnsw ivfflat pg_stat_statements pg_trgm pgaudit \
    plpgsql timescaledb";
/// Words in the names of columns with personal numbers or codes.
const NUMBERS: &str = "account_no account_number card ccn cvc cvv fax iban imei income lat \
    latitude lng lon longitude mobile msisdn national_id passport phone pin postal postcode salary \
    social_security ssn tax_id tel telephone vat_id wage zip zipcode";
const SECRETS: &str = "api_key password secret session token";
const BIRTHS: &str = "birth birthdate birthday born dob";
/// The first of these whose words a name has gives the rule of a text.
const TEXTS: [(&str, Keyed); 8] = [
    ("email mail", Keyed::Email),
    ("ip login user_name username", Keyed::Hash),
    ("first_name firstname forename given_name", Keyed::FirstName),
    ("family_name last_name lastname surname", Keyed::LastName),
    ("city town", Keyed::City),
    (NUMBERS, Keyed::Scramble),
    ("addr address street", Keyed::Street),
    ("fullname name", Keyed::Name),
];
/// Types that hold no free text.
const PLAIN_TYPES: &str = "bool date enum interval money oid time timestamp timestamptz timetz";
/// Tables in which frameworks note their migrations and models. With other values there, they would
/// run all migrations again.
const OF_FRAMEWORKS: &str = "__EFMigrationsHistory _prisma_migrations _sqlx_migrations \
    alembic_version ar_internal_metadata auth_permission databasechangelog django_content_type \
    django_migrations flyway_schema_history goose_db_version knex_migrations schema_migrations";
/// Foreign keys may form a circle.
const REFERENCES_MAX: usize = 16;

/// Why rules cannot be added to a file.
#[derive(Debug, thiserror::Error)]
pub enum AddError {
    /// It has a mistake.
    #[error(transparent)]
    Mistake(#[from] Mistake),
    /// It has dotted keys or inline tables where the new lines would go.
    #[error("new rules cannot be added: give each table a header of its own")]
    Layout,
}

/// A file with all the rules that `schema` needs. The lines of `text` stay as they are.
pub fn complete(text: &str, schema: &Schema) -> Result<String, AddError> {
    let mut text = if text.trim().is_empty() { INTRODUCTION.into() } else { text.to_owned() };
    if !text.ends_with('\n') {
        text.push('\n');
    }
    let rules = Rules::parse(&text)?;
    let mut new = Additions::default();

    let settings = schema.settings.iter().map(|name| {
        let is_known = name.split_once('.').is_some_and(|(of, _)| is_among(of, KNOWN_PREFIXES));
        Line::of(name, if is_known { "keep" } else { "drop" })
    });
    new.add(&["settings"], rules.settings.as_ref(), settings);
    for (name, database) in &schema.databases {
        let extras = database
            .extras
            .iter()
            .map(|extra| Line::of(extra, if extra == "large_objects" { "empty" } else { "drop" }));
        new.add(&["database", name], rules.databases.get(name), extras);

        let guesser = Guesser { rules: &rules, name, database };
        for table in &database.tables {
            let own = [name.as_str(), &table.schema, &table.name];
            let header = ["table", name, &table.schema, &table.name];
            match rules.table(own) {
                _ if !rules.has_rows(own) => {}
                None if table.extension_filter.is_some() => {
                    let line =
                        Line { remark: "of an extension".into(), ..Line::of("rows", "none") };
                    new.add::<Rule>(&header, None, [line].into_iter());
                }
                section => {
                    let lines = table.stored_columns().map(|column| guesser.line(table, column));
                    new.add(&header, section, lines);
                }
            }
        }
    }

    let line_end = if text.contains("\r\n") { "\r\n" } else { "\n" };
    text += &new.sections.replace('\n', line_end);
    for (position, lines) in new.lines.iter().rev() {
        text.insert_str(*position, &lines.replace('\n', line_end));
    }
    let rules = Rules::parse(&text).map_err(|mistake| {
        if text.len() > crate::rules::BYTES_MAX { mistake.into() } else { AddError::Layout }
    })?;
    let mut findings = check(&rules, schema).into_iter();
    let is_whole = !findings.any(|one| one.kind == Flaw::Missing && one.line.is_none());
    if is_whole { Ok(text) } else { Err(AddError::Layout) }
}

struct Line<'a> {
    name: &'a str,
    rule: String,
    remark: String,
}

impl<'a> Line<'a> {
    fn of(name: &'a str, word: &str) -> Line<'a> {
        Line { name, rule: format!("\"{word}\""), remark: String::new() }
    }
}

#[derive(Default)]
struct Additions {
    /// For sections that exist, by their ends.
    lines: BTreeMap<usize, String>,
    /// For the end of the file.
    sections: String,
}

impl Additions {
    /// Adds those of the `lines` that the `section` with this `header` lacks.
    fn add<'a, T>(
        &mut self,
        header: &[&str],
        section: Option<&Section<T>>,
        lines: impl Iterator<Item = Line<'a>>,
    ) {
        let lines = lines.filter(|line| section.and_then(|own| own.get(line.name)).is_none());
        let lines = Vec::from_iter(
            lines.map(|line| (format!("{} = {}", path(&[line.name]), line.rule), line.remark)),
        );
        let Some(width) = lines.iter().map(|(rule, _)| rule.chars().count().min(40)).max() else {
            return;
        };
        let text = String::from_iter(lines.iter().map(|(rule, remark)| match remark.as_str() {
            "" => format!("{rule}\n"),
            _ => format!("{rule:width$}  # {}\n", remark.replace(char::is_control, " ")),
        }));
        match section {
            Some(section) => *self.lines.entry(section.end).or_default() += &text,
            None => self.sections += &format!("\n[{}]\n{text}", path(header)),
        }
    }
}

struct Guesser<'a> {
    rules: &'a Rules,
    name: &'a str,
    database: &'a Database,
}

impl<'a> Guesser<'a> {
    fn line(&self, table: &'a Table, column: &'a Column) -> Line<'a> {
        let mut remark = column.type_name.clone();
        if let Some((table, column)) = self.referenced(table, column) {
            remark += &format!(", references {}", path(&[&table.name, &column.name]));
        } else if column.has_listed_values {
            remark += ", one of a list";
        } else if column.has_pattern {
            remark += ", must match a pattern";
        } else if column.is_partition_key {
            remark += ", partition key";
        } else if is_of_framework(table, column) {
            remark += ", a framework's own table";
        }
        let rule = self.rule(table, column, REFERENCES_MAX).to_string();
        Line { name: &column.name, rule, remark }
    }

    fn referenced(&self, table: &Table, column: &Column) -> Option<(&'a Table, &'a Column)> {
        table.foreign_keys.iter().find_map(|key| {
            let (_, other) = key.columns.iter().find(|(own, _)| *own == column.name)?;
            let table = self.database.table(&key.schema, &key.table)?;
            Some((table, table.column(other)?))
        })
    }

    /// The rule that a column has, or that of the one which it references, or a guess.
    fn rule(&self, table: &Table, column: &Column, references_max: usize) -> Rule {
        let section = self.rules.table([self.name, &table.schema, &table.name]);
        if let Some(rule) = section.and_then(|own| own.get(&column.name)) {
            return rule.clone();
        }
        if let (Some((table, column)), 1..) = (self.referenced(table, column), references_max) {
            return match self.rule(table, column, references_max - 1) {
                // It names the columns of the other table.
                Rule::Sql(_) => Rule::Undecided,
                rule => rule,
            };
        }
        if is_of_framework(table, column) {
            return Rule::Keep;
        }
        let works = |rule: &Rule| {
            let rule_of = |name: &str| (name == column.name).then_some(rule);
            why_unfit(column, rule).or_else(|| why_not_unique(table, column, rule_of)).is_none()
        };
        candidates(column).into_iter().find(works).unwrap_or(Rule::Undecided)
    }
}

/// The rules that would be safe for a column, from the most useful on.
fn candidates(column: &Column) -> Vec<Rule> {
    let name = in_words(&column.name);
    let has = |words: &str| words.split(' ').any(|word| name.contains(&format!("_{word}_")));
    // Such as `card_id`, unlike `tax_id`.
    let is_id = name.ends_with("_id_") && !has("national_id tax_id vat_id");
    let constant = |text: &str| Rule::Constant(text.into());

    match (column.kind(), column.base.as_str()) {
        _ if column.has_listed_values => vec![Rule::Keep],
        _ if column.is_text() => {
            let named = TEXTS.iter().find(|(words, _)| has(words)).map(|(_, rule)| *rule);
            if column.is_partition_key && named.is_none() {
                // A masked value may have no partition, and a kept one may be personal.
                return Vec::new();
            }
            // Scrambled text keeps its shape, which is what most patterns ask for.
            let fits = |rule: &Keyed| !(column.has_pattern && *rule == Keyed::Hash);
            let all = named.into_iter().chain([Keyed::Hash, Keyed::Scramble]);
            all.filter(fits).map(Rule::Keyed).collect()
        }
        (Kind::Integer(_) | Kind::Fraction, _) if has(NUMBERS) && !is_id => {
            vec![Rule::Keyed(Keyed::Number)]
        }
        (Kind::Uuid, _) if has(SECRETS) => vec![Rule::Keyed(Keyed::Hash)],
        (Kind::Integer(_) | Kind::Fraction | Kind::Uuid, _) => vec![Rule::Keep],
        (Kind::Bytes, _) => vec![Rule::Keyed(Keyed::Hash)],
        (_, base @ ("date" | "timestamp" | "timestamptz")) if has(BIRTHS) => {
            let name = types::sql::identifier(&column.name);
            vec![Rule::Sql(format!("date_trunc('year', {name})::{base}"))]
        }
        (_, "money") if has(NUMBERS) => vec![constant("0")],
        (_, base) if is_among(base, PLAIN_TYPES) => vec![Rule::Keep],
        (_, "json" | "jsonb" | "array") => vec![constant("{}"), Rule::Null],
        (_, "hstore" | "tsvector" | "xml") => vec![constant(""), Rule::Null],
        (_, "inet" | "cidr") => vec![constant("192.0.2.1"), Rule::Null],
        _ => vec![Rule::Null],
    }
}

/// Prisma's `logs` has the errors of failed migrations, which may quote rows.
fn is_of_framework(table: &Table, column: &Column) -> bool {
    is_among(&table.name, OF_FRAMEWORKS) && column.name != "logs"
}

fn is_among(word: &str, words: &str) -> bool {
    words.split(' ').any(|one| one == word)
}

/// A name in lower case, with `_` around each of its words. `homePhone2` has `_home_phone_`.
fn in_words(name: &str) -> String {
    let mut words = String::from("_");
    let mut follows_lower = false;
    for letter in name.chars() {
        if letter.is_uppercase() && follows_lower {
            words.push('_');
        }
        follows_lower = letter.is_lowercase();
        words.push(if letter.is_alphabetic() { letter.to_ascii_lowercase() } else { '_' });
    }
    words + "_"
}
