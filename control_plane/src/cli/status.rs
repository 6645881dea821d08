//! `varve status`

use types::Lsn;

use crate::cli::{Options, Session, print, print_json, print_table};
use crate::status::{BranchStatus, ClusterStatus};

/// Prints processes, timelines and problems.
pub fn run(options: &Options) -> anyhow::Result<()> {
    let session = Session::open(options)?;
    let status: ClusterStatus = session.wait(session.api.get("/v1/status", &[]))?;
    if options.json {
        return print_json(&status);
    }
    let processes = status.processes.iter().map(|process| {
        let record = &process.record;
        let state = if process.running { "running" } else { "stopped" };
        vec![record.id.clone(), state.into(), record.pid.to_string(), record.listen_pg.clone(), record.listen_http.clone()]
    });
    print_table(&["PROCESS", "STATE", "PID", "POSTGRES PROTOCOL", "HTTP"], &processes.collect::<Vec<_>>())?;
    print("")?;
    print_table(
        &["BRANCH", "COMMIT", "FLUSH (EACH SAFEKEEPER)", "INGEST", "IN LOCAL LAYERS", "IN OBJECT STORE"],
        &status.timelines.iter().map(timeline_row).collect::<Vec<_>>(),
    )?;
    status.problems.iter().try_for_each(|problem| print(format_args!("\n! {problem}")))
}

fn timeline_row(timeline: &BranchStatus) -> Vec<String> {
    let text = |lsn: Option<Lsn>| lsn.map_or_else(|| "?".into(), |lsn| lsn.to_string());
    let flushed: Vec<String> = timeline.safekeepers.iter().map(|member| member.flush_lsn.to_string()).collect();
    let pages = timeline.positions();
    let of_pages = |lsn| if timeline.asleep { "asleep".into() } else { text(lsn) };
    vec![
        timeline.branch.clone(),
        text(timeline.commit_lsn()),
        flushed.join(" "),
        of_pages(pages.map(|positions| positions.ingest_lsn)),
        of_pages(pages.map(|positions| positions.disk_consistent_lsn)),
        of_pages(pages.map(|positions| positions.remote_consistent_lsn)),
    ]
}
