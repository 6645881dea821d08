//! Puts values, comments and blocks into SQL, so that no text can end its quotes.

use types::sql::literal;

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
pub fn block(body: &str) -> String {
    let mut quote = String::from("$undo$");
    while body.contains(&quote) {
        quote.insert(1, '_');
    }
    format!("DO {quote}\n#variable_conflict use_variable\n{body}{quote};\n")
}

/// Replaces each `{name}` of `template`, and nothing in what it puts there.
pub fn fill(template: &str, values: &[(&str, String)]) -> String {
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
