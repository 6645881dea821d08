//! `varve man`: a manual page for each command, for the packages.

use std::path::Path;

use anyhow::Context as _;
use clap::Command;
use clap_mangen::Man;

/// Writes the page of `command` and those of its subcommands into `directory`.
pub fn write_pages(command: Command, directory: &Path) -> anyhow::Result<()> {
    std::fs::create_dir_all(directory)
        .with_context(|| format!("cannot make {}", directory.display()))?;
    let source = format!("Varve {}", command.get_version().unwrap_or_default());
    let mut command = command.disable_help_subcommand(true);
    command.build();

    let mut pending = vec![command];
    while let Some(mut command) = pending.pop() {
        pending.extend(command.get_subcommands().filter(|one| !one.is_hide_set()).cloned());
        // The library's own synopsis shows each option as if it had no value.
        let usage = command.render_usage().to_string().replacen("Usage: ", "", 1);
        Man::new(command.override_usage(usage))
            .source(&source)
            .manual("Varve")
            .generate_to(directory)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::Arg;

    use super::*;

    #[test]
    fn a_synopsis_has_the_values_of_its_options() {
        let option = Arg::new("at").long("at").value_name("LSN").required(true);
        let command = Command::new("varve").subcommand(Command::new("restore").arg(option));
        let dir = tempfile::tempdir().unwrap();
        write_pages(command, dir.path()).unwrap();

        let page = std::fs::read_to_string(dir.path().join("varve-restore.1")).unwrap();
        assert!(page.contains("SYNOPSIS\n\\fBvarve restore\\fR \\-\\-at <LSN>\n"), "{page}");
    }
}
