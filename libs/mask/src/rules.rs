//! The file of rules. It knows no schema. `docs/masking.md` describes the format.

use std::collections::BTreeMap;
use std::fmt;

use toml::Spanned;
use toml::de::{DeString, DeTable, DeValue};

/// The file has to fit into one request to the API. This is room for about 20,000 columns.
pub(crate) const BYTES_MAX: usize = 1 << 20;

/// What becomes of the values of a column. A null stays one, except with [`Rule::Sql`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rule {
    /// Somebody has yet to choose.
    Undecided,
    /// They are copied.
    Keep,
    /// All are null.
    Null,
    /// All are this one.
    Constant(String),
    /// They are the result of this expression over the real row.
    Sql(String),
    /// They follow from the real value and the key.
    Keyed(Keyed),
}

/// The rules that need the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keyed {
    /// A value of the same type. Only equal values get equal ones.
    Hash,
    /// Other letters and digits in the same places.
    Scramble,
    /// Another number with as many digits.
    Number,
    /// A mail address that reaches nobody.
    Email,
    /// A first and a last name.
    Name,
    /// A first name.
    FirstName,
    /// A last name.
    LastName,
    /// A street with a house number.
    Street,
    /// The name of a town.
    City,
}

const WORDS: [(&str, Rule); 12] = [
    ("keep", Rule::Keep),
    ("null", Rule::Null),
    ("hash", Rule::Keyed(Keyed::Hash)),
    ("scramble", Rule::Keyed(Keyed::Scramble)),
    ("number", Rule::Keyed(Keyed::Number)),
    ("email", Rule::Keyed(Keyed::Email)),
    ("name", Rule::Keyed(Keyed::Name)),
    ("first_name", Rule::Keyed(Keyed::FirstName)),
    ("last_name", Rule::Keyed(Keyed::LastName)),
    ("street", Rule::Keyed(Keyed::Street)),
    ("city", Rule::Keyed(Keyed::City)),
    ("?", Rule::Undecided),
];

/// What becomes of a setting, or of what a database has beside its tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// It is copied.
    Keep,
    /// Large objects keep their numbers, owners and privileges, and lose their content.
    Empty,
    /// It is left out.
    Drop,
}

/// What is wrong with a file.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {cause}")]
pub struct Mistake {
    line: usize,
    cause: String,
}

/// The rules below one header.
#[derive(Debug)]
pub(crate) struct Section<T> {
    pub line: usize,
    /// The position in the file behind its last line.
    pub end: usize,
    /// False if it says `rows = "none"`.
    pub has_rows: bool,
    /// Each with its line.
    pub entries: BTreeMap<String, (usize, T)>,
}

/// A whole file.
#[derive(Debug, Default)]
pub struct Rules {
    pub(crate) settings: Option<Section<Fate>>,
    pub(crate) databases: BTreeMap<String, Section<Fate>>,
    /// By database, schema and table.
    pub(crate) tables: BTreeMap<[String; 3], Section<Rule>>,
}

impl<T> Section<T> {
    pub fn get(&self, name: &str) -> Option<&T> {
        self.entries.get(name).map(|(_, rule)| rule)
    }
}

impl Rules {
    /// Reads a file.
    pub fn parse(text: &str) -> Result<Rules, Mistake> {
        let file = File { text, line_ends: text.match_indices('\n').map(|(at, _)| at).collect() };
        if text.len() > BYTES_MAX {
            return Err(file.mistake(BYTES_MAX, "rules may have 1 MiB: remove comments"));
        }
        let document = DeTable::parse(text).map_err(|error| {
            file.mistake(error.span().map_or(0, |span| span.start), error.message())
        })?;

        let mut rules = Rules::default();
        for top in document.get_ref() {
            match name_of(top) {
                "settings" => rules.settings = Some(file.section(top, setting_fate)?),
                "database" => {
                    for database in file.below(top)? {
                        let section = file.section(database, extra_fate)?;
                        rules.databases.insert(name_of(database).into(), section);
                    }
                }
                "table" => {
                    for database in file.below(top)? {
                        for schema in file.below(database)? {
                            for table in file.below(schema)? {
                                let name = [database, schema, table].map(|one| name_of(one).into());
                                rules.tables.insert(name, file.section(table, column_rule)?);
                            }
                        }
                    }
                }
                _ => return Err(file.misplaced(top)),
            }
        }
        match &rules.settings {
            Some(Section { has_rows: false, line, .. }) => {
                Err(Mistake { line: *line, cause: "settings have no rows".into() })
            }
            _ => Ok(rules),
        }
    }

