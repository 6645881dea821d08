//! Rewrites other spellings of a command into the one that its definition has, before clap reads
//! it. No IO.
//!
//! - `--branch NAME` stands for the branch's name in every command that takes one as its first
//!   argument.
//! - psql's own options need no `--` before them.

use std::ffi::OsString;

use clap::Command;

/// The letters of psql's options that take a value.
const PSQL_SHORT_WITH_VALUE: &str = "cdfvLoFPRThpU";
/// Their long names.
const PSQL_LONG_WITH_VALUE: [&str; 14] = [
    "command",
    "dbname",
    "file",
    "set",
    "variable",
    "log-file",
    "output",
    "field-separator",
    "pset",
    "record-separator",
    "table-attr",
    "host",
    "port",
    "username",
];

/// The long names of its other options.
const PSQL_LONG_FLAGS: &str = "csv echo-all echo-errors echo-hidden echo-queries expanded \
    field-separator-zero html list no-align no-password no-psqlrc no-readline password quiet \
    record-separator-zero single-line single-step single-transaction tuples-only version";

/// `arguments`, which begin with the program's name, as `root` defines them. What is wrong stays as
/// it is, for clap to explain.
pub fn normalize(root: &Command, arguments: Vec<OsString>) -> Vec<OsString> {
    // Building all commands would take longer than most of them run.
    let is_named = |command: &&Command| arguments.iter().any(|word| word == command.get_name());
    let mut root = Command::new("varve")
        .args(root.get_arguments())
        .subcommands(root.get_subcommands().filter(is_named));
    root.build();

    let mut command = &root;
    let mut arguments = arguments.into_iter();
    let mut own: Vec<OsString> = arguments.next().into_iter().collect();
    let mut first_positional = None;
    let mut for_psql = Vec::new();

    while let Some(argument) = arguments.next() {
        let text = argument.to_string_lossy().into_owned();
        let is_psql = command.get_name() == "psql";

        if text == "--" {
            if !is_psql {
                own.push(argument);
            }
            let rest = if is_psql { &mut for_psql } else { &mut own };
            rest.extend(arguments.by_ref());
        } else if !text.starts_with('-') {
            match command.find_subcommand(&text) {
                Some(subcommand) => command = subcommand,
                None => _ = first_positional.get_or_insert(own.len()),
            }
            own.push(argument);
        } else if let Some(takes_value) = own_option(command, &text) {
            own.push(argument);
            own.extend(arguments.by_ref().take(takes_value.into()));
        } else if text.split('=').next() == Some("--branch") && begins_with_branch(command) {
            let name =
                text.split_once('=').map(|(_, name)| name.into()).or_else(|| arguments.next());
            // Without a name the option stays, and is refused: the default must not take its place.
            let place = *first_positional.get_or_insert(own.len());
            own.insert(
                place,
                name.filter(|name| !name.as_encoded_bytes().starts_with(b"-")).unwrap_or(argument),
            );
        } else if is_psql && may_be_for_psql(&text) {
            for_psql.push(argument);
            for_psql.extend(arguments.by_ref().take(psql_takes_value(&text).into()));
        } else {
            own.push(argument);
        }
    }

    if !for_psql.is_empty() {
        own.push("--".into());
        own.extend(for_psql);
    }
    own
}

/// If `text` is an option of `command`: whether the next argument is its value.
fn own_option(command: &Command, text: &str) -> Option<bool> {
    let name = text.split('=').next()?;
    let option = command.get_arguments().find(|option| {
        option.get_long().is_some_and(|long| name == format!("--{long}"))
            || option.get_short().is_some_and(|short| name == format!("-{short}"))
    })?;
    Some(option.get_action().takes_values() && !option.is_require_equals_set() && name == text)
}

fn begins_with_branch(command: &Command) -> bool {
    command
        .get_positionals()
        .next()
        .is_some_and(|first| first.get_value_names().is_some_and(|names| names[0] == "BRANCH"))
}

/// Whether psql knows the option `text`, if that is a long one. The value of a misspelt option
/// would be taken for the branch.
fn may_be_for_psql(text: &str) -> bool {
    let mut known = PSQL_LONG_WITH_VALUE.into_iter().chain(PSQL_LONG_FLAGS.split(' '));
    let name = text.strip_prefix("--").and_then(|rest| rest.split('=').next());
    name.is_none_or(|name| known.any(|long| long.starts_with(name)))
}

/// Whether the argument after psql's option `text` is its value: as after `-Atc` and `--command`,
/// but not after `-dshop`.
fn psql_takes_value(text: &str) -> bool {
    match text.strip_prefix("--") {
        // psql also takes the beginning of a long name.
        Some(name) => PSQL_LONG_WITH_VALUE.iter().any(|long| long.starts_with(name)),
        None => text.find(|letter| PSQL_SHORT_WITH_VALUE.contains(letter)) == Some(text.len() - 1),
    }
}
