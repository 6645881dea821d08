//! What a branch inherits may act on its parent (hazard H-P48). Before Postgres starts, jobs of
//! `pg_cron` are pointed at this Postgres, and foreign servers on this machine are reported.
//! The parent's passwords and rows are removed, if the configuration asks for that.

use std::sync::Arc;

use anyhow::Context as _;
use types::{Lsn, Oid};
use wire::pages::Snapshot;
use wire::problems::ProblemCode;

use crate::Config;
use crate::endpoint::status::Board;
use crate::launch::{Launch, cron, repair};
use crate::page_client::PageSource;
use crate::postgres::single_user::{NoDatabase, select, texts};

/// Oid of `pg_foreign_server` (catalog/pg_foreign_server.h).
const PG_FOREIGN_SERVER: Oid = 1417;

/// Does the steps of a branch's preparation that the configuration asks for, and returns where
/// their WAL ends. After a failure the branch must not start: its parent's passwords would open it,
/// or its clients would see its parent's rows.
pub async fn prepare(
    config: &Config,
    board: &Board,
    launch: &mut Launch<'_>,
) -> anyhow::Result<Option<Lsn>> {
    let mut has_worked = false;
    let mut note = |name, failure: &str, outcome: anyhow::Result<()>| {
        has_worked = true;
        board.step(name);
        outcome.with_context(|| format!("the branch does not start, because {failure}"))
    };
    if let Some(owner) = &config.new_owner {
        note("owner", "its owner's role cannot be made", launch.make_owner(owner).await)?;
    }
    if let Some(new) = &config.new_password {
        note(
            "passwords",
            "it cannot get a password of its own",
            launch.replace_passwords(new).await,
        )?;
    }
    for step in &config.preparation {
        note("tables", &step.failure, launch.run_step(step).await)?;
    }
    if has_worked { launch.last_checkpoint_lsn().await.map(Some) } else { Ok(None) }
}

/// Keeps the jobs of `pg_cron` on this branch. If that fails, none of them runs.
pub async fn secure_jobs(config: &Config, board: &Board, launch: &mut Launch<'_>) {
    let Some(database) = launch.jobs_database() else { return };
    // Neither a view of the past nor a copy of production may run jobs.
    launch.hold_jobs = config.ephemeral || config.is_cut_off || config.is_on_hold;
    if config.is_cut_off {
        tracing::info!("pg_cron runs no jobs until 'varve branch set --connect-out' allows that");
    }

    match point_jobs_here(config, launch, &database).await {
        Ok(switched_off) => {
            for job in switched_off {
                let message = format!(
                    "job {job} of pg_cron came with the branch and would act on another server, \
                     so it was switched off: check its nodename and nodeport in cron.job, then \
                     set it active or unschedule it"
                );
                tracing::warn!("{message}");
                board.problems.set(ProblemCode::CronJobOff, job.to_string(), message);
            }
        }
        // Without their database there are no jobs.
        Err(error) if error.is::<NoDatabase>() => {}
        Err(error) => {
            launch.hold_jobs = true;
            let message = format!(
                "no job of pg_cron runs, since they might act on another branch: {error:#}. \
                 Remove the cause, and restart the endpoint"
            );
            tracing::error!("{message}");
            board.problems.set(ProblemCode::CronJobsHeld, "", message);
        }
    }

    board.step("jobs");
}

/// Returns the jobs that are off because they would act on another server.
async fn point_jobs_here(
    config: &Config,
    launch: &mut Launch<'_>,
    database: &str,
) -> anyhow::Result<Vec<i64>> {
    let names = [database.to_owned()];
    let start = cron::Start {
        timeline: config.timeline_id,
        port: launch.port(),
        has_ancestors: !config.ancestors.is_empty(),
    };

    let plan = cron::Plan::new(&launch.single_user(&names, &cron::read()).await?, start)?;
    if let Some(sql) = plan.sql(database) {
        launch.single_user(&names, &sql).await?;
    }
    Ok(plan.switched_off().iter().copied().collect())
}

/// For the first start of a timeline: reports foreign servers that are on this machine and are not
/// this Postgres.
pub async fn report_foreign_servers(
    board: &Board,
    launch: &mut Launch<'_>,
    snapshot: &Snapshot,
    pages: &Arc<dyn PageSource>,
) {
    let databases = repair::databases_that_use(PG_FOREIGN_SERVER, snapshot, pages)
        .await
        .unwrap_or_else(|error| {
            tracing::warn!("cannot look for foreign servers: {error:#}");
            Vec::new()
        });

    // Only a server with a user mapping can be used. Without a host, libpq takes this machine.
    let sql = select(&format!(
        "SELECT string_agg(srvname, ', ' ORDER BY srvname) FROM \
         pg_foreign_server WHERE oid IN (SELECT umserver FROM pg_user_mapping) AND NOT 'port={}' \
         = ANY (coalesce(srvoptions, '{{}}')) AND NOT EXISTS (SELECT FROM unnest(srvoptions) AS o \
         WHERE o ~ '^host(addr)?=' AND o !~* '=(localhost|127[.][0-9.]*|::1|/.*)$') AND EXISTS \
         (SELECT FROM unnest(srvoptions) AS o WHERE o ~ '^(host|hostaddr|port|dbname)=')",
        launch.port()
    ));
    for names in databases {
        let database = &names[0];
        let output = launch.single_user(&names, &sql).await.unwrap_or_else(|error| {
            tracing::warn!("cannot look for foreign servers in database '{database}': {error:#}");
            Vec::new()
        });
        let Some(servers) = texts(&output).pop() else { continue };

        let message = format!(
            "in database '{database}', foreign servers that came with the branch lead to another \
             Postgres on this machine, perhaps to its parent: {servers}. Writes through them \
             change that one: use ALTER SERVER, or drop their user mappings"
        );
        tracing::warn!("{message}");
        board.problems.set(ProblemCode::ForeignServerInherited, database, message);
    }
}
