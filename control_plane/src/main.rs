//! The `varve` binary: the command line, and every role of a cluster.
//!
//! Exit codes: 0 done; 1 failed; 2 wrong usage; 3 no such project, branch or page; 4 the cluster,
//! or a part that was needed, is not running.
//!
//! The control plane itself is in the crates beside this one: `catalog` says what should be,
//! `planner` decides, `node` runs one host, and `control` acts on the whole cluster.

mod cli;

use std::process::ExitCode;

use catalog::roles;
use clap::parser::ValueSource;
use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use rustix::fs::Mode;
use rustix::process::{geteuid, umask};

/// See `build.rs`.
const VERSION: &str = env!("VARVE_VERSION");

/// Postgres with branches, time travel and storage without end, on your own machines.
#[derive(Parser)]
#[command(
    name = "varve",
    version = VERSION,
    max_term_width = 120,
    after_help = "Wherever a command takes a BRANCH, --branch BRANCH says the same."
)]
struct Arguments {
    #[command(flatten)]
    options: cli::Options,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Start a cluster on this machine, making it first if there is none; also restarts whatever of
    /// it has died.
    ///
    /// It returns when 'main' accepts connections, and every endpoint that ran before 'varve down'
    /// has been started.
    Up(cli::up::Up),
    /// Stop everything, or some processes; all data stays, unless told otherwise.
    ///
    /// Processes that are named stay stopped until the next 'varve up'; an endpoint until 'varve
    /// endpoint start'.
    Down(cli::down::Down),
    /// Show what runs, and how far each branch's WAL has come.
    Status,
    /// Look for trouble and say what to do about it.
    ///
    /// It checks Postgres, FUSE, isolation, disk space, the object store and the cluster; before
    /// the first 'varve up', only Postgres and FUSE. The exit code is 1 if a line says TROUBLE. A
    /// note names something that this machine lacks and Varve can do without.
    Doctor,
    /// Read all stored data, compare it with its checksums, and repair what has another copy.
    ///
    /// The exit code is 1 if something stays damaged. The scrub goes on if this command is
    /// interrupted.
    Scrub(cli::scrub::Scrub),
    /// Back the cluster up to a second object store, and list and check its backups.
    ///
    /// 'varve up --restore-from' restores the whole cluster, and 'varve project restore' one
    /// project.
    #[command(subcommand)]
    Backup(cli::backup::Backup),
    /// Make, list, change, delete and recover projects: database systems with branches of their
    /// own.
    #[command(subcommand)]
    Project(cli::project::Project),
    /// Make a project from the Postgres that you have: a running server, or its files.
    ///
    /// It checks first, and changes nothing there but one replication slot. The copy of a server
    /// goes on if this command is interrupted.
    Import(cli::import::Import),
    /// Give the 'main' of an imported project a new copy of its source, now or on a schedule.
    ///
    /// The copy becomes 'main' only when it is whole. Other branches, keys, passwords and
    /// connection strings stay.
    Refresh(cli::refresh::Refresh),
    /// End following, so that the 'main' of an imported project can be written.
    Promote(cli::promote::Promote),
    /// Make a copy of a project without its personal data, by a rule for each column.
    #[command(subcommand)]
    Mask(cli::mask::Mask),
    /// Write a branch out as a data directory for stock Postgres.
    Export(cli::operations::export::Export),
    /// Make a new project from a branch, on a later major of Postgres.
    Upgrade(cli::operations::upgrade::Upgrade),
    /// List, wait for and cancel imports, refreshes, exports and upgrades.
    #[command(subcommand)]
    Operation(cli::operations::Operation),
    /// Make, list, restore and delete branches.
    #[command(subcommand)]
    Branch(cli::branch::Branch),
    /// Make, list, delete and schedule snapshots: named moments that outlive the retention period.
    #[command(subcommand)]
    Snapshot(cli::snapshot::Snapshot),
    /// List a branch's commits with their writes to each table, the oldest first.
    ///
    /// These are writes, and no rows: a row that was updated thrice counts thrice.
    Commits(cli::changes::Commits),
    /// Show the rows that a commit has changed, before and after it.
    Show(cli::changes::Show),
    /// Print the SQL that reverts a commit and keeps all later work, or run it.
    ///
    /// It changes nothing if later work has touched one of the rows, or if a foreign key would
    /// change others. It brings back rows, and no schema.
    Undo(cli::changes::Undo),
    /// Find the commit at which the answer to a query has changed.
    Bisect(cli::changes::Bisect),
    /// Start, stop and list the computes that serve branches, and let them sleep.
    #[command(subcommand)]
    Endpoint(cli::endpoint::Endpoint),
    /// Make, list and delete the roles of a branch, and show or reset their passwords.
    #[command(subcommand)]
    Role(RoleCommand),
    /// Make, list, change and delete the databases of a branch.
    #[command(subcommand)]
    Database(cli::database::Database),
    /// Open the console in a browser, logged in.
    Console(cli::console::Console),
    /// Print how to connect to a branch, starting its endpoint if needed.
    ///
    /// The string leads through the proxy, except in the first project. The password is the
    /// generated one. It is left out if no node has its key, and in the first project if it was
    /// changed since.
    ConnectionString(cli::connection_string::ConnectionString),
    /// Open psql on a branch, or on its past.
    ///
    /// It needs no password, except for a further project's owner who has changed the generated
    /// one: give that in PGPASSWORD. There, -U varve_compute logs in as a superuser. Everything
    /// after -- goes to psql as it is.
    Psql(cli::psql::Psql),
    /// Run a command on a new branch, and delete that branch afterwards.
    ///
    /// The command gets DATABASE_URL and libpq's variables, with a password that opens only this
    /// branch. Its exit code becomes that of varve.
    Run(cli::run::Run),
    /// Show the costliest statements, what runs now, and who blocks whom.
    Top(cli::top::Top),
    /// Print the log of a branch's Postgres, wherever it runs.
    Logs(cli::logs::Logs),
    /// Print the end of a branch's WAL, or where it was at a time.
    Lsn(cli::branch::Lsn),
    /// Read one page from the pageserver.
    ///
    /// SELECT pg_relation_filepath('TABLE') helps to find the numbers: base/ is the
    /// tablespace 1663.
    Page(cli::branch::Page),
    /// Show or set how far back branches without a retention period of their own can be read and
    /// restored.
    History(cli::history::History),
    /// Set and list Postgres's settings, for a project or for one branch.
    #[command(subcommand)]
    Config(cli::config::Config),
    /// Check an object store, or move the cluster's data to another one.
    #[command(subcommand)]
    Store(cli::store::Store),
    /// Make a cluster for several hosts in an object store, and print its password.
    Init(cli::init::Init),
    /// Run one host's node of such a cluster; add, drain and remove nodes.
    Node(cli::node::Node),
    /// Print a token for the management API, or for a stock standby.
    Token(cli::key::Token),
    /// Make, list and revoke keys for the management API on other machines.
    #[command(subcommand)]
    ApiKey(cli::api_key::ApiKey),
    /// Show who has changed what through the management API.
    Audit(cli::audit::Audit),
    /// Print the certificate by which clients can verify the proxy and the management API.
    Ca(cli::service::Ca),
    /// Show or set the domain below which each endpoint has a host name.
    Domain(cli::service::Domain),
    /// Exchange the keys that sign tokens, or replace a lost key of generated passwords.
    #[command(subcommand)]
    Key(cli::key::Key),
    /// List and change the members of the WAL quorum, or recover after most of them were lost.
    #[command(subcommand, after_long_help = SAFEKEEPER_ROLE_HELP)]
    Safekeeper(cli::safekeeper::Safekeeper),
    /// Check and read the WAL archive in the object store, and list its replication slots.
    #[command(subcommand)]
    Archive(cli::archive::Archive),
    /// Print a script that completes commands and options in a shell, for example: source <(varve
    /// completion bash)
    Completion {
        /// The shell.
        shell: clap_complete::Shell,
    },
    /// Print the description of a role's API.
    #[command(hide = true)]
    Openapi {
        /// The role.
        role: roles::Role,
    },
    /// Write a manual page for each command into a directory.
    #[command(hide = true)]
    Man {
        /// The directory.
        directory: std::path::PathBuf,
    },
    /// Print a generated page of the manual.
    #[command(hide = true)]
    Reference {
        /// The page.
        page: cli::reference::Page,
    },
}