    /// Whether the copy gets the setting `name`. Only Postgres's own settings need no rule.
    pub fn keeps_setting(&self, name: &str) -> bool {
        let fate = self.settings.as_ref().and_then(|section| section.get(name));
        fate.map_or(!name.contains('.'), |fate| *fate == Fate::Keep)
    }

    /// What becomes of one of the [extras](crate::schema::Database::extras) of a database.
    pub fn fate(&self, database: &str, extra: &str) -> Fate {
        let fate = self.databases.get(database).and_then(|section| section.get(extra));
        fate.copied().unwrap_or(Fate::Drop)
    }

    pub(crate) fn table(&self, name: [&str; 3]) -> Option<&Section<Rule>> {
        self.tables.get(&name.map(String::from))
    }

    /// Whether the rows of a table are to be copied.
    pub(crate) fn has_rows(&self, name: [&str; 3]) -> bool {
        self.databases.get(name[0]).is_none_or(|section| section.has_rows)
            && self.table(name).is_none_or(|section| section.has_rows)
    }
}

type Entry<'a> = (&'a Spanned<DeString<'a>>, &'a Spanned<DeValue<'a>>);

fn name_of((key, _): Entry<'_>) -> &str {
    key.get_ref()
}

struct File<'a> {
    text: &'a str,
    line_ends: Vec<usize>,
}

impl File<'_> {
    fn line_at(&self, position: usize) -> usize {
        1 + self.line_ends.partition_point(|end| *end < position)
    }

    fn mistake(&self, position: usize, cause: impl Into<String>) -> Mistake {
        Mistake { line: self.line_at(position), cause: cause.into() }
    }

    fn misplaced(&self, entry: Entry<'_>) -> Mistake {
        let cause = format!(
            "{} has no place here: rules stand below [table.DATABASE.SCHEMA.TABLE], \
             [database.DATABASE] or [settings]",
            quoted(name_of(entry))
        );
        self.mistake(entry.0.span().start, cause)
    }

    fn below<'a>(&self, entry: Entry<'a>) -> Result<&'a DeTable<'a>, Mistake> {
        entry.1.get_ref().as_table().ok_or_else(|| self.misplaced(entry))
    }

    fn section<T>(
        &self,
        header: Entry<'_>,
        read: fn(&str, &DeValue<'_>) -> Result<T, String>,
    ) -> Result<Section<T>, Mistake> {
        let mut last = header.0.span().start;
        let line = self.line_at(last);
        let mut section = Section { line, end: 0, has_rows: true, entries: BTreeMap::new() };
        for entry @ (key, value) in self.below(header)? {
            let name = name_of(entry);
            let start = key.span().start;
            last = last.max(value.span().end);
            if name == "rows" && value.get_ref().as_str() == Some("none") {
                section.has_rows = false;
                continue;
            }
            let rule = read(name, value.get_ref()).map_err(|cause| self.mistake(start, cause))?;
            section.entries.insert(name.into(), (self.line_at(start), rule));
        }
        let line_end = self.line_ends.get(self.line_at(last) - 1);
        Ok(Section { end: line_end.map_or(self.text.len(), |end| end + 1), ..section })
    }
}

