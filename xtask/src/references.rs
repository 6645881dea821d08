//! Finds references that lead nowhere: links and paths in documents and comments, and hazards that
//! are not explained.

use std::collections::BTreeSet;

/// The page that explains every hazard which the code cites.
const HAZARDS: &str = "docs/internals/hazards.md";

/// The project's documents and sources, as paths from its root with their texts.
pub type Files = [(String, String)];

/// Every reference in `files` that leads nowhere. `exists` knows the paths of the project.
pub fn find_broken(files: &Files, exists: impl Fn(&str) -> bool) -> Vec<String> {
    let mut broken = Vec::new();
    for (file, text) in files {
        if file.ends_with(".md") {
            broken.extend(links(text).filter_map(|link| {
                Some(format!("{file}: {link}: {}", wrong_link(files, file, link, &exists)?))
            }));
        }

        let missing = quoted(text)
            .filter(|path| is_path(path, &exists) && !exists(path.trim_end_matches('/')));
        broken.extend(missing.map(|path| format!("{file}: there is no {path}")));
    }

    broken.extend(wrong_hazards(files));
    broken
}

/// Targets of Markdown's `[text](target)` outside of code blocks.
fn links(text: &str) -> impl Iterator<Item = &str> {
    let prose = text.split("```").step_by(2);
    prose.flat_map(|part| {
        part.split("](").skip(1).filter_map(|after| Some(after.split_once(')')?.0))
    })
}

/// What is wrong with a link from `file`, if anything is. Links to the web are not followed.
fn wrong_link(
    files: &Files,
    file: &str,
    link: &str,
    exists: &impl Fn(&str) -> bool,
) -> Option<String> {
    if link.contains("://") || link.starts_with("mailto:") {
        return None;
    }

    let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = if path.is_empty() { file.to_owned() } else { resolve(file, path) };
    if !exists(&target) {
        return Some(format!("there is no {target}"));
    }

    let (_, text) = files.iter().find(|(other, _)| *other == target)?;
    let is_there = anchor.is_empty()
        || text.contains(&format!("id=\"{anchor}\""))
        || text.lines().any(|line| line.starts_with('#') && heading_anchor(line) == anchor);
    (!is_there).then(|| format!("{target} has no such heading"))
}

/// `path` as seen from the directory of `file`.
fn resolve(file: &str, path: &str) -> String {
    let mut parts: Vec<&str> = file.split('/').collect();
    parts.pop();
    for part in path.split('/') {
        match part {
            "." | "" => {}
            ".." => drop(parts.pop()),
            _ => parts.push(part),
        }
    }
    parts.join("/")
}

/// The anchor that Markdown renderers give a heading: in lower case, with hyphens for blanks,
/// without punctuation.
fn heading_anchor(line: &str) -> String {
    let text = line.trim_start_matches('#').trim().to_lowercase();
    let kept = text.chars().filter(|letter| letter.is_alphanumeric() || " -_".contains(*letter));
    kept.map(|letter| if letter == ' ' { '-' } else { letter }).collect()
}

/// What stands between single backquotes.
fn quoted(text: &str) -> impl Iterator<Item = &str> {
    let lines = text.lines().filter(|line| !line.trim_start().starts_with("```"));
    lines.flat_map(|line| line.split('`').skip(1).step_by(2))
}

/// Whether this is meant as a path of the project: it begins with one of its directories.
fn is_path(text: &str, exists: &impl Fn(&str) -> bool) -> bool {
    let is_plain = text.chars().all(|letter| letter.is_alphanumeric() || "_-./".contains(letter));
    let first = text.split_once('/').map(|(first, _)| first);
    is_plain
        && first
            .is_some_and(|first| !first.is_empty() && first != "." && exists(&format!("{first}/")))
}

/// Hazards that are cited and not explained, or explained and not cited; and tests that the
/// explanations name but that do not exist.
fn wrong_hazards(files: &Files) -> Vec<String> {
    let Some((_, page)) = files.iter().find(|(file, _)| file == HAZARDS) else {
        return vec![format!("there is no {HAZARDS}")];
    };
    let explained: BTreeSet<String> = page
        .split("<a id=\"")
        .skip(1)
        .filter_map(|rest| Some(rest.split_once('"')?.0.to_uppercase()))
        .collect();
    let others = || files.iter().filter(|(file, _)| file != HAZARDS);

    let mut broken = Vec::new();
    let mut cited = BTreeSet::new();
    for (file, text) in others() {
        for id in hazard_ids(text) {
            if !explained.contains(&id.to_uppercase()) {
                broken.push(format!("{file}: {HAZARDS} does not explain {id}"));
            }
            cited.insert(id.to_uppercase());
        }
    }
    broken.extend(explained.difference(&cited).map(|id| format!("{HAZARDS}: nothing cites {id}")));

    let lists = page.split("*Test:*").skip(1).map(|rest| rest.split("\n\n").next().unwrap_or(rest));
    broken.extend(lists.flat_map(|list| missing_tests(files, list)));
    broken
}

