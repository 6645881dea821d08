use types::{Generation, Incarnation};

use super::*;
use crate::{Standing, TermStart};

const GENERATION: Generation = Generation(1);

fn member(node: u32) -> Member {
    Member { node_id: NodeId(node), incarnation: Incarnation([node as u8; 16]) }
}

fn state(term: u64, term_starts: &[(u64, u64)], flush: u64, commit: u64) -> State {
    let term_starts = term_starts
        .iter()
        .map(|(term, start)| TermStart { term: Term(*term), start_lsn: Lsn(*start) })
        .collect();
    State {
        term: Term(term),
        history: History::from_term_starts(term_starts).unwrap(),
        flush_lsn: Lsn(flush),
        commit_lsn: Lsn(commit),
        standing: Standing::InStep,
    }
}

fn greet(proposer: &mut Proposer, node: u32, state: State) -> Vec<Effect> {
    let configuration = Configuration::new(GENERATION, (1..=3).map(member).collect()).unwrap();
    proposer.step(Event::Received {
        from: member(node),
        reply: Reply::Greeting { configuration, state },
    })
}

fn vote(proposer: &mut Proposer, node: u32, state: State) -> Vec<Effect> {
    let term = proposer.term();
    proposer.step(Event::Received {
        from: member(node),
        reply: Reply::Vote { generation: GENERATION, term, state },
    })
}

fn flushed(proposer: &mut Proposer, node: u32, lsn: u64) -> Vec<Effect> {
    let term = proposer.term();
    proposer.step(Event::Received {
        from: member(node),
        reply: Reply::Flushed { generation: GENERATION, term, flush_lsn: Lsn(lsn) },
    })
}

fn sent_to(effects: &[Effect]) -> Vec<u32> {
    effects
        .iter()
        .filter_map(|effect| if let Effect::Send { to, .. } = effect { Some(to.0) } else { None })
        .collect()
}

/// Wins term 5 with member 1 (log up to 60) and member 2 (log of a newer term, up to 50).
fn winner() -> (Proposer, Vec<Effect>) {
    let mut proposer = Proposer::new(Generation(0));
    let long = state(4, &[(0, 8), (2, 8)], 60, 8);
    let new = state(4, &[(0, 8), (2, 8), (3, 30)], 50, 8);

    greet(&mut proposer, 1, long.clone());
    assert_eq!(proposer.step(Event::Campaign), vec![], "one of three is no majority");
    greet(&mut proposer, 2, new.clone());
    assert_eq!(sent_to(&proposer.step(Event::Campaign)), vec![1, 2]);
    assert_eq!(proposer.term(), Term(5));

    vote(&mut proposer, 1, long);
    let effects = vote(&mut proposer, 2, new);
    (proposer, effects)
}

#[test]
fn the_newest_log_wins_not_the_longest() {
    let (proposer, effects) = winner();
    assert_eq!(effects[0], Effect::Won { end_lsn: Lsn(50) });
    assert_eq!(
        proposer.history().unwrap(),
        &state(5, &[(0, 8), (2, 8), (3, 30), (5, 50)], 50, 0).history
    );
    assert_eq!(proposer.donors(Lsn(30), NodeId(1)), vec![(NodeId(2), Lsn(50))]);
}

#[test]
fn the_old_tail_is_committed_before_anything_new() {
    let (mut proposer, _) = winner();
    assert_eq!(flushed(&mut proposer, 2, 50), vec![]);
    assert_eq!(
        flushed(&mut proposer, 1, 30),
        vec![Effect::Fetch { node_id: NodeId(1), from: Lsn(30) }]
    );
    assert_eq!(proposer.commit_lsn(), Lsn::INVALID);

    assert_eq!(
        sent_to(&proposer.step(Event::Fetched { node_id: NodeId(1), from: Lsn(30), to: Lsn(50) })),
        vec![1]
    );

    let effects = flushed(&mut proposer, 1, 50);
    assert_eq!(effects[0], Effect::Committed(Lsn(50)));
    assert_eq!(sent_to(&effects), vec![1, 2], "an empty append announces it at once");
}

