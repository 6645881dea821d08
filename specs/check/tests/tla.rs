//! The specification for readers, `specs/tla`, under TLC. `./test` names its archive in
//! `VARVE_TEST_TLA`.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use check::{Bounds, Campaign, Log, Mutation, Recording, simulate};

static RUNS: AtomicU32 = AtomicU32::new(0);

/// Runs TLC and returns what it prints. Other invariants than those of the configuration can be
/// named. `recorded` is the module that `Trace.tla` reads.
fn check(configuration: &str, invariants: Option<&str>, recorded: Option<&str>) -> String {
    let archive = std::env::var("VARVE_TEST_TLA")
        .expect("set VARVE_TEST_TLA to what `vendor/tla2tools/install` prints");
    let specs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tla");

    let run = RUNS.fetch_add(1, Ordering::Relaxed);
    let scratch: PathBuf =
        std::env::temp_dir().join(format!("varve-tlc-{}-{run}", std::process::id()));
    std::fs::create_dir_all(&scratch).expect("a directory");

    let text = std::fs::read_to_string(specs.join(format!("{configuration}.cfg")))
        .expect("a configuration");
    let line = |line: &str| match invariants {
        Some(names) if line.starts_with("INVARIANTS") => format!("INVARIANTS {names}\n"),
        _ => format!("{line}\n"),
    };
    let file = scratch.join("run.cfg");
    std::fs::write(&file, text.lines().map(line).collect::<String>()).expect("a configuration");
    let module = if recorded.is_some() { "Trace.tla" } else { "Quorum.tla" };
    std::fs::write(scratch.join("Recorded.tla"), recorded.unwrap_or_default()).expect("a module");

    let mut command = Command::new("java");
    // A recorded run is short, so most of the time goes into starting the JVM.
    command.args(if recorded.is_some() {
        &["-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"][..]
    } else {
        &["-XX:+UseParallelGC"]
    });
    command.arg(format!("-DTLA-Library={}", scratch.display()));
    // TLC unpacks its standard modules there, and deletes them at its end.
    command.arg(format!("-Djava.io.tmpdir={}", scratch.display()));
    command
        .args(["-cp", &archive, "tlc2.TLC", "-deadlock", "-workers", "2", "-metadir"])
        .arg(scratch.join("states"));

    let output = command
        .arg("-config")
        .arg(file)
        .arg(module)
        .current_dir(specs)
        .output()
        .expect("java runs");

    let _ = std::fs::remove_dir_all(scratch);
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
fn the_specification_holds() {
    for configuration in ["Static", "Change"] {
        let text = check(configuration, None, None);
        assert!(
            text.contains("Model checking completed. No error has been found."),
            "{configuration}:\n{text}"
        );
        println!(
            "{configuration}: {}",
            text.lines().find(|line| line.contains("0 states left")).unwrap_or_default()
        );
    }
}

/// Otherwise a specification in which nothing happens would pass.
#[test]
fn the_specification_gets_somewhere() {
    for never in ["NothingCommitted", "NobodyReplaced"] {
        let text = check("Change", Some(never), None);
        assert!(text.contains(&format!("Invariant {never} is violated")), "{text}");
    }
}

const RECORDED: Bounds = Bounds::SIMULATED;

const CHANGING: Bounds = Bounds { spares: 1, member_changes: 1, ..RECORDED };

/// Whether the specification allows all of a run. If not, says after how many states it ends.
fn follow(recording: &Recording) -> Result<(), usize> {
    let text = check("Trace", None, Some(&recording.module()));
    if text.contains("Invariant Unfinished is violated") {
        return Ok(());
    }

    assert!(text.contains("Model checking completed. No error has been found."), "{text}");
    Err(text.lines().filter_map(|line| line.parse().ok()).max().unwrap_or_default())
}

/// Whether two computes lead and both commit, and a node loses records that the later leader does
/// not have. If the members change, one of those leaders must be elected by the new members.
fn is_eventful(recording: &Recording) -> bool {
    let last = recording.states.last().expect("a state");
    let has_committed =
        |term: u64| last.committed.iter().filter(|writer| **writer == term).count() > 1;
    let committing: Vec<&Campaign> = last
        .campaigns
        .iter()
        .filter(|campaign| campaign.wal.is_some() && has_committed(campaign.term))
        .collect();

    let is_cut = |(before, after): (&Log, &Log)| {
        !after.starts_with(before) && before.windows(2).last().is_some_and(|end| end[0] == end[1])
    };
    let cuts = recording.states.windows(2).any(|pair| {
        let logs = |index: usize| pair[index].nodes.iter().map(|node| &node.log);
        logs(0).zip(logs(1)).any(is_cut)
    });

    let newest = if recording.members[0] == recording.members[1] { 1 } else { 3 };
    cuts && committing.iter().any(|campaign| campaign.compute != committing[0].compute)
        && committing.iter().any(|campaign| campaign.generation == newest)
}

/// Whether the specification covers this run. It leaves out runs in which members are asked one
/// after the other before the new ones take over, so that some have promised more by then.
fn is_covered(recording: &Recording) -> bool {
    recording.states.windows(2).all(|pair| {
        let (generation, floor) = pair[1].decided;
        let promises: Vec<u64> = recording.members[0]
            .iter()
            .map(|node| &pair[0].nodes[*node])
            .filter(|node| node.generation == 2)
            .map(|node| node.promised)
            .collect();

        let is_fresh = promises.contains(&floor)
            && promises.iter().filter(|promised| **promised <= floor).count()
                > recording.members[0].len() / 2;
        generation < 3 || pair[0].decided.0 == 3 || is_fresh
    })
}

fn eventful_runs(bounds: Bounds) -> impl Iterator<Item = (u64, Recording)> {
    let record = move |seed| (seed, Recording::new(&simulate(seed, 400, &bounds).actions, &bounds));
    (0..).map(record).filter(|(_, recording)| is_eventful(recording) && is_covered(recording))
}

/// The production state machines do nothing that the specification does not know.
#[test]
fn recorded_runs_follow_the_specification() {
    let count =
        std::env::var("VARVE_TRACES").ok().and_then(|count| count.parse().ok()).unwrap_or(5);

    for (seed, recording) in
        eventful_runs(RECORDED).take(count).chain(eventful_runs(CHANGING).take(count))
    {
        println!("seed {seed}: {} states, {:?}", recording.states.len(), recording.members);
        if let Err(end) = follow(&recording) {
            panic!(
                "seed {seed}: the specification has no step from\n{:?}\nto\n{:?}",
                recording.states[end - 1],
                recording.states[end]
            );
        }
    }
}

/// Without a rule the state machines leave the specification before something is lost, and a false
/// record is noticed where it is.
#[test]
fn other_runs_do_not_follow_the_specification() {
    for (mutation, bounds) in [
        (Mutation::VoteBeforeDurable, RECORDED),
        (Mutation::VoteForgetsWritesUnderWay, RECORDED),
        (Mutation::StaleTailStays, RECORDED),
        (Mutation::JoinersStayBehind, CHANGING),
    ] {
        let bounds = Bounds { mutation: Some(mutation), ..bounds };
        let lost = |seed| {
            let outcome = simulate(seed, 400, &bounds);
            let failure = outcome.failure.filter(|failure| !failure.starts_with("no progress"))?;
            Some((failure, Recording::new(&outcome.actions, &bounds)))
                .filter(|(_, recording)| is_covered(recording))
        };

        let (failure, recording) = (0..).find_map(lost).expect("a seed");
        let end = follow(&recording).expect_err("the specification allows a loss");
        println!(
            "{mutation:?}: {failure} after {} states, the specification ends after {end}",
            recording.states.len()
        );
    }

    let (_, mut recording) = eventful_runs(RECORDED).next().expect("a seed");
    let middle = recording.states.len() / 2;
    recording.states[middle].nodes[0].promised += 1;
    assert_eq!(follow(&recording), Err(middle));
}