/// The word means both Postgres's roles and the kinds of Varve's processes.
#[derive(Subcommand)]
enum RoleCommand {
    #[command(flatten)]
    OfPostgres(cli::database_role::DatabaseRole),
    #[command(flatten)]
    Run(cli::role::RunRole),
}

impl Command {
    /// Whether it works on a cluster's directory or its object store, and not through the API.
    fn needs_host(&self) -> bool {
        use Command::{Archive, Doctor, Down, Init, Key, Node, Store, Token, Up};
        matches!(
            self,
            Archive(_)
                | Doctor
                | Down(_)
                | Init(_)
                | Key(_)
                | Node(_)
                | Store(_)
                | Token(_)
                | Up(_)
        )
    }

    /// Whether it writes a file that the user names, or runs a program for the user.
    fn keeps_umask(&self) -> bool {
        use Command::{Console, Man, Mask, Page, Psql, Run};
        matches!(self, Console(_) | Man { .. } | Mask(_) | Page(_) | Psql(_) | Run(_))
    }
}

/// Earlier versions offered this with the commands about the quorum.
const SAFEKEEPER_ROLE_HELP: &str = "A safekeeper itself is run with 'varve role safekeeper \
                                    --config FILE [--cluster DIR --id ID]', or the same without \
                                    'role'.";