#[test]
fn a_silent_member_delays_nobody() {
    let (mut proposer, _) = winner();
    greet(&mut proposer, 3, state(0, &[(0, 8)], 8, 8));
    flushed(&mut proposer, 1, 50);
    flushed(&mut proposer, 2, 50);

    assert_eq!(sent_to(&proposer.step(Event::Extended(Lsn(70)))), vec![1, 2]);
    flushed(&mut proposer, 1, 70);
    assert_eq!(flushed(&mut proposer, 2, 70), vec![Effect::Committed(Lsn(70))]);

    assert_eq!(
        flushed(&mut proposer, 3, 8),
        vec![Effect::Fetch { node_id: NodeId(3), from: Lsn(8) }]
    );
}

#[test]
fn acknowledgements_of_other_terms_count_for_nothing() {
    let (mut proposer, _) = winner();
    let before = proposer.clone();

    for (generation, term) in [(GENERATION, Term(4)), (Generation(2), Term(5))] {
        let reply = Reply::Flushed { generation, term, flush_lsn: Lsn(50) };
        assert_eq!(proposer.step(Event::Received { from: member(1), reply }), vec![]);
    }

    let reply = Reply::Flushed { generation: GENERATION, term: Term(5), flush_lsn: Lsn(50) };
    let other_disk = Member { node_id: NodeId(1), incarnation: Incarnation([9; 16]) };
    assert_eq!(proposer.step(Event::Received { from: other_disk, reply }), vec![]);
    assert_eq!(proposer, before);
}

#[test]
fn a_log_that_lost_committed_wal_is_not_built_upon() {
    let mut proposer = Proposer::new(Generation(0));
    greet(&mut proposer, 3, state(1, &[(0, 8), (1, 8)], 90, 90));
    proposer.step(Event::Disconnected(NodeId(3)));

    let short = state(1, &[(0, 8), (1, 8)], 60, 8);
    greet(&mut proposer, 1, short.clone());
    greet(&mut proposer, 2, short.clone());

    proposer.step(Event::Campaign);
    vote(&mut proposer, 1, short.clone());
    assert_eq!(
        vote(&mut proposer, 2, short),
        vec![Effect::LostData { end_lsn: Lsn(60), commit_lsn: Lsn(90) }]
    );
    assert_eq!(proposer.phase(), Phase::Deposed);
}

#[test]
fn a_higher_term_deposes_a_leader_for_good() {
    let (mut proposer, _) = winner();
    let refuse = |term| Event::Received {
        from: member(1),
        reply: Reply::Refused(Refusal::StaleTerm { term: Term(term) }),
    };

    assert_eq!(proposer.step(refuse(5)), vec![], "a late refusal of the vote");
    assert_eq!(proposer.step(refuse(6)), vec![Effect::Superseded(Term(6))]);
    assert_eq!(proposer.step(Event::Campaign), vec![]);
}

#[test]
fn a_candidate_that_lost_a_term_tries_a_higher_one() {
    let mut proposer = Proposer::new(Generation(0));
    let log = state(1, &[(0, 8)], 8, 8);
    greet(&mut proposer, 1, log.clone());
    greet(&mut proposer, 2, log.clone());
    proposer.step(Event::Campaign);
    vote(&mut proposer, 1, log.clone());

    let refused = Event::Received {
        from: member(2),
        reply: Reply::Refused(Refusal::StaleTerm { term: Term(7) }),
    };
    assert_eq!(proposer.step(refused), vec![Effect::Superseded(Term(7))]);
    assert_eq!(sent_to(&proposer.step(Event::Campaign)), vec![1, 2]);
    assert_eq!(proposer.term(), Term(8));

    vote(&mut proposer, 1, log.clone());
    assert_eq!(vote(&mut proposer, 2, log)[0], Effect::Won { end_lsn: Lsn(8) });
}

/// Tells the leader that a member has taken the next configuration, in which member 4 replaces
/// member 3.
fn regreet(proposer: &mut Proposer, node: u32, state: State) -> Vec<Effect> {
    let configuration = Configuration::new(GENERATION, (1..=3).map(member).collect()).unwrap();
    let configuration = configuration.joint(vec![member(1), member(2), member(4)]).unwrap();
    proposer.step(Event::Received {
        from: member(node),
        reply: Reply::Greeting { configuration, state },
    })
}

fn vote_again(proposer: &mut Proposer, node: u32, state: State) -> Vec<Effect> {
    let term = proposer.term();
    proposer.step(Event::Received {
        from: member(node),
        reply: Reply::Vote { generation: Generation(2), term, state },
    })
}

