//! Finds where the statements of an SQL script begin, and their keywords. Postgres itself parses
//! what is run, so this serves only to name a line, and to refuse what can never run.

/// One statement of a script.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Statement {
    /// The line on which it begins, counted from 1.
    pub line: usize,
    /// Its keywords and unquoted names outside of parentheses, in capitals.
    pub words: Vec<String>,
    /// The first thing in it that Postgres cannot parse, with its line.
    pub flaw: Option<(usize, Flaw)>,
}

/// What makes a text no SQL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flaw {
    /// A backslash command or a variable, which only psql understands.
    OfPsql,
    /// A quote or a comment that does not end.
    Unclosed,
}

/// The statements of `script`, without empty ones.
pub fn statements(script: &str) -> Vec<Statement> {
    let mut all = Vec::new();
    let mut current = None::<Statement>;
    // A semicolon ends nothing within parentheses, or within the BEGIN ATOMIC of a function.
    let mut parentheses = 0_usize;
    let mut blocks = 0_usize;
    let mut rest = script;
    let mut line = 1;
    let mut previous = "";
    let mut is_certain = true;

    while !rest.is_empty() {
        let Some((token, after)) = token_len(rest).map(|len| rest.split_at(len)) else {
            let statement = current.get_or_insert(Statement { line, ..Statement::default() });
            if is_certain {
                statement.flaw.get_or_insert((line, Flaw::Unclosed));
            }
            break;
        };
        // It may go on, if it continues an E'…' or `standard_conforming_strings` is off.
        is_certain &= !(token.starts_with('\'') && token.ends_with("\\'"));
        let is_blank =
            token.trim().is_empty() || token.starts_with("--") || token.starts_with("/*");
        if token == ";" && parentheses + blocks == 0 {
            all.extend(current.take());
        } else if !is_blank {
            let statement = current.get_or_insert(Statement { line, ..Statement::default() });
            match token {
                "(" => parentheses += 1,
                ")" => parentheses = parentheses.saturating_sub(1),
                "\\" if is_certain => _ = statement.flaw.get_or_insert((line, Flaw::OfPsql)),
                // Elsewhere a colon may belong to a cast, an array slice or a JSON object.
                ":" if is_certain && matches!(previous, "=" | "<" | ">" | "|" | "(" | ",") => {
                    statement.flaw.get_or_insert((line, Flaw::OfPsql));
                }
                _ if parentheses == 0 && token.chars().all(is_in_name) => {
                    let word = token.to_ascii_uppercase();
                    match (statement.words.last().map(String::as_str), word.as_str()) {
                        (Some("BEGIN"), "ATOMIC") => blocks += 1,
                        (_, "CASE") if blocks > 0 => blocks += 1,
                        (_, "END") => blocks = blocks.saturating_sub(1),
                        _ => {}
                    }
                    statement.words.push(word);
                }
                _ => {}
            }
            previous = token;
        }
        (rest, line) = (after, line + token.matches('\n').count());
    }
    all.extend(current);
    all
}

fn is_in_name(letter: char) -> bool {
    letter.is_ascii_alphanumeric() || letter == '_' || letter == '$' || !letter.is_ascii()
}

/// The length of the name, quoted text, comment, or else character with which `text` begins. `None`
/// if a quote or a comment is not closed.
fn token_len(text: &str) -> Option<usize> {
    let up_to = |end: Option<usize>| Some(end.unwrap_or(text.len()));
    match text.as_bytes() {
        [b'-', b'-', ..] => up_to(text.find(['\n', '\r'])),
        [b'/', b'*', ..] => comment_len(text.as_bytes()),
        [b'e' | b'E', b'\'', ..] => escaped_string_len(text.as_bytes()),
        // A doubled quote counts as two texts in a row.
        [b'\'' | b'"', ..] => text[1..].find(&text[..1]).map(|end| end + 2),
        [b'$', ..] => dollar_quoted_len(text),
        _ if text.starts_with(is_in_name) => up_to(text.find(|letter| !is_in_name(letter))),
        _ => Some(1),
    }
}

fn comment_len(text: &[u8]) -> Option<usize> {
    let mut len = 2;
    let mut depth = 1_usize;
    while depth > 0 {
        match text.get(len..len + 2)? {
            b"/*" => (len, depth) = (len + 2, depth + 1),
            b"*/" => (len, depth) = (len + 2, depth - 1),
            _ => len += 1,
        }
    }
    Some(len)
}

fn escaped_string_len(text: &[u8]) -> Option<usize> {
    let mut len = 2;
    loop {
        match text.get(len..)? {
            [b'\\', ..] | [b'\'', b'\'', ..] => len += 2,
            [b'\'', ..] => return Some(len + 1),
            _ => len += 1,
        }
    }
}

fn dollar_quoted_len(text: &str) -> Option<usize> {
    let tag_len = text[1..].find(|letter| letter == '$' || !is_in_name(letter));
    let tag_len = tag_len.unwrap_or(text.len() - 1);
    if !text[1 + tag_len..].starts_with('$') {
        // A parameter, such as $1.
        return Some(1 + tag_len);
    }
    let (quote, rest) = text.split_at(tag_len + 2);
    rest.find(quote).map(|end| end + 2 * quote.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_semicolon_outside_of_everything_ends_a_statement() {
        let script = r#"-- one; \set
            UPDATE "t;""" SET a = 'it''s;', b = E'\';''\\', c$ = $1;;
            /* two; /* nested; */ \i */ DO $é$ BEGIN $$;
            END $é$; CREATE RULE r AS ON INSERT TO t DO (SELECT 1; SELECT 2);
            CREATE FUNCTION f() RETURNS int BEGIN ATOMIC SELECT CASE WHEN a THEN 1 END;
            END; vacuum (full) t
            \gset"#;
        let found = statements(script);
        let beginnings = Vec::from_iter(found.iter().map(|one| (one.line, &*one.words[0])));
        assert_eq!(
            beginnings,
            [(2, "UPDATE"), (3, "DO"), (4, "CREATE"), (5, "CREATE"), (6, "VACUUM")]
        );
        assert_eq!(Vec::from_iter(found.iter().filter_map(|one| one.flaw)), [(7, Flaw::OfPsql)]);

        for (end, _) in script.char_indices() {
            assert!(statements(&script[..end]).len() <= found.len());
        }
    }
}