fn setting_fate(name: &str, value: &DeValue<'_>) -> Result<Fate, String> {
    match value.as_str() {
        _ if name != name.to_ascii_lowercase() => Err(format!("write {name} in lower case")),
        Some("keep") => Ok(Fate::Keep),
        Some("drop") => Ok(Fate::Drop),
        _ if value.is_table() => Err("put the name of a setting in double quotes".into()),
        _ => Err(format!("the rule for {name} is \"keep\" or \"drop\"")),
    }
}

fn extra_fate(name: &str, value: &DeValue<'_>) -> Result<Fate, String> {
    match (name, value.as_str()) {
        ("large_objects", Some("keep")) => Ok(Fate::Keep),
        ("large_objects", Some("empty")) => Ok(Fate::Empty),
        ("large_objects", Some("drop")) => Ok(Fate::Drop),
        ("large_objects", _) => Err("large_objects is \"keep\", \"empty\" or \"drop\"".into()),
        ("user_mappings" | "server_options", _) => setting_fate(name, value),
        _ => Err(format!(
            "a database has no rule {}: it takes large_objects, user_mappings, server_options, \
             and rows = \"none\"",
            quoted(name)
        )),
    }
}

fn column_rule(_: &str, value: &DeValue<'_>) -> Result<Rule, String> {
    if let Some((_, rule)) = WORDS.iter().find(|(word, _)| value.as_str() == Some(word)) {
        return Ok(rule.clone());
    }
    let only = value.as_table().filter(|table| table.len() == 1).and_then(|one| one.iter().next());
    let rule = match only.map(|entry| (name_of(entry), entry.1.get_ref())) {
        Some((_, DeValue::String(text))) if text.contains('\0') => {
            return Err("Postgres takes no text with a zero byte".into());
        }
        Some(("sql", DeValue::String(text))) if !text.trim().is_empty() => {
            Rule::Sql(text.to_string())
        }
        Some(("constant", DeValue::String(text))) => Rule::Constant(text.to_string()),
        Some(("constant", DeValue::Integer(number))) if number.radix() == 10 => {
            Rule::Constant(number.as_str().into())
        }
        Some(("constant", DeValue::Float(number))) => Rule::Constant(number.as_str().into()),
        Some(("constant", DeValue::Boolean(truth))) => Rule::Constant(truth.to_string()),
        Some(("constant", DeValue::Datetime(time))) => Rule::Constant(time.to_string()),
        _ => {
            let words = WORDS.iter().filter(|(_, rule)| *rule != Rule::Undecided);
            return Err(format!(
                "this is no rule for a column: use {}{{ constant = \"…\" }} or {{ sql = \"…\" }}",
                String::from_iter(words.map(|(word, _)| format!("\"{word}\", ")))
            ));
        }
    };
    Ok(rule)
}

/// As the file has it.
impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Rule::Constant(value) => write!(f, "{{ constant = {} }}", quoted(value)),
            Rule::Sql(expression) => write!(f, "{{ sql = {} }}", quoted(expression)),
            _ => {
                let word = WORDS.iter().find(|(_, rule)| rule == self);
                f.write_str(&quoted(word.map_or("", |(word, _)| word)))
            }
        }
    }
}

/// A string of TOML, on one line.
fn quoted(text: &str) -> String {
    let escape = |letter: char| match letter {
        '"' | '\\' => format!("\\{letter}"),
        _ if letter.is_control() => format!("\\u{:04X}", u32::from(letter)),
        _ => letter.into(),
    };
    format!("\"{}\"", String::from_iter(text.chars().map(escape)))
}

/// Names with dots between them, as the file has them.
pub(crate) fn path(names: &[&str]) -> String {
    let is_bare = |name: &str| {
        !name.is_empty()
            && name.chars().all(|letter| letter.is_ascii_alphanumeric() || letter == '_')
    };
    let parts = names.iter().map(|name| if is_bare(name) { (*name).into() } else { quoted(name) });
    Vec::<String>::from_iter(parts).join(".")
}
