//! `varve import` and `varve promote`.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use catalog::{DEFAULT_PROJECT, MAIN, branch_name};
use clap::Args;
use control::imports::promotion::{self, Promoted};
use control::imports::{Files, ImportInfo, ImportState, NewImport, Server, checks};
use import::address::{self, Address};
use import::folder::Folder;
use import::settings::Settings;
use node::directory::settings::postgres_for;
use wire::auth::Scope;

use crate::cli::import_progress::{self, await_copy};
use crate::cli::import_state::{in_words, is_stopped};
use crate::cli::own_import::OwnImport;
use crate::cli::{
    Options, Session, dump, interrupt, print, print_json, project_path, psql, size, storage, warn,
};

/// Options of `varve import`.
#[derive(Args)]
pub struct Import {
    /// A running server as postgresql://ROLE@HOST/DATABASE, with its password in PGPASSWORD; a data
    /// directory that is not in use; or the base.tar of pg_basebackup [default: wait for the import
    /// that the project has, and show where it is]
    #[arg(value_name = "URL|DIR|TAR")]
    source: Option<String>,
    /// Go on following the server, as a standby does, until 'varve promote'.
    #[arg(long, requires = "source")]
    follow: bool,
    /// Copy the URL's database and all roles with pg_dump, for a service that gives no base backup.
    #[arg(long, requires = "source", conflicts_with_all = ["follow", "max_rate"])]
    dump: bool,
    /// Keep a slot on the server while Varve is away, even if that may fill the server's disk.
    #[arg(long, requires = "follow")]
    lasting_slot: bool,
    /// The most that the server sends in a second, such as 100MB.
    #[arg(long, value_name = "SIZE", value_parser = size::bytes, requires = "source")]
    max_rate: Option<u64>,
    /// Return once the copy of a server has begun.
    #[arg(long, conflicts_with = "dump")]
    no_wait: bool,
    /// Import it even if this host sorts text in another way. Its indexes then need REINDEX.
    #[arg(long, requires = "source")]
    accept_collations: bool,
}

/// Options of `varve promote`.
#[derive(Args)]
pub struct Promote {
    /// The project [default: that of --project]
    #[arg(value_name = "PROJECT")]
    name: Option<String>,
    /// Also if the source is running, or has not stopped cleanly. Its later commits are left
    /// behind.
    #[arg(long)]
    force: bool,
}

fn named_project(options: &Options) -> anyhow::Result<&str> {
    let named = options.named_project().filter(|name| *name != DEFAULT_PROJECT);
    named.context("an import has a project of its own: name it with --project")
}

fn parse(url: &str) -> anyhow::Result<Address> {
    url.parse().map_err(anyhow::Error::msg)
}

impl Import {
    /// Returns once the project can have branches.
    pub fn run(self, options: &Options) -> anyhow::Result<()> {
        let (project, session) = (named_project(options)?, Session::open(options)?);
        let complete = |source: &String| match address::is_url(source) {
            true => address::with_variables(source, |name| std::env::var(name).ok()),
            false => source.clone(),
        };
        match self.source.as_ref().map(complete).as_deref() {
            Some(url) if self.dump => {
                let (mut address, server) = (parse(url)?, self.server(url)?);
                address.password = address.password.or(server.password);
                address.authorities = server.authorities;
                dump::import(&session, project, &address)?;
            }
            Some(url) if address::is_url(url) => {
                let new = NewImport {
                    name: project.into(),
                    server: Some(self.server(url)?),
                    ..NewImport::default()
                };
                let begun: ImportInfo = session.wait(session.api.post("/v1/imports", &new))?;
                begun.warnings.iter().for_each(warn);
            }
            Some(path) => {
                ensure!(
                    Path::new(path).exists() || !path.contains([':', '=']),
                    "a server's URL begins with postgresql://"
                );
                ensure!(
                    !self.follow && self.max_rate.is_none(),
                    "--follow and --max-rate need a running server"
                );
                import_files(&session, project, Path::new(path), self.accept_collations, None)?;
            }
            None => {}
        }

        let info = await_copy(&session, project, self.no_wait)?;
        if !info.damaged_pages.is_empty() {
            warn(format_args!(
                "the source has pages with a wrong checksum, and reading them is an error here \
                 too. As TABLESPACE/DATABASE/FILE: {}",
                info.damaged_pages.join(", ")
            ));
        }
        if options.json {
            return print_json(&info);
        }
        print(in_words(&info))?;
        print(match info.state {
            ImportState::Copying if is_stopped(&info) => return Ok(()),
            ImportState::Copying => {
                format!("'varve import --project {project}' waits for the end.")
            }
            ImportState::Following if info.progress.is_some_and(|own| own.trouble.is_some()) => {
                "Varve keeps trying. If the source's address or password has changed, repeat the \
                 import."
                    .into()
            }
            ImportState::Following => {
                format!("A copy to work on: varve branch create test --project {project}")
            }
            _ if info.may_connect_out => return Ok(()),
            _ => format!(
                "It cannot connect to other servers before 'varve promote --project {project}'."
            ),
        })
    }