#[test]
fn a_leader_goes_on_among_new_members() {
    let (mut proposer, _) = winner();
    flushed(&mut proposer, 1, 50);
    flushed(&mut proposer, 2, 50);
    let ours = state(5, &[(0, 8), (2, 8), (3, 30), (5, 50)], 50, 50);

    assert_eq!(
        regreet(&mut proposer, 1, ours.clone()),
        vec![],
        "one member of the new generation changes nothing"
    );
    assert_eq!(sent_to(&regreet(&mut proposer, 2, ours.clone())), vec![1, 2]);
    assert_eq!((proposer.phase(), proposer.term()), (Phase::Candidate, Term(6)));

    assert_eq!(proposer.step(Event::Extended(Lsn(80))), vec![], "Postgres goes on meanwhile");
    vote_again(&mut proposer, 1, ours.clone());
    assert_eq!(sent_to(&vote_again(&mut proposer, 2, ours)), vec![1, 2]);
    assert_eq!((proposer.phase(), proposer.end_lsn()), (Phase::Leader, Lsn(80)));
    assert_eq!(
        proposer.history().unwrap().newest(),
        TermStart { term: Term(6), start_lsn: Lsn(50) }
    );

    let late = Reply::Flushed { generation: GENERATION, term: Term(5), flush_lsn: Lsn(50) };
    assert_eq!(
        proposer.step(Event::Received { from: member(1), reply: late }),
        vec![],
        "acknowledged among the old members"
    );
}

#[test]
fn a_leader_that_finds_a_successor_among_new_members_is_deposed() {
    let (mut proposer, _) = winner();
    let theirs = state(5, &[(0, 8), (2, 8), (3, 30)], 50, 8);
    regreet(&mut proposer, 1, theirs.clone());
    regreet(&mut proposer, 2, theirs.clone());
    vote_again(&mut proposer, 1, theirs);

    let successor = state(6, &[(0, 8), (2, 8), (3, 30), (6, 50)], 70, 8);
    assert_eq!(vote_again(&mut proposer, 2, successor), vec![Effect::Superseded(Term(6))]);
    assert_eq!(proposer.phase(), Phase::Deposed);
}

#[test]
fn a_term_is_asked_for_in_one_generation_only() {
    let mut proposer = Proposer::new(Generation(0));
    greet(&mut proposer, 1, state(0, &[(0, 8)], 8, 8));
    greet(&mut proposer, 2, state(0, &[(0, 8)], 8, 8));
    proposer.step(Event::Campaign);
    vote(&mut proposer, 1, state(1, &[(0, 8)], 8, 8));
    proposer.step(Event::Disconnected(NodeId(2)));

    let mut greet_next = |node| {
        let configuration =
            Configuration::new(Generation(2), [1, 3, 4].map(member).into()).unwrap();
        let greeting = Reply::Greeting { configuration, state: state(0, &[(0, 8)], 8, 8) };
        let asked =
            sent_to(&proposer.step(Event::Received { from: member(node), reply: greeting }));
        assert_eq!(asked, vec![], "term 1 was another generation's");
        (sent_to(&proposer.step(Event::Campaign)), proposer.term())
    };

    assert_eq!(greet_next(3), (vec![], Term(1)), "one of three is no majority");
    assert_eq!(greet_next(4), (vec![3, 4], Term(2)));
}

/// A leader that kept to the old acknowledgement would offer the member the WAL after it forever.
#[test]
fn a_member_that_has_less_than_it_acknowledged_gets_it_again() {
    let (mut proposer, _) = winner();
    flushed(&mut proposer, 1, 50);
    flushed(&mut proposer, 2, 50);
    proposer.step(Event::Extended(Lsn(70)));
    flushed(&mut proposer, 1, 70);

    let effects = proposer
        .step(Event::Received { from: member(1), reply: Reply::Refused(Refusal::NotJoined) });
    assert_eq!(sent_to(&effects), vec![1]);
    assert_eq!(
        flushed(&mut proposer, 1, 50),
        vec![Effect::Fetch { node_id: NodeId(1), from: Lsn(50) }]
    );
}

/// Hazard H-N10: the old host returns, and a member that missed the election would follow it.
#[test]
fn an_older_start_of_the_endpoint_deposes_nobody() {
    let old = Term::before(Generation(7)).0;
    let new = Term::before(Generation(8)).0;
    let mut proposer = Proposer::new(Generation(7));
    greet(&mut proposer, 3, state(old + 1, &[(0, 8)], 8, 8));
    greet(&mut proposer, 2, state(new + 1, &[(0, 8)], 8, 8));
    assert_eq!(proposer.step(Event::Campaign), vec![Effect::Superseded(Term(new + 1))]);
    assert_eq!(proposer.phase(), Phase::Deposed);

    let mut successor = Proposer::new(Generation(8));
    greet(&mut successor, 1, state(old + 90, &[(0, 8)], 8, 8));
    greet(&mut successor, 3, state(old + 1, &[(0, 8)], 8, 8));
    assert_eq!(sent_to(&successor.step(Event::Campaign)), vec![1, 3]);
    assert_eq!(successor.term(), Term(new + 1), "higher than any that an older start can ask for");
}

