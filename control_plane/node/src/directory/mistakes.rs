//! Finds mistakes in the files that people edit, for `varve status`, `varve doctor` and warnings of
//! other commands.

use std::path::Path;

use wire::nodes::Nodes;
use wire::problems::{Problem, ProblemCode};
use wire::text_file::{Toml, good_copy};

use crate::directory::cluster::Cluster;
use crate::directory::config::{self, NodeConfig};
use crate::directory::config_file;
use crate::directory::settings::SETTINGS_FILE;

/// The mistakes that the files of this machine have now.
pub fn find(cluster: &Cluster) -> Vec<Problem> {
    let mut found = Vec::new();

    let file = cluster.dir.join(SETTINGS_FILE);
    found.extend(match cluster.check_edits() {
        Err(mistake) => Some(unusable(&file, &good_copy(&file), &mistake)),
        Ok(()) => ignored_pageserver_key(&file),
    });

    let file = cluster.safekeepers_file();
    found.extend(match Nodes::check(&file) {
        Err(mistake) => Some(unusable(&file, &good_copy(&file), &mistake.into())),
        Ok(()) => Nodes::check_keys(&file)
            .err()
            .map(|mistake| problem(&file, &mistake.into(), Some("Varve ignores this key"))),
    });

    if let Some(file) = config::file_of(&cluster.dir)
        && let Err(mistake) = NodeConfig::check(&file)
    {
        found.push(unusable(&file, &config::good_copy_in(&cluster.dir), &mistake));
    }
    found
}

/// A mistake that keeps Varve from using `file`.
fn unusable(file: &Path, copy: &Path, mistake: &anyhow::Error) -> Problem {
    let effect =
        format!("Until it is corrected, Varve uses the last good version: {}", copy.display());
    problem(file, mistake, copy.exists().then_some(&effect))
}

/// Released versions started with unknown keys under `[pageserver]`, so those are only reported.
fn ignored_pageserver_key(file: &Path) -> Option<Problem> {
    let mistake = config_file::check_pageserver_keys(&Toml::read(file).ok()?).err()?;
    let effect = "Varve ignores this key. Settings such as history_seconds belong under \
                  [configuration.pageserver]";
    Some(problem(file, &mistake, Some(effect)))
}

fn problem(file: &Path, mistake: &anyhow::Error, effect: Option<&str>) -> Problem {
    let mut message = format!("{mistake:#}");
    if let Some(effect) = effect {
        message += if message.ends_with(['?', '.']) { " " } else { ". " };
        message += effect;
    }

    let subject = file.file_name().unwrap_or_default().to_string_lossy();
    Problem::new(ProblemCode::ConfigurationInvalid, &subject, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_in_the_wrong_section_is_named() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let message = |text: &str| {
            std::fs::write(&file, text).unwrap();
            ignored_pageserver_key(file.path()).map(|problem| problem.message)
        };

        assert_eq!(message("[pageserver]\nnode_id = 1"), None);
        let slip = message("[pageserver]\nhistory_seconds = 9").unwrap();
        assert!(slip.contains("line 2: unknown field `history_seconds`"), "{slip}");
        let typo = message("[pageserver]\nlisten_htp = 9").unwrap();
        assert!(typo.contains("`listen_http`? Varve ignores"), "{typo}");
    }
}
