//! Sets the SQL that runs on each new branch of a project. `catalog::branch_script` says where it
//! runs.

use catalog::Catalog;
use catalog::import::FORMAT_WITH_IMPORTS;
use catalog::project::BranchScript;
use node::shared::state::SharedState;
use pgformat::sql::{self, Flaw, Statement};
use wire::http::ApiError;

use crate::projects::invalid;

/// Each node keeps the catalog in memory. A longer script can call functions.
const SCRIPT_BYTES_MAX: usize = 256 << 10;
/// How many branches an error names.
const NAMES_MAX: usize = 20;

/// Gives a project a branch script, or takes it away. Branches that have run one stay as they are.
pub async fn set(
    state: &SharedState,
    project: &str,
    script: Option<BranchScript>,
) -> Result<(), ApiError> {
    script.iter().try_for_each(check)?;
    let set = |catalog: &mut Catalog| {
        if script.is_some() {
            state.raise_format(catalog, FORMAT_WITH_IMPORTS)?;
        } else {
            check_removal(catalog, project)?;
        }
        Ok(catalog.set_branch_script(project, script.clone())?)
    };
    state.catalog.update(set).await
}

/// A branch that waits for its script would open without it, to clients who were meant to get
/// masked data (hazard H-I10).
fn check_removal(catalog: &Catalog, project: &str) -> Result<(), ApiError> {
    let waiting = catalog.live_branches_of(project).filter(|own| catalog.script_due(own).is_some());
    let names = Vec::from_iter(waiting.map(|own| format!("'{}'", own.name)));
    if names.is_empty() {
        return Ok(());
    }

    Err(invalid(format!(
        "without the script, branches that have never started could show data that is not masked. \
         First start or delete {}{}",
        names[..names.len().min(NAMES_MAX)].join(", "),
        if names.len() > NAMES_MAX { " and others" } else { "" }
    )))
}

fn check(BranchScript { database, sql }: &BranchScript) -> Result<(), ApiError> {
    let statements = sql::statements(sql);
    let reason = if statements.is_empty() {
        "this branch script has no statements".into()
    } else if database.is_empty() {
        "a branch script needs a database".into()
    } else if sql.contains('\0') || database.contains('\0') {
        "a branch script is text, and this has a zero byte".into()
    } else if sql.len() + database.len() > SCRIPT_BYTES_MAX {
        format!("a branch script may have {} KiB: let it call functions", SCRIPT_BYTES_MAX >> 10)
    } else if let Some(reason) = statements.iter().find_map(why_it_cannot_run) {
        reason
    } else {
        return Ok(());
    };
    Err(invalid(reason))
}

/// Names the usual mistakes now. They would keep every new branch from starting, or from being
/// masked.
fn why_it_cannot_run(statement: &Statement) -> Option<String> {
    if let Some((line, flaw)) = statement.flaw {
        return Some(match flaw {
            Flaw::OfPsql => format!(
                "line {line} has a command or a variable of psql, and a branch script is plain SQL"
            ),
            Flaw::Unclosed => format!("line {line} has a quote or a comment that does not end"),
        });
    }
    let line = statement.line;
    let words = Vec::from_iter(statement.words.iter().map(String::as_str));
    let command = match words[..] {
        ["COPY", _, ..] if words.windows(2).any(|pair| pair == ["FROM", "STDIN"]) => {
            return Some(format!("line {line} copies from standard input: use INSERT"));
        }
        ["ROLLBACK" | "ABORT", ..] | ["PREPARE", "TRANSACTION"] if !words.contains(&"TO") => {
            return Some(format!("line {line} keeps the script's changes from being committed"));
        }
        ["REINDEX", "DATABASE" | "SCHEMA" | "SYSTEM", ..] => &words[..2],
        ["VACUUM", ..] => &words[..1],
        ["CREATE" | "DROP", "DATABASE" | "TABLESPACE", ..] | ["ALTER", "SYSTEM", ..] => &words[..2],
        ["CREATE" | "DROP" | "REINDEX", _, "CONCURRENTLY", ..] => &words[..3],
        ["CREATE", "UNIQUE", "INDEX", "CONCURRENTLY", ..] => &words[..4],
        _ => return None,
    };
    Some(format!(
        "a branch script is one transaction, in which the {} of line {line} cannot run",
        command.join(" ")
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_can_never_run_is_refused_with_its_line() {
        let check =
            |sql| check(&BranchScript { database: "d".into(), sql: format!("TABLE t;\n{sql}") });
        for sql in [
            "\\set a 1",
            "UPDATE t SET a = :'a'",
            "SELECT 'a",
            "vacuum",
            "COPY t (a) FROM stdin",
            "DROP INDEX CONCURRENTLY i",
            "ROLLBACK",
        ] {
            assert!(check(sql).unwrap_err().message.contains("line 2"), "{sql}");
        }
        for sql in [
            "SELECT '\\d; VACUUM', (a)::int, b[:2] -- it's",
            "REFRESH MATERIALIZED VIEW CONCURRENTLY v",
            "ROLLBACK TO s",
            "SELECT E'a'\n'b\\'c'",
        ] {
            assert!(check(sql).is_ok(), "{sql}");
        }
        let comment = BranchScript { database: "d".into(), sql: "-- TABLE t".into() };
        assert!(super::check(&comment).is_err());
    }
}