fn standing(standing: Standing, state: State) -> State {
    State { standing, ..state }
}

/// A candidate with the votes of members 1 and 2, whose logs end at 400.
fn candidate(one: Standing, two: Standing) -> (Proposer, Vec<Effect>) {
    let mut proposer = Proposer::new(Generation(0));
    let log = state(2, &[(0, 8), (2, 100)], 400, 100);
    greet(&mut proposer, 1, standing(one, log.clone()));
    greet(&mut proposer, 2, standing(two, log.clone()));
    let asked = proposer.step(Event::Campaign);
    vote(&mut proposer, 1, standing(one, log.clone()));
    vote(&mut proposer, 2, standing(two, log));
    (proposer, asked)
}

#[test]
fn members_that_may_have_forgotten_commits_elect_nobody_alone() {
    let (proposer, asked) = candidate(Standing::InStep, Standing::InStep);
    assert_eq!((proposer.phase(), asked.contains(&Effect::FindCommitted)), (Phase::Leader, false));

    let (mut proposer, asked) = candidate(Standing::Listed, Standing::InStep);
    assert_eq!(
        (proposer.phase(), asked.contains(&Effect::FindCommitted)),
        (Phase::Candidate, true)
    );
    let applied = Committed { lsn: Lsn(390), term: Term(2) };
    assert_eq!(
        proposer.step(Event::FoundCommitted(Some(vec![applied])))[0],
        Effect::Won { end_lsn: Lsn(400) }
    );

    for answer in [None, Some(vec![applied])] {
        let (mut proposer, _) = candidate(Standing::Unknown, Standing::InStep);
        assert_eq!(proposer.step(Event::FoundCommitted(answer)), vec![], "the third may know more");
        let third = standing(Standing::Unknown, state(2, &[(0, 8), (2, 100)], 410, 100));
        assert_eq!(sent_to(&greet(&mut proposer, 3, third.clone())), vec![3]);
        assert_eq!(vote(&mut proposer, 3, third)[0], Effect::Won { end_lsn: Lsn(410) });
    }
}

/// Hazard H-N3: term 3 committed up to 250 on two members. One of them returned to an earlier
/// state, and the other is unreachable.
#[test]
fn a_longer_log_without_the_committed_term_is_not_built_upon() {
    let (mut proposer, _) = candidate(Standing::Listed, Standing::InStep);
    let archived =
        [Committed { lsn: Lsn(110), term: Term(2) }, Committed { lsn: Lsn(250), term: Term(3) }];
    let effects = proposer.step(Event::FoundCommitted(Some(archived.into())));
    assert_eq!(effects, vec![Effect::LostData { end_lsn: Lsn(100), commit_lsn: Lsn(250) }]);
}

/// Every safekeeper was restarted under a running compute while the object store was unreachable.
#[test]
fn a_leader_is_elected_anew_by_members_that_forgot_whom_they_follow() {
    let (mut proposer, _) = winner();
    for node in [1, 2] {
        flushed(&mut proposer, node, 50);
    }

    let log = standing(Standing::Unknown, state(5, &[(0, 8), (2, 8), (3, 30), (5, 50)], 50, 50));
    for node in [1, 2] {
        proposer.step(Event::Disconnected(NodeId(node)));
        greet(&mut proposer, node, log.clone());
    }

    assert_eq!(sent_to(&greet(&mut proposer, 3, log.clone())), vec![3]);
    proposer.step(Event::FoundCommitted(None));
    for node in [1, 2, 3] {
        assert_eq!(proposer.phase(), Phase::Candidate);
        vote(&mut proposer, node, log.clone());
    }
    assert_eq!(proposer.phase(), Phase::Leader);

    proposer.step(Event::Extended(Lsn(60)));
    flushed(&mut proposer, 1, 60);
    assert_eq!(flushed(&mut proposer, 2, 60)[0], Effect::Committed(Lsn(60)));
}
