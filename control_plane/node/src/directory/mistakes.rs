//! Finds mistakes in the files that people edit, for `varve status`, `varve doctor` and warnings of
//! other commands.

use std::path::Path;

use wire::nodes::Nodes;
use wire::problems::{Problem, ProblemCode};
use wire::text_file::good_copy;

use crate::directory::cluster::Cluster;
use crate::directory::config::{self, NodeConfig};
use crate::directory::settings::SETTINGS_FILE;

/// The mistakes that the files of this machine have now.
pub fn find(cluster: &Cluster) -> Vec<Problem> {
    let mut found = Vec::new();
    let mut add = |file: &Path, copy: &Path, checked: anyhow::Result<()>| {
        let Err(mistake) = checked else { return };
        let mut message = format!("{mistake:#}");
        if copy.exists() {
            message += &format!(
                ". Until it is corrected, Varve uses the last good version: {}",
                copy.display()
            );
        }
        let subject = file.file_name().unwrap_or_default().to_string_lossy().into_owned();
        found.push(Problem { code: ProblemCode::ConfigurationInvalid.into(), subject, message });
    };

    let file = cluster.dir.join(SETTINGS_FILE);
    add(&file, &good_copy(&file), cluster.check_edits());

    let file = cluster.safekeepers_file();
    add(&file, &good_copy(&file), Nodes::check(&file).map_err(Into::into));

    if let Some(file) = config::file_of(&cluster.dir) {
        add(&file, &config::good_copy_in(&cluster.dir), NodeConfig::check(&file));
    }
    found
}
