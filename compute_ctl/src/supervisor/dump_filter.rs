//! Leaves out of a schema's dump what its readers must not or need not see. No IO.

/// The statement whose options may be an administrator's passwords.
const MAPPING: &str = "CREATE USER MAPPING FOR ";

/// Without the options of user mappings, and the lines for psql that differ in each dump.
///
/// Names and the bodies of functions may have any text, so only what stands outside of quotes
/// counts.
pub fn for_readers(dump: &str) -> String {
    let mut shown = String::new();
    let mut rest = dump;
    let mut is_in_mapping = false;
    let mut is_in_options = false;
    while !rest.is_empty() {
        let token;
        (token, rest) = rest.split_at(token_len(rest));
        is_in_mapping |= token.starts_with(MAPPING);
        if token == ";" {
            shown += if is_in_options { ")" } else { "" };
            (is_in_mapping, is_in_options) = (false, false);
        }
        if !is_in_options && !token.starts_with('\\') {
            shown += token;
        }
        is_in_options |= is_in_mapping && token == "(";
    }
    shown
}

/// The length of what `text` begins with: something in quotes, a comment, a line for psql, a sign,
/// or all up to the next of these. `pg_dump` writes a quote within quotes twice, which reads as two
/// tokens.
fn token_len(text: &str) -> usize {
    let through = |end: &str, from: usize| {
        text[from..].find(end).map_or(text.len(), |at| from + at + end.len())
    };
    match text.as_bytes() {
        [b'\'' | b'"', ..] => through(&text[..1], 1),
        [b'\\', ..] | [b'-', b'-', ..] => through("\n", 1),
        [b'$', rest @ ..] => {
            let tag_len =
                rest.iter().take_while(|byte| byte.is_ascii_alphabetic() || **byte == b'_');
            let len = tag_len.count() + 2;
            if rest.get(len - 2) == Some(&b'$') { through(&text[..len], len) } else { 1 }
        }
        _ => text.find(['\'', '"', '\\', '-', '$', '(', ';', '\n']).unwrap_or(text.len()).max(1),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_name_and_no_value_brings_a_password_out() {
        for role in ["app", "\"a;\nb\"", "\"$$\"", "\"it's (\"\"--\""] {
            let comment = "-- Name: it's\n";
            let begin = format!("{MAPPING}{role} SERVER s OPTIONS (");
            let dump =
                format!("\\restrict a'1\n{comment}{begin}\n    x E'\\\\''\n);\nsecret'\n);\nü;");
            assert_eq!(for_readers(&dump), format!("{comment}{begin});\nü;"));
        }
    }

    #[test]
    fn all_else_stays() {
        let dump = format!(
            "{MAPPING}a SERVER s;\nCREATE FUNCTION f(int) AS $_$\n{MAPPING}b $$ ' (\n\\x $_$;\n\
             CREATE FUNCTION g(int) RETURN ($1 - $1);\nCOMMENT ON TABLE t IS '\n{MAPPING}(c';\n$"
        );
        assert_eq!(for_readers(&dump), dump);
    }
}
