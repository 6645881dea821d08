//! Which names a branch may have, and how a name is written in URLs, file names and process ids
//! (hazard H-N68). No IO.
//!
//! Inside Varve a branch goes by its *full name*, `PROJECT:BRANCH`, so that every folder, lock and
//! route includes the project (hazard H-V2). The first project's branches have no prefix.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

/// The first project, which commands and routes mean when they name no other.
pub const DEFAULT_PROJECT: &str = "default";
/// The first branch of each project, which commands take when no other is named. It is there for as
/// long as its project. This is also the full name of the first project's, which `varve up` starts.
pub const MAIN: &str = "main";
/// Begins the name of each snapshot, and that of no other branch.
pub const SNAPSHOT_SIGN: char = '@';

/// Stands between project and branch in a full name. No name that a user can choose contains it.
const SEPARATOR: char = ':';

/// Longest [encoded](encode) full name. With its prefixes and suffixes, such a name still fits into
/// a file name and into a relay's service name.
const ENCODED_LEN_MAX: usize = 200;
/// What is encoded: all but the unreserved characters of a URL.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

/// The naming rule, as error messages state it.
pub const RULE: &str = "use letters, digits and the signs -_./+@#=(), as in feature/x-123, and \
                        begin with a letter or digit. A name may take 200 characters in a URL";

/// The full name of what a user of `project` calls `name`, with or without that project as a
/// prefix. Whatever `name` is, the result belongs to `project`.
pub fn full(project: &str, name: &str) -> String {
    let own = name.strip_prefix(project).and_then(|rest| rest.strip_prefix(SEPARATOR));
    let name = own.unwrap_or(name);
    if project == DEFAULT_PROJECT && !name.contains(SEPARATOR) {
        name.into()
    } else {
        format!("{project}{SEPARATOR}{name}")
    }
}

/// The project that a name begins with, if it has one, and the rest.
pub fn prefix(name: &str) -> Option<(&str, &str)> {
    name.split_once(SEPARATOR)
}

/// The project of a full name.
pub fn project(name: &str) -> &str {
    prefix(name).map_or(DEFAULT_PROJECT, |(project, _)| project)
}

/// A full name without its project.
pub fn short(name: &str) -> &str {
    prefix(name).map_or(name, |(_, short)| short)
}

/// Whether a new branch may have this full name. Most names of git's branches are allowed.
pub fn is_valid(full_name: &str) -> bool {
    let name = short(full_name);
    let is_allowed = |letter: char| letter.is_alphanumeric() || "-_./+@#=,()".contains(letter);
    // As in git. So a name cannot lead to another directory, even where a program forgets to encode
    // it.
    let has_good_parts = name.split('/').all(|part| !part.is_empty() && !part.starts_with('.'));

    name.starts_with(char::is_alphanumeric)
        && name.chars().all(is_allowed)
        && has_good_parts
        && encode(full_name).len() <= ENCODED_LEN_MAX
}

/// `name` as one segment of a path: `feature%2Fx-123`.
pub fn encode(name: &str) -> String {
    utf8_percent_encode(name, ENCODED).to_string()
}

/// Encodes a name that a user typed as a segment of a URL. Refuses `.` and `..`, which lead to
/// another route however they are encoded.
pub fn in_url(name: &str) -> anyhow::Result<String> {
    anyhow::ensure!(
        ![".", ".."].contains(&name),
        "'{name}' is not a valid branch name: 'varve branch list' shows all"
    );
    Ok(encode(name))
}

/// The name that [`encode`] turns into `encoded`, if there is one.
pub fn decode(encoded: &str) -> Option<String> {
    let name = percent_decode_str(encoded).decode_utf8().ok()?;
    (encode(&name) == encoded).then(|| name.into_owned())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn names_from_git_are_valid() {
        let long =
            "dependabot/npm_and_yarn/packages/frontend/@typescript-eslint/eslint-plugin-8.1.0";
        for name in ["feature/x-123", "fix/#42", "v1.2+build", "größe", long] {
            assert!(is_valid(name), "{name}");
        }
        for name in [
            "",
            "/a",
            "a/",
            "a//b",
            "a/../b",
            "..",
            "-a",
            "a b",
            "a~1",
            "a%2Fb",
            "a?b",
            "a\"b",
            "a\nb",
            &"a/".repeat(60)[..119],
        ] {
            assert!(!is_valid(name), "{name}");
        }
    }

    #[test]
    fn a_typed_name_stays_in_its_route() {
        for name in ["a#1", "a?x", "a/../../history", "%2e%2e"] {
            let url = reqwest::Url::parse(&format!(
                "http://localhost/v1/branches/{}/history",
                in_url(name).unwrap()
            ))
            .unwrap();
            assert_eq!(url.path_segments().unwrap().nth(2).and_then(decode).as_deref(), Some(name));
        }

        assert!(in_url("..").is_err());
    }

    proptest! {
        /// Hazard H-V2.
        #[test]
        fn no_name_leads_into_another_project(
            own in "default|shop",
            typed in "(default|shop|blog|main|:){0,5}"
        ) {
            let name = full(&own, &typed);
            prop_assert_eq!(project(&name), &own);
            prop_assert!(!is_valid(&name) || name == full(&own, short(&name)));
        }

        #[test]
        fn released_names_stay_valid_and_keep_their_files(
            name in "[a-zA-Z0-9][-_.a-zA-Z0-9]{0,62}"
        ) {
            prop_assert!(is_valid(&name));
            prop_assert_eq!(encode(&name), name);
        }

        #[test]
        fn an_encoded_name_is_one_segment_and_names_one_branch(name in "[a/%2F?# é.\\PC]{0,12}") {
            let encoded = encode(&name);
            prop_assert!(
                encoded
                    .chars()
                    .all(|letter| letter.is_ascii_alphanumeric() || "-_.~%".contains(letter))
            );
            prop_assert_eq!(decode(&encoded), Some(name));
        }
    }
}