/// The tests of a list such as "`crate`: `test`, `test`" that are not in the crate before them.
fn missing_tests(files: &Files, list: &str) -> Vec<String> {
    let is_name =
        |word: &&str| word.chars().all(|letter| letter.is_alphanumeric() || letter == '_');
    let mut missing = Vec::new();
    let mut folder = "";
    for name in quoted(list).filter(is_name) {
        if list.contains(&format!("`{name}`:")) {
            folder = name;
            continue;
        }
        let has_test = |(file, text): &(String, String)| {
            file.ends_with(".rs")
                && file.split('/').any(|part| part == folder)
                && text.contains(name)
        };
        if name.contains('_') && !files.iter().any(has_test) {
            missing.push(format!("{HAZARDS}: there is no test {name} in {folder}"));
        }
    }
    missing
}

/// `H-D3`, `H-P20e` and their like.
fn hazard_ids(text: &str) -> BTreeSet<&str> {
    let ids = text.match_indices("H-").filter_map(|(at, _)| {
        let id = &text[at..];
        let digits =
            id.get(3..)?.find(|letter: char| !letter.is_ascii_digit()).unwrap_or(id.len() - 3);
        let letter =
            usize::from(id[3 + digits..].starts_with(|letter: char| letter.is_ascii_lowercase()));
        let is_id = "PDNSVIR".contains(id[2..].chars().next()?)
            && digits > 0
            && !text[..at].ends_with(|before: char| before.is_alphanumeric());
        is_id.then(|| &id[..3 + digits + letter])
    });
    ids.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What is found in these files, which are also all that exist.
    fn broken(files: &[(&str, &str)]) -> Vec<String> {
        let files: Vec<(String, String)> =
            files.iter().map(|(file, text)| ((*file).to_owned(), (*text).to_owned())).collect();
        let exists = |path: &str| {
            files.iter().any(|(file, _)| {
                file == path || file.starts_with(&format!("{}/", path.trim_end_matches('/')))
            })
        };
        find_broken(&files, exists)
    }

    const PAGE: (&str, &str) =
        (HAZARDS, "<a id=\"h-d3\"></a>**H-D3.** Bad. *Test:* `a`: `it_is_good`.\n");

    #[test]
    fn links_and_paths_lead_somewhere() {
        let code = (
            "a/x.rs",
            "//! Hazard H-D3, see `a/x.rs` and `b/c`, not `pg_wal/x`.\nfn it_is_good() {}",
        );

        assert!(
            broken(&[
                PAGE,
                code,
                (
                    "a/README.md",
                    "[x](../docs/internals/hazards.md#h-d3), [y](x.rs), [z](https://x.org)\n\
                     ```\n[q](r)\n```"
                )
            ])
            .is_empty()
        );

        let found = broken(&[
            PAGE,
            code,
            (
                "a/README.md",
                "# Two words, here\n[x](y.md) [z](#two-words-here) [z](#three) `a/y.rs`",
            ),
        ]);
        assert_eq!(
            found,
            [
                "a/README.md: y.md: there is no a/y.md",
                "a/README.md: #three: a/README.md has no such heading",
                "a/README.md: there is no a/y.rs"
            ]
        );
    }

    #[test]
    fn hazards_are_explained_where_they_are_cited() {
        let found = broken(&[PAGE, ("a/x.rs", "// H-P20e, XH-D9, H-Das")]);
        let unexplained = format!("a/x.rs: {HAZARDS} does not explain H-P20e");
        assert_eq!(
            found,
            [
                unexplained,
                format!("{HAZARDS}: nothing cites H-D3"),
                format!("{HAZARDS}: there is no test it_is_good in a")
            ]
        );
    }

    #[test]
    fn a_hazard_names_the_crate_of_its_test() {
        let found = broken(&[PAGE, ("b/x.rs", "// H-D3\nfn it_is_good() {}")]);
        assert_eq!(found, [format!("{HAZARDS}: there is no test it_is_good in a")]);
    }
}
