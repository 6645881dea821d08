//! `varve mask`

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use catalog::MAIN;
use catalog::refresh::MASK_KIND;
use clap::{Args, Subcommand};
use control::masking::{MaskProject, Masking, NewRules};
use control::refresh::{NewRecipe, Request};
use mask::check::check;
use mask::first_rules;
use mask::rules::Rules;
use node::processes::api_client::CallError;
use serde_json::json;
use wire::http::ErrorCode;
use wire::text_file;

use crate::cli::database_role::printable;
use crate::cli::operations::mask::schema_of;
use crate::cli::operations::watch::{self, Until};
use crate::cli::{Options, Session, print, print_json, project_path, refresh};

/// Subcommands of `varve mask`.
#[derive(Subcommand)]
pub enum Mask {
    /// Guess a rule for each column of a project, from its name and its type.
    Init {
        /// The file for the rules. If it exists, only the rules that it lacks are added [default:
        /// standard output]
        #[arg(long, short, value_name = "FILE")]
        output: Option<PathBuf>,
    },
    /// Name the columns that have no rule, and the rules that cannot work or have no column.
    ///
    /// The exit code is 1 if a finding would stop the masking.
    Check {
        /// The file with the rules.
        file: PathBuf,
    },
    /// Make a masked copy of a project's 'main', or give such a copy new rules.
    Apply(Apply),
    /// Print the rules of a masked project.
    Show,
}

/// Options of `varve mask apply`.
#[derive(Args)]
pub struct Apply {
    /// The file with the rules.
    file: PathBuf,
    /// The masked project.
    #[arg(long, value_name = "PROJECT")]
    into: String,
    /// If that exists: keep what its 'main' has now as a branch of this name, as 'varve refresh'
    /// does.
    #[arg(long, value_name = "OLD")]
    keep_as: Option<String>,
    /// How many tables and indexes are worked on at once [default: the number of cores, from 2 to
    /// 4]
    #[arg(long, short, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=64))]
    jobs: Option<u16>,
    /// Return once the masking has begun.
    #[arg(long)]
    no_wait: bool,
}

impl Mask {
    /// Runs the subcommand.
    pub fn run(self, options: &Options) -> anyhow::Result<()> {
        match self {
            Mask::Init { output } => init(options, output.as_deref()),
            Mask::Check { file } => check_file(options, &file),
            Mask::Apply(apply) => apply.run(options),
            Mask::Show => {
                let project = options.project();
                match masking_of(&Session::open(options)?, project)? {
                    None => bail!("'{project}' is no masked copy: name one with --project"),
                    Some(masking) if options.json => print_json(&masking),
                    Some(Masking { text, .. }) => print(text.trim_end_matches('\n')),
                }
            }
        }
    }
}

fn masking_of(session: &Session, project: &str) -> anyhow::Result<Option<Masking>> {
    session.wait(session.api.get(&format!("{}/masking", project_path(project)?), &[]))
}

fn read(file: &Path) -> anyhow::Result<(String, Rules)> {
    let text = text_file::read(file).with_context(|| format!("cannot read {}", file.display()))?;
    let rules = Rules::parse(&text).with_context(|| file.display().to_string())?;
    Ok((text, rules))
}

fn init(options: &Options, file: Option<&Path>) -> anyhow::Result<()> {
    let old = match file {
        Some(file) if file.exists() => read(file)?.0,
        _ => String::new(),
    };
    let schema = schema_of(&Session::open(options)?, &options.branch(MAIN))?;
    let new = first_rules::complete(&old, &schema)?;
    let added_lines = new.lines().count().saturating_sub(old.lines().count());
    if let Some(file) = file.filter(|file| added_lines > 0 || !file.exists()) {
        replace(file, &new).with_context(|| format!("cannot write {}", file.display()))?;
    }

    match file.map(Path::display) {
        _ if options.json => print_json(&json!({ "text": new, "added_lines": added_lines })),
        None => print(new.trim_end_matches('\n')),
        Some(file) if added_lines == 0 => print(format_args!("{file} lacks no rule.")),
        Some(file) => print(format_args!(
            "Lines added to {file}: {added_lines}. They are guesses, so read those that say \
             \"keep\", and choose a rule where one says \"?\"."
        )),
    }
}

/// A crash or a full disk leaves the user's old text.
fn replace(file: &Path, text: &str) -> std::io::Result<()> {
    let Ok(file) = file.canonicalize() else { return std::fs::write(file, text) };
    let new = tempfile::NamedTempFile::new_in(file.parent().unwrap_or(&file))?;
    std::fs::write(&new, text)?;
    new.as_file().set_permissions(file.metadata()?.permissions())?;
    new.as_file().sync_all()?;
    Ok(new.persist(file).map(drop)?)
}

fn check_file(options: &Options, file: &Path) -> anyhow::Result<()> {
    let (_, rules) = read(file)?;
    let schema = schema_of(&Session::open(options)?, &options.branch(MAIN))?;
    let findings = check(&rules, &schema);
    let fatal = findings.iter().filter(|finding| finding.is_fatal()).count();
    if options.json {
        print_json(&findings)?;
    } else {
        findings.iter().try_for_each(|finding| print(printable(&finding.to_string())))?;
        if fatal == 0 {
            print(format_args!("All of '{}' has rules that fit.", options.project()))?;
        }
    }
    ensure!(
        fatal == 0,
        "findings that would stop the masking: {fatal}. 'varve mask init -o {}' adds missing rules",
        file.display()
    );
    Ok(())
}

impl Apply {
    fn run(self, options: &Options) -> anyhow::Result<()> {
        let Apply { file, into, keep_as, jobs, no_wait } = self;
        let (text, _) = read(&file)?;
        let session = Session::open(options)?;
        let project = options.project();
        let is_missing = |error: &CallError| error.has_code(ErrorCode::ProjectNotFound);
        let exists = match masking_of(&session, &into) {
            Err(error) if error.downcast_ref().is_some_and(is_missing) => false,
            Ok(Some(masking)) if masking.project == project => true,
            Ok(_) => {
                bail!("'{into}' exists, and is no masked copy of '{project}': choose another name")
            }
            Err(error) => return Err(error),
        };

        let path = format!("{}/masking/rules", project_path(project)?);
        let stored: MaskProject = session.wait(session.api.post(&path, &NewRules { text }))?;
        let mask = MaskProject { jobs, ..stored };
        let until = Until::of(no_wait);
        if exists {
            let parameters = serde_json::from_value(serde_json::to_value(mask)?)?;
            let import = Some(NewRecipe { kind: MASK_KIND.into(), parameters, user: None });
            let request = Request { keep_as, import, ..Request::default() };
            return refresh::run(&session, &into, (&request, None), until, options);
        }

        let info = watch::run(&session, &into, &mask, None, until)?;
        if no_wait {
            return watch::print_detached(&info, options);
        }
        if !options.json {
            print(format_args!(
                "Project '{into}' has a masked copy of '{project}'. 'varve api-key create NAME \
                 --project {into}' makes a key that reaches nothing else."
            ))?;
        }
        refresh::show(&session, &into, options)
    }
}