    fn server(&self, url: &str) -> anyhow::Result<Server> {
        let address = parse(url)?;
        let read = |file: String| {
            std::fs::read_to_string(&file).with_context(|| format!("cannot read {file}"))
        };
        Ok(Server {
            url: url.into(),
            password: std::env::var("PGPASSWORD").ok(),
            authorities: address.authorities_file.map(read).transpose()?,
            follow: self.follow,
            lasting_slot: self.lasting_slot,
            rate: self.max_rate,
            accept_collations: self.accept_collations,
        })
    }
}

/// The branch from which an upgrade has made a data directory.
pub struct Upgraded<'a> {
    /// Its full name.
    pub branch: &'a str,
    /// The database that its clients use.
    pub database: &'a str,
    /// All settings that users have made for it.
    pub settings: &'a Settings,
}

/// Imports the data directory or the base backup at `path`, or goes on with that.
pub fn import_files(
    session: &Session,
    project: &str,
    path: &Path,
    accepts_collations: bool,
    upgraded: Option<&Upgraded<'_>>,
) -> anyhow::Result<()> {
    let (cluster, folder) = (session.cluster()?, Arc::new(Folder::open(path)?));
    folder.warnings.iter().for_each(warn);
    if !folder.has_configuration() {
        warn(format_args!(
            "{} has no postgresql.conf, so its time zone, its libraries and other settings do \
             not come along. 'varve config set' sets them",
            path.display()
        ));
    }
    let (control, host) = (&folder.control, cluster.current_settings()?);
    let postgres_dir = postgres_for(&host, control.major)?;
    let mut settings = import::settings::kept_by(&postgres_dir, folder.settings()?)?;
    settings.extend(upgraded.into_iter().flat_map(|old| old.settings.clone()));
    let needs = compute_ctl::needs_of(&folder, &settings)?;
    let checked = checks::check_needs(&needs, &host, Some(&postgres_dir), accepts_collations);
    checked.map_err(anyhow::Error::msg)?.iter().for_each(warn);

    let database = upgraded.map_or("postgres", |old| old.database);
    let files = Files {
        system_id: control.system_id,
        postgres_version: control.major,
        wal_segment_size: control.segment_size(),
        data_checksums: control.data_checksums(),
        pg_timeline_id: folder.timeline,
        history: folder.history()?,
        settings,
        database: needs
            .databases
            .iter()
            .min_by_key(|name| (*name != database, name.starts_with("template")))
            .cloned(),
    };
    let new = NewImport {
        name: project.into(),
        files: Some(files),
        upgrades: upgraded.map(|old| branch_name::project(old.branch).into()),
        upgrades_branch: upgraded.map(|old| branch_name::short(old.branch).into()),
        ..NewImport::default()
    };
    let _signals = interrupt::defer();
    // Only the answer tells whether the project is this command's, and may be deleted again.
    session.wait_despite_signal(session.api.post::<ImportInfo>("/v1/imports", &new))?;
    let own = OwnImport::start(session, project, needs.bytes)
        .with_context(|| format!("the project '{project}' is still empty: repeat this command"))?;
    let outcome = copy_files(session, project, folder, &own);

    // An upgrade deletes its files now, so its import could never go on.
    let path = format!("{}?now=true", project_path(project)?);
    if outcome.is_err()
        && own.check_unfinished()?
        && upgraded.is_some()
        && session.wait_despite_signal(session.api.delete(&path)).is_ok()
    {
        return outcome.context("nothing was upgraded");
    }
    let delete = format!("'varve project delete {project} --now'");
    let is_final = outcome.as_ref().is_err_and(|error| error.is::<import::Fatal>());
    outcome.with_context(|| match upgraded {
        Some(_) => format!("the import has not ended (run {delete}, and repeat the upgrade)"),
        None if is_final => {
            format!("the import cannot go on with these files ({delete} gives it up)")
        }
        None => format!(
            "the import has not ended (the same command resumes it, and {delete} gives it up)"
        ),
    })
}