/// Pages are allocated on some threads and freed on others. With an arena for each thread, which is
/// glibc's default, a pageserver keeps hundreds of megabytes of unused memory.
fn share_arenas() {
    #[cfg(target_env = "gnu")]
    // SAFETY: no other thread runs yet.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, 2);
    }
}

/// Under root, Postgres runs as another user, who must pass through our folders and must not write
/// there (hazard H-N91). What is secret gets a mode of its own. The group's right to write stays as
/// it was given, since an object store's folder may be shared in that way.
fn own_umask(given: Mode, is_root: bool) -> Mode {
    Mode::WOTH | if is_root { given & Mode::WGRP } else { given }
}

/// A caller may pass on blocked signals, or an ignored `SIGCHLD`. We could then neither stop our
/// processes nor wait for them (hazard H-N91). Other signals stay ignored, as `nohup` wants.
fn reset_signals() {
    // SAFETY: no other thread runs yet, and the set is initialized before it is read.
    unsafe {
        let mut none = std::mem::zeroed();
        libc::sigemptyset(&raw mut none);
        libc::sigprocmask(libc::SIG_SETMASK, &raw const none, std::ptr::null_mut());
        libc::signal(libc::SIGCHLD, libc::SIG_DFL);
    }
}

/// Exits if they are wrong, or ask for help.
fn parse_arguments() -> Arguments {
    let definition = Arguments::command();
    let typed = cli::role::with_current_spelling(std::env::args_os());
    let arguments = cli::spelling::normalize(&definition, typed);
    let mut matches = definition.get_matches_from(arguments);
    let names_no_dir = matches.value_source("dir") == Some(ValueSource::DefaultValue);
    let mut parsed = Arguments::from_arg_matches_mut(&mut matches)
        .unwrap_or_else(|error| error.format(&mut Arguments::command()).exit());

    // In a subfolder, 'up' makes a cluster of its own, so 'down' must not stop another.
    if names_no_dir
        && !matches!(parsed.command, Command::Up(_) | Command::Down(_) | Command::Node(_))
        && let Some(dir) = parsed.options.dir_above()
    {
        parsed.options.dir = dir;
    }
    parsed
}

fn main() -> ExitCode {
    share_arenas();
    reset_signals();
    node::version::set(VERSION);
    let Arguments { options, command } = parse_arguments();
    if options.api().is_some() && command.needs_host() {
        let message = "this command needs one of the cluster's hosts: run it there, without --api \
                       and VARVE_API";
        return cli::exit_with(Err(anyhow::anyhow!(message)));
    }
    if !command.keeps_umask() {
        let given = umask(Mode::WOTH);
        umask(own_umask(given, geteuid().is_root()));
    }

    let outcome = match command {
        Command::Safekeeper(safekeeper) => safekeeper.run(&options),
        Command::Archive(archive) => return archive.run(&options),
        Command::Role(RoleCommand::Run(role)) => return role.run(&options),
        Command::Role(RoleCommand::OfPostgres(role)) => role.run(&options),
        Command::Database(database) => database.run(&options),
        Command::Console(console) => console.run(&options),
        Command::Openapi { role } => cli::role::openapi(role).and_then(cli::print),
        Command::Reference { page } => cli::print(page.render(&Arguments::command())),
        Command::Man { directory } => cli::man::write_pages(Arguments::command(), &directory),
        Command::Completion { shell } => completion(shell),
        Command::History(history) => history.run(&options),
        Command::Config(config) => config.run(&options),
        Command::Store(store) => return cli::exit_with(store.run(&options)),
        Command::Init(init) => init.run(&options),
        Command::Node(node) => return node.run(&options),
        Command::Token(token) => token.run(&options),
        Command::ApiKey(key) => key.run(&options),
        Command::Audit(audit) => audit.run(&options),
        Command::Ca(ca) => ca.run(&options),
        Command::Domain(domain) => domain.run(&options),
        Command::Key(key) => key.run(&options),
        Command::Up(up) => up.run(&options),
        Command::Down(down) => down.run(&options),
        Command::Status => cli::status::run(&options),
        Command::Doctor => return cli::exit_with(cli::doctor::run(&options)),
        Command::Scrub(scrub) => return cli::exit_with(scrub.run(&options)),
        Command::Backup(backup) => return cli::exit_with(backup.run(&options)),
        Command::Snapshot(snapshot) => snapshot.run(&options),
        Command::Commits(commits) => commits.run(&options),
        Command::Show(show) => show.run(&options),
        Command::Undo(undo) => undo.run(&options),
        Command::Bisect(bisect) => bisect.run(&options),
        Command::Project(project) => project.run(&options),
        Command::Import(import) => import.run(&options),
        Command::Refresh(refresh) => refresh.run(&options),
        Command::Promote(promote) => promote.run(&options),
        Command::Mask(mask) => mask.run(&options),
        Command::Export(export) => export.run(&options),
        Command::Upgrade(upgrade) => upgrade.run(&options),
        Command::Operation(operation) => operation.run(&options),
        Command::Branch(branch) => branch.run(&options),
        Command::Endpoint(endpoint) => endpoint.run(&options),
        Command::ConnectionString(connection_string) => connection_string.run(&options),
        Command::Psql(psql) => return cli::exit_with(psql.run(&options)),
        Command::Run(run) => return cli::exit_with(run.run(&options)),
        Command::Top(top) => top.run(&options),
        Command::Logs(logs) => logs.run(&options),
        Command::Lsn(lsn) => lsn.run(&options),
        Command::Page(page) => page.run(&options),
    };
    cli::exit_with(outcome.map(|()| ExitCode::SUCCESS))
}