fn copy_files(
    session: &Session,
    project: &str,
    folder: Arc<Folder>,
    own: &OwnImport<'_>,
) -> anyhow::Result<()> {
    let (config, _token) =
        storage::open(session, &branch_name::full(project, MAIN), Scope::Compute)?;
    let api = &session.cluster()?.settings.api;
    let importing = compute_ctl::import_folder(&config, api, folder, own.progress.clone());
    import_progress::show_during(session, &own.progress, importing)
}

/// Prints a statement for each subscription that Varve has disabled on the `main` of `project`.
pub fn tell_subscriptions(session: &Session, project: &str) -> anyhow::Result<()> {
    // Their slots are production's, and only people know whether it has stopped using them.
    let sql = "SELECT format('In %I: ALTER SUBSCRIPTION %2$I SET (slot_name = ...); \
               ALTER SUBSCRIPTION %2$I ENABLE;', datname, subname) \
               FROM pg_subscription JOIN pg_database d ON d.oid = subdbid WHERE NOT subenabled";
    let statements = psql::run_sql(session, &branch_name::full(project, MAIN), sql)?;
    if !statements.is_empty() {
        warn(format_args!(
            "subscriptions are disabled. Once nothing else uses their slots, which mostly have \
             their names:\n{statements}"
        ));
    }
    Ok(())
}

impl Promote {
    /// Returns once `main` can be written.
    pub fn run(self, options: &Options) -> anyhow::Result<()> {
        let project = self.name.as_deref().map_or_else(|| named_project(options), Ok)?;
        let session = Session::open(options)?;
        let (path, how) = (
            format!("{}/promote", project_path(project)?),
            promotion::Promote { force: self.force },
        );
        let promoted: Promoted = session.wait(session.api.post(&path, &how))?;
        if options.json {
            return print_json(&promoted);
        }

        promoted.warnings.iter().for_each(warn);
        if let Err(error) = tell_subscriptions(&session, project) {
            warn(format_args!(
                "subscriptions, if there are any, are disabled. They cannot be listed: {error:#}"
            ));
        }
        if !promoted.was_followed {
            return print(format_args!(
                "The branch 'main' of '{project}' may connect to other servers."
            ));
        }
        if let Some((time, lsn)) = promoted.stopped_at.zip(promoted.checkpoint_lsn) {
            print(format_args!(
                "The source has stopped at {time}, and all up to then is here. It has not run \
                 since if pg_controldata there shows its latest checkpoint at {lsn}."
            ))?;
        }
        print(format_args!(
            "The branch 'main' of '{project}' can be written, from {} on.\nThe rows of unlogged \
             tables and the source's replication slots have not come along. Run VACUUM once, which \
             finds the free space in tables.\nEarlier connection strings lead to its read replica: \
             'varve connection-string {project}:main' prints the one for writing.",
            promoted.lsn
        ))
    }
}