fn completion(shell: clap_complete::Shell) -> anyhow::Result<()> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Arguments::command(), "varve", &mut script);
    cli::print(String::from_utf8(script)?.trim_end())
}

#[cfg(test)]
mod tests {
    use clap::ValueEnum as _;

    use super::*;

    #[test]
    fn only_root_gets_a_looser_umask() {
        let both = |given| [true, false].map(|root| own_umask(Mode::from(given), root).bits());
        assert_eq!(both(0o077), [0o022, 0o077]);
        assert_eq!(both(0o007), [0o002, 0o007]);
        assert_eq!(both(0o000), [0o002, 0o002]);
    }

    #[test]
    fn generated_pages_are_checked_in() {
        for page in cli::reference::Page::value_variants() {
            let name = page.to_possible_value().unwrap().get_name().to_owned();
            let file = format!("{}/../docs/{name}.md", env!("CARGO_MANIFEST_DIR"));
            let checked_in = std::fs::read_to_string(file).unwrap();

            assert!(
                checked_in.trim_end() == page.render(&Arguments::command()),
                "the page is outdated: varve reference {name} > docs/{name}.md"
            );
        }
    }

    #[test]
    fn other_spellings_of_a_command_mean_the_same() {
        for (typed, meant) in [
            ("endpoint start --branch dev --replica", "endpoint start dev --replica"),
            ("--dir psql lsn --branch=dev", "--dir psql lsn dev"),
            ("page 1663/5/1259 0 --branch dev", "page dev 1663/5/1259 0"),
            ("archive fetch --branch dev f p", "archive fetch dev f p"),
            ("branch delete -y --branch dev", "branch delete -y dev"),
            ("branch rename --branch old new", "branch rename old new"),
            ("token --for replica --branch dev", "token --for replica dev"),
            ("psql dev -c x", "psql dev -- -c x"),
            (
                "psql -Atc x -dshop dev --at now --file f --csv --dir d",
                "psql dev --at now --dir d -- -Atc x -dshop --file f --csv",
            ),
            ("psql -c --branch --branch dev -- --at", "psql dev -- -c --branch --at"),
            ("psql -- -c x shop", "psql -- -c x shop"),
        ] {
            let words =
                |line: &str| format!("varve {line}").split(' ').map(Into::into).collect::<Vec<_>>();
            assert_eq!(
                cli::spelling::normalize(&Arguments::command(), words(typed)),
                words(meant),
                "{typed}"
            );
            assert!(Arguments::try_parse_from(words(meant)).is_ok(), "{meant}");
        }
    }

    /// No command may fall back to `main`, or pick one of two branches.
    #[test]
    fn an_unclear_branch_is_wrong_usage() {
        for typed in [
            "endpoint stop --branch",
            "endpoint stop --branch --json",
            "endpoint stop a --branch b",
            "psql a -c x b",
            "psql --brnch a",
            "down --branch a",
        ] {
            let words = format!("varve {typed}").split(' ').map(Into::into).collect();
            assert!(
                Arguments::try_parse_from(cli::spelling::normalize(&Arguments::command(), words))
                    .is_err(),
                "{typed}"
            );
        }
    }

    /// `background` starts roles by these names.
    #[test]
    fn every_role_has_a_command() {
        Arguments::command().debug_assert();
        for role in roles::Role::value_variants() {
            let config: &[&str] = if *role == roles::Role::ControlPlane {
                &[]
            } else {
                &["--config", "x", "--cluster", "y", "--id", "z"]
            };
            let arguments =
                Arguments::try_parse_from([&["varve", "role", role.name()], config].concat());
            assert!(
                matches!(arguments, Ok(Arguments { command: Command::Role(_), .. })),
                "{}",
                role.name()
            );
        }
    }
}
