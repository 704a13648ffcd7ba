//! Tests of the verdicts, and of what the board derives from them.

use proptest::prelude::*;
use sustain_failover::Obstacle;
use sustain_failover::pacing::{PaceCause, Stretch};
use sustain_proto::wire::PowerState;
use sustain_proto::{NodeId, Term};

use super::alarm::Alarm;
use super::*;
use crate::service::application::Docker;
use crate::service::application::absent_shares;
use crate::service::service_health::{
    Latencies, Primary, Replication, ServiceHealth, StandbyHealth, Takeover,
};
use crate::service::{ConditionBits, Conflict, ConflictKind, Flag, Life, ProblemKind, SiteStatus};

const NOTHING: &[Flag] = &[];

fn id(node: u8) -> NodeId {
    NodeId::from_bytes([node; 32])
}

fn primary(node: u8, conditions: &[impl Into<ConditionBits> + Copy]) -> Option<Primary> {
    let term = Term { counter: node.into(), node: id(node), nonce: 0 };
    let conditions = conditions.iter().copied().collect();
    Some(Primary {
        term,
        name: format!("n{node}"),
        is_established: true,
        power: PowerState::Running,
        conditions,
        is_committed: true,
        life: Life::Up,
        lacks_space: false,
    })
}

/// A healthy service on the first of `members` nodes, all of which have its durable snapshot.
fn healthy(members: u8, tolerance: u32) -> ServiceHealth {
    let durable = (members > 1).then(|| (7, u32::from(members) - 2));
    ServiceHealth {
        service: "mail".parse().unwrap(),
        tolerance,
        interval_ms: 1_000,
        is_created: true,
        is_nearly_full: false,
        is_unsynced: false,
        absent_shares: Vec::new(),
        losses_max: u32::MAX,
        stretch: None,
        needs_majority: false,
        minority_needs_operator: false,
        members: members.into(),
        reachable: members.into(),
        stores: usize::from(members) - 1,
        reachable_stores: usize::from(members) - 1,
        sick: 0,
        primary: primary(1, NOTHING),
        established: primary(1, NOTHING).map(|primary| primary.term),
        last_primary: Some("n1".to_owned()),
        unserved_ms: 0,
        obstacle: None,
        awaits_operator: false,
        local: Default::default(),
        unapplied: Vec::new(),
        docker: None,
        replication: Replication {
            running_seq: 7,
            durable,
            lag_ms: Some(300),
            peak_lag_ms: Some(1_200),
            waiting_ms: 0,
        },
        site: None,
        pause_us: Some(4_000),
        standbys: (2..=members).map(|node| (id(node), format!("n{node}"), StandbyHealth::Ready)).collect(),
        conflicts: Vec::new(),
        takeover: None,
        runs: Vec::new(),
        latencies: Latencies::default(),
    }
}

/// The last standby is lost, and the primary has not lowered the level yet.
fn lose_standby(mut service_health: ServiceHealth) -> ServiceHealth {
    service_health.reachable -= 1;
    service_health.reachable_stores -= 1;
    service_health.standbys[service_health.reachable - 1].2 = StandbyHealth::Unreachable;
    service_health
}

fn with(conditions: &[impl Into<ConditionBits> + Copy]) -> ServiceHealth {
    ServiceHealth { primary: primary(1, conditions), ..healthy(3, 1) }
}

#[track_caller]
fn expect(service_health: &ServiceHealth, safety: Safety, survives: u32, words: &str) -> Verdict {
    expect_of(&service_health.clone().into(), safety, survives, words)
}

#[track_caller]
fn expect_of(sample: &Sample, safety: Safety, survives: u32, words: &str) -> Verdict {
    let verdict = assess(&sample.service, Some(sample)).verdict;
    assert_eq!((verdict.safety, verdict.survives), (safety, survives), "{verdict:?}");
    assert!(format!("{verdict:?}").contains(words), "{verdict:?}");
    verdict
}

#[test]
fn only_a_standby_that_has_loaded_the_service_counts() {
    let mut service_health = healthy(3, 1);
    service_health.standbys[0].2 = StandbyHealth::Unproven;
    expect(&service_health, Safety::Safe, 1, "yet to be loaded on n2");
    service_health.standbys[1].2 = StandbyHealth::Unproven;
    expect(&service_health, Safety::AtRisk, 0, "No standby has shown yet");
}

#[test]
fn a_log_promises_nothing_before_its_first_commit() {
    let mut service_health = healthy(3, 1);
    service_health.primary.as_mut().unwrap().is_committed = false;
    expect(&service_health, Safety::Safe, 2, "would lose up to");
    let verdict = expect_of(
        &Sample::synchronous(service_health, false, None),
        Safety::AtRisk,
        0,
        "may lose acknowledged",
    );
    assert!(!verdict.summary.contains("no acknowledged write"), "{verdict:?}");
}

#[test]
fn a_guest_that_has_not_come_up_is_not_safe() {
    let with_life = |life| ServiceHealth {
        primary: primary(1, NOTHING).map(|it| Primary { life, ..it }),
        ..healthy(3, 1)
    };
    expect(&with_life(Life::Booting), Safety::Starting, 2, "is booting");
    expect(&with_life(Life::Silent), Safety::AtRisk, 2, "snapctl console mail");
}

#[test]
fn nobody_is_told_to_remove_a_drained_node_that_is_off() {
    let mut service_health = lose_standby(healthy(3, 0));
    service_health.standbys[1].2 = StandbyHealth::SwitchedOff;
    let verdict = expect(&service_health, Safety::Safe, 1, "snapctl undrain NODE");
    assert!(!format!("{verdict:?}").contains("remove"), "{verdict:?}");
}

#[test]
fn a_safe_service_states_its_losses_and_the_work_at_stake() {
    let summary =
        "It runs on n1 and survives the loss of any 2 nodes at once. A failover would lose up to 1.2 s of";
    assert_eq!(expect(&healthy(3, 1), Safety::Safe, 2, summary).findings, []);
    expect(&healthy(2, 0), Safety::Safe, 1, "any one node");
    expect(&lose_standby(healthy(3, 0)), Safety::Safe, 1, "n3 is unreachable.");
    expect(&ServiceHealth { interval_ms: 3_600_000, ..healthy(3, 1) }, Safety::Safe, 2, "up to 60 min");
    let manual = |members| ServiceHealth { minority_needs_operator: true, ..healthy(members, 0) };
    expect(
        &manual(3),
        Safety::Safe,
        2,
        "any 2 nodes at once, but if fewer than half of the nodes remain, they wait for",
    );
    expect(&manual(2), Safety::Safe, 1, "any one node. A failover");
    expect(&lose_standby(manual(4)), Safety::Safe, 2, "n4 is unreachable.");
    expect(
        &lose_standby(manual(3)),
        Safety::AtRisk,
        1,
        "After the loss of n1, the remaining nodes would wait",
    );
}

#[test]
fn a_loss_must_leave_a_replica_a_fit_standby_and_any_needed_majority() {
    let mut service_health = healthy(5, 1);
    service_health.replication.durable = Some((7, 1));
    expect(&service_health, Safety::Safe, 2, "");
    service_health.standbys[1..].iter_mut().for_each(|standby| standby.2 = StandbyHealth::Unfit);
    expect(&service_health, Safety::Safe, 1, "n3, n4 and n5 cannot take over.");
    service_health.standbys[0].2 = StandbyHealth::Unfit;
    expect(&service_health, Safety::AtRisk, 0, "No standby could take over.");
    let strict = ServiceHealth { needs_majority: true, ..healthy(3, 0) };
    expect(&strict, Safety::Safe, 1, "");
    expect(&lose_standby(strict), Safety::AtRisk, 0, "would leave no majority");
}

/// Regression: the hint named `service set`, which refuses a service from the configuration file.
#[test]
fn the_way_to_accept_one_site_depends_on_where_the_service_is_defined() {
    let site = Some(SiteStatus {
        domain: "home".to_owned(),
        is_only_site: false,
        is_required: true,
        is_cut_off: true,
        newest_survives: false,
        durable_survives: true,
        surviving_seq: None,
    });
    let created = ServiceHealth { site, ..healthy(3, 1) };
    expect(&created, Safety::AtRisk, 2, "snapctl service set mail --site-durability=false");
    let in_file = ServiceHealth { is_created: false, ..created };
    assert_eq!(expect(&in_file, Safety::AtRisk, 2, "`site-durability = false`").findings[0].command, None);
}

#[test]
fn a_durable_snapshot_is_not_enough_if_newer_work_does_not_follow() {
    expect(&healthy(1, 0), Safety::AtRisk, 0, "the cluster has only 1 node.");
    expect(&lose_standby(healthy(3, 1)), Safety::AtRisk, 1, "takes 2 other nodes, and only 1 is reachable");
    expect(&with(&[ProblemKind::Snapshot]), Safety::AtRisk, 2, "n1 is not taking snapshots");
    expect(&with(&[Flag::Loading]), Safety::AtRisk, 2, "still fetching");
    expect(&with(&[ProblemKind::Rival]), Safety::AtRisk, 2, "Two primaries");
    let mut service_health = healthy(3, 1);
    service_health.replication.waiting_ms = 11_000;
    expect(&service_health, Safety::AtRisk, 2, "has waited 11 s");
    (service_health.replication.waiting_ms, service_health.replication.durable) = (0, Some((7, 0)));
    expect(&service_health, Safety::AtRisk, 1, "no longer on 2 other nodes");
    service_health.replication.durable = None;
    expect(&service_health, Safety::AtRisk, 0, "not protected yet");
}

#[test]
fn a_stopped_service_is_not_down_but_its_data_can_be_at_risk() {
    let powered = |power, conditions: &[ProblemKind]| ServiceHealth {
        primary: primary(1, conditions).map(|primary| Primary { power, ..primary }),
        ..healthy(3, 1)
    };
    let stopped = powered(PowerState::Stopped, &[]);
    assert!(!expect(&stopped, Safety::Stopped, 2, "It is powered off").is_serving);
    expect(&lose_standby(stopped), Safety::AtRisk, 1, "is stopped, and its data is at risk");
    expect(&powered(PowerState::Stopped, &[ProblemKind::Power]), Safety::Down, 0, "could not power");
    expect(&powered(PowerState::Stopping, &[]), Safety::Starting, 0, "mail is stopping");
}

#[test]
fn a_primary_that_answers_no_client_is_down() {
    for condition in [ProblemKind::Stalled, ProblemKind::Admission, ProblemKind::Unhealthy] {
        assert!(
            !expect(&with(&[condition]), Safety::Down, 0, "Its primary n1 serves no clients.").is_serving
        );
    }
    let booting = ServiceHealth { replication: Replication::default(), ..with(&[ProblemKind::Unhealthy]) };
    expect(&booting, Safety::Starting, 0, "has not passed a probe yet");
}

#[test]
fn a_failover_that_does_not_progress_becomes_an_outage() {
    let lost = ServiceHealth { primary: None, unserved_ms: 1_500, ..healthy(3, 1) };
    expect(&lost, Safety::FailingOver, 0, "n1 stopped serving 1.5 s ago");
    let successor = primary(2, NOTHING).map(|primary| Primary { is_established: false, ..primary });
    expect(&ServiceHealth { primary: successor, ..lost.clone() }, Safety::FailingOver, 0, "n2 is restoring");
    expect(&ServiceHealth { unserved_ms: 20_000, ..lost.clone() }, Safety::Down, 0, "no primary for 20 s");
    expect(
        &ServiceHealth { obstacle: Some(Obstacle::NobodyStands), ..lost.clone() },
        Safety::Down,
        0,
        "can run the service",
    );
    expect(&ServiceHealth { last_primary: None, ..lost.clone() }, Safety::Starting, 0, "looking for");
    let obstacle = Some(Obstacle::TooFewAnswer { answered: 1, nodes: 3, for_ever: false });
    let alone = ServiceHealth { obstacle, reachable: 1, ..lost };
    expect(
        &ServiceHealth { awaits_operator: true, ..alone.clone() },
        Safety::Down,
        0,
        "snapctl service take-over mail",
    );
    expect(&alone, Safety::Down, 0, "the service may be running there");
}

#[test]
fn a_conflict_needs_a_decision() {
    let conflicts =
        vec![Conflict { kind: ConflictKind::Conflict, node: "n2".to_owned(), seq: 9, snapshot: None }];
    expect(&ServiceHealth { conflicts, ..healthy(3, 1) }, Safety::Conflict, 2, "snapctl resolve mail --keep");
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..Default::default() })]

    /// Peers supply the conditions, numbers and levels.
    #[test]
    fn safe_always_means_that_a_loss_is_survived(
        (members, lost, tolerance, needs_majority) in (1..7_u8, 0..6_usize, 0..3_u32, any::<bool>()),
        conditions in prop_oneof![Just(0), any::<u32>()],
        durable in proptest::option::of((any::<u64>(), prop_oneof![0..4_u32, Just(u32::MAX)])),
    ) {
        let all = ServiceHealth { needs_majority, ..healthy(members, tolerance) };
        let mut service_health = (0..lost % all.members).fold(all, |service_health, _| lose_standby(service_health));
        service_health.replication.durable = durable;
        service_health.primary.as_mut().unwrap().conditions = ConditionBits(conditions);
        let assessment = assess(&service_health.service, Some(&service_health.clone().into()));
        let passes = assessment.problems().next().is_none();
        let verdict = assessment.verdict;
        prop_assert!(!passes || verdict.safety == Safety::Safe || members < 3, "{verdict:?}");
        prop_assert!((verdict.survives as usize) < service_health.reachable);
        prop_assert!(!verdict.safety.is_protected() || verdict.survives > 0, "{verdict:?}");
        prop_assert!(verdict.safety != Safety::Down || !verdict.findings.is_empty(), "{verdict:?}");
    }
}

fn sample(board: &mut Board, ms: u64, service_health: Option<ServiceHealth>) -> Vec<Notification> {
    board.update(
        Now { monotonic_ms: ms, wall_ms: ms },
        id(2),
        [("mail".parse().unwrap(), service_health.map(Sample::from))].into(),
    )
}

#[test]
fn a_failover_notifies_once_and_a_planned_move_does_not() {
    for is_planned in [false, true] {
        let mut board = Board::default();
        assert!(sample(&mut board, 0, Some(healthy(3, 1))).is_empty());
        let takeover =
            Takeover { from: id(1), to: primary(2, NOTHING).unwrap().term, is_planned, outage_ms: 2_000 };
        let (last_primary, takeover) = (Some("n2".to_owned()), Some(takeover));
        let after = ServiceHealth { primary: primary(2, NOTHING), last_primary, takeover, ..healthy(3, 1) };
        let due = [500, 1_000].into_iter().flat_map(|ms| sample(&mut board, ms, Some(after.clone())));
        let due: Vec<_> = due.map(|one| (one.event, one.message, one.is_reporter)).collect();
        let failover = (Alarm::Failover, "mail failed over from n1 to n2 after 2.0 s.".to_owned(), true);
        assert_eq!(due, Vec::from_iter((!is_planned).then_some(failover)));
    }
}

#[test]
fn a_hung_service_is_not_shown_as_safe_and_a_deleted_one_is_forgotten() {
    let mut board = Board::default();
    let mut safety = |ms, service_health| {
        sample(&mut board, ms, service_health);
        board.services.values().next().unwrap().verdict.safety
    };
    assert_eq!(safety(0, Some(healthy(3, 1))), Safety::Safe);
    assert_eq!(safety(2_500, None), Safety::Safe);
    assert_eq!(safety(STALE_MS, None), Safety::Unknown);
    board.update(Now { monotonic_ms: 60_000, wall_ms: 0 }, id(2), BTreeMap::new());
    assert!(board.services.is_empty());
}

#[test]
fn a_stretched_interval_is_explained_and_only_a_lag_is_a_risk() {
    let paced =
        |cause, interval_ms| ServiceHealth { stretch: Some(Stretch { cause, interval_ms }), ..healthy(3, 1) };
    let idle = expect(&paced(PaceCause::Idle, 60_000), Safety::Safe, 2, "snapshots are up to 60 s apart");
    assert!(idle.summary.contains("1.2 s of its clients' writes") && idle.findings.is_empty(), "{idle:?}");
    let slow =
        expect(&paced(PaceCause::Disk, 4_000), Safety::Safe, 2, "instead of 1.0 s, because the disk of n1");
    assert!(slow.summary.contains("would lose up to 4.0 s"), "{slow:?}");
    let recovered = expect(&paced(PaceCause::Replication, 1_020), Safety::Safe, 2, "of its work");
    assert!(!recovered.summary.contains("apart"), "{recovered:?}");
    for cause in [PaceCause::Idle, PaceCause::Replication] {
        let mut stuck = paced(cause, 60_000);
        stuck.replication.waiting_ms = 11_000;
        expect(&stuck, Safety::AtRisk, 2, "less protection");
    }
}

#[test]
fn a_primary_that_lacks_part_of_its_disk_does_not_count_as_a_copy() {
    expect(&with(NOTHING), Safety::Safe, 2, "survives");
    expect(&with(&[Flag::Incomplete]), Safety::Safe, 1, "survives");
    let pair = ServiceHealth { primary: primary(1, &[Flag::Incomplete]), ..healthy(2, 0) };
    let alone = expect(&pair, Safety::AtRisk, 0, "may not survive the loss of a node");
    assert!(alone.findings[0].what.contains("only one other node has"), "{alone:?}");
}

#[test]
fn a_synchronous_service_loses_no_writes_and_depends_on_its_voters() {
    let standby = |service_health| Sample::synchronous(service_health, false, None);
    let primary = |connected: [bool; 3]| {
        let voters = connected.map(|it| serde_json::json!({ "name": "n", "connected": it, "index": 1 }));
        let log = serde_json::json!({
            "last_index": 1, "committed_index": 1, "voters": voters, "held_bytes": 0, "checkpoints": 1,
            "checkpoint_bytes": 1,
        });
        Sample::synchronous(healthy(3, 1), true, Some(&serde_json::from_value(log).unwrap()))
    };
    let safe = expect_of(&primary([true; 3]), Safety::Safe, 1, "would lose no acknowledged write");
    assert!(!safe.summary.contains("up to"), "{safe:?}");
    expect_of(&primary([true, true, false]), Safety::AtRisk, 0, "one more voter");
    expect_of(&primary([true, false, false]), Safety::Down, 0, "output waits");
    expect_of(&standby(healthy(9, 1)), Safety::Safe, 2, "any 2 nodes");
    expect_of(&standby(healthy(2, 0)), Safety::AtRisk, 0, "which synchronous mode needs");
    expect_of(&standby(healthy(1, 0)), Safety::AtRisk, 0, "Only this node's disk");
    let alone = ServiceHealth { awaits_operator: true, ..lose_standby(healthy(2, 0)) };
    expect_of(&standby(alone), Safety::Down, 0, "A synchronous service needs a majority");
}

/// A standby called the service safe while the other one's disk was full, and the next failure stopped it.
#[test]
fn a_standby_says_safe_only_with_a_spare_voter() {
    let standby = |conditions: &[Flag], sick| {
        Sample::synchronous(
            ServiceHealth { primary: primary(1, conditions), sick, ..healthy(3, 1) },
            false,
            None,
        )
    };
    let spare = [Flag::VotersCounted, Flag::SpareVoter];
    expect_of(&standby(&spare, 0), Safety::Safe, 1, "any one node");
    expect_of(&standby(&spare, 1), Safety::AtRisk, 0, "one more voter");
    expect_of(&standby(&[Flag::VotersCounted], 0), Safety::AtRisk, 0, "one more voter");
    expect_of(&standby(&[], 1), Safety::AtRisk, 0, "one more voter");
    expect_of(&standby(&[Flag::ThrottledByReplication], 0), Safety::Safe, 1, "slowed down, because");
}

#[test]
fn a_failing_merge_or_probe_is_not_safe() {
    let with = |condition| ServiceHealth { primary: primary(1, &[condition]), ..healthy(3, 1) };
    expect(&with(ProblemKind::Merge), Safety::AtRisk, 2, "cannot be merged");
    expect(&with(ProblemKind::Probe), Safety::AtRisk, 2, "new probe");
    expect(&with(ProblemKind::Unhealthy), Safety::Down, 0, "fails its probe");
}

fn compose(report: &str) -> ServiceHealth {
    ServiceHealth { docker: Some(Docker::parse(report)), ..healthy(3, 1) }
}

fn containers(db: &str, side: &str) -> ServiceHealth {
    compose(&format!(
        "working\n[{{\"name\":\"db\",\"state\":\"{db}\"}},{{\"name\":\"side\",\"state\":\"{side}\"}}]"
    ))
}

#[test]
fn an_application_is_safe_only_if_its_containers_work_and_ready_while_one_runs() {
    for (service_health, safety, is_ready, words) in [
        (containers("healthy", "exited"), Safety::Safe, true, "is safe"),
        (
            ServiceHealth {
                absent_shares: absent_shares("working\n[]\nabsent photos\n"),
                ..containers("healthy", "healthy")
            },
            Safety::AtRisk,
            true,
            "server of the volume photos",
        ),
        (
            ServiceHealth { is_unsynced: true, ..containers("healthy", "healthy") },
            Safety::AtRisk,
            true,
            "has not synced its files",
        ),
        (containers("healthy", "starting"), Safety::Starting, true, "side is starting"),
        (containers("running", "unhealthy"), Safety::AtRisk, true, "side is unhealthy"),
        (containers("failed", "running"), Safety::AtRisk, true, "db has failed"),
        (containers("running", "unheard-of"), Safety::AtRisk, true, "side is unheard-of"),
        (containers("exited", "exited"), Safety::Down, false, "No container runs"),
        (compose("working\nnull\n"), Safety::Down, false, "Docker does not run"),
        (compose("working\nnull\nslow\n"), Safety::AtRisk, true, "Docker does not answer"),
        (compose(""), Safety::AtRisk, true, "Docker does not answer"),
    ] {
        assert_eq!(expect(&service_health, safety, 2, words).is_serving, is_ready, "{words}");
        let problems: String =
            assess(&service_health.service.clone(), Some(&service_health.into())).problems().collect();
        assert!(
            if safety == Safety::Safe { problems.is_empty() } else { problems.contains(words) },
            "{problems}"
        );
    }
}

/// A rolling upgrade waits for the check, so it must pass on a small cluster in which nothing is broken.
#[test]
fn the_limit_of_two_nodes_is_no_problem() {
    let pair = Sample::synchronous(healthy(2, 0), false, None);
    assert_eq!(assess(&pair.service, Some(&pair)).problems().next(), None);
}

#[test]
fn a_problem_kind_fails_the_check_and_its_message_stays_private() {
    for problem_kind in [ProblemKind::Drill, ProblemKind::Start] {
        let mut service_health = healthy(3, 1);
        service_health.local.set(problem_kind, "/private/path".to_owned(), 0);
        let assessment = assess(&service_health.service.clone(), Some(&service_health.into()));
        assert_eq!(Vec::from_iter(assessment.problems()), ["mail: /private/path"]);
        assert!(!format!("{:?}", assessment.verdict).contains("private"));
    }
}

#[test]
fn a_container_that_stays_sick_hides_no_later_fault() {
    let mut board = Board::default();
    let states = [
        (containers("healthy", "healthy"), None),
        (containers("healthy", "unhealthy"), Some("side is unhealthy")),
        (containers("failed", "unhealthy"), Some("db has failed")),
        (containers("healthy", "unhealthy"), None),
        (lose_standby(containers("healthy", "unhealthy")), Some("n3 is unreachable")),
    ];
    for (minute, (service_health, words)) in (0..).zip(states) {
        let times_ms = (0..60).map(|second| (minute * 60 + second) * 1_000);
        let due: Vec<_> =
            times_ms.flat_map(|ms| sample(&mut board, ms, Some(service_health.clone()))).collect();
        assert_eq!(due.len(), usize::from(words.is_some()), "{due:?}");
        assert!(words.is_none_or(|words| due[0].message.contains(words)), "{due:?}");
    }
}

/// The notifications for states that each last some seconds.
fn notified(states: &[(&ServiceHealth, u64)]) -> Vec<Alarm> {
    let mut board = Board::default();
    let seconds = states.iter().flat_map(|(state, seconds)| (0..*seconds).map(|_| *state)).zip(0..);
    let due = seconds.flat_map(|(state, at)| sample(&mut board, at * 1_000, Some(state.clone())));
    due.map(|notification| notification.event).collect()
}

fn with_recent_appliance(containers: &str) -> ServiceHealth {
    compose(&format!("working\n{containers}\nbuilt 1800000000\n"))
}

#[test]
fn a_slow_upload_or_health_check_is_no_outage() {
    let empty = with_recent_appliance("[]");
    let db = |state| with_recent_appliance(&format!(r#"[{{"name":"db","state":"{state}"}}]"#));
    assert_eq!(notified(&[(&empty, 3_600), (&db("created"), 60), (&db("healthy"), 60)]), []);
    assert_eq!(notified(&[(&db("starting"), 900), (&db("healthy"), 60)]), []);
    assert_eq!(notified(&[(&empty, 3_600), (&db("failed"), 400)]), [Alarm::Down]);
    assert_eq!(notified(&[(&db("healthy"), 60), (&empty, 60)]), [Alarm::Down]);
    assert_eq!(notified(&[(&compose("working\n[]\n"), 400)]), [Alarm::Down]);
    let starting = db("starting");
    let failed = db("failed");
    assert_eq!(notified(&[(&starting, 5), (&failed, 2)].repeat(60)), [Alarm::Down], "a crash loop");
}

#[test]
fn what_a_creation_costs_gives_no_advice() {
    let mut board = Board::default();
    let service: ServiceName = "mail".parse().unwrap();
    let mut second = 0;
    let mut is_advised_after = |service_health: ServiceHealth, seconds| {
        for _ in 0..seconds {
            second += 1;
            let mut log = cost::LogTotals::default();
            log.checkpoint_bytes = second << 24;
            let sample = Sample { log: Some(log), ..service_health.clone().into() };
            let now = Now { monotonic_ms: second * 1_000, wall_ms: 0 };
            board.update(now, id(1), [(service.clone(), Some(sample))].into());
            board.measure_costs(now, 0);
        }
        board.services[&service].costs.cost(&service, true).unwrap().advice.is_some()
    };
    assert!(!is_advised_after(ServiceHealth { replication: Replication::default(), ..healthy(3, 1) }, 90));
    assert!(!is_advised_after(with_recent_appliance("[]"), 90));
    assert!(!is_advised_after(containers("healthy", "starting"), 90));
    assert!(!is_advised_after(containers("healthy", "healthy"), 30));
    assert!(is_advised_after(containers("healthy", "healthy"), 40));
}

#[test]
fn of_the_nodes_without_services_the_first_reports_that_the_others_are_gone() {
    let reported = |own: &str, service_health: Option<ServiceHealth>| {
        let mut board = Board::default();
        if service_health.is_some() {
            sample(&mut board, 0, service_health);
        }
        let due = (0..60).filter_map(|second| {
            let members = [
                Member { name: "attic".to_owned(), is_reachable: second < 5, is_restricted: false },
                Member { name: "nas".to_owned(), is_reachable: true, is_restricted: true },
            ];
            board.update_members(Now { monotonic_ms: second * 1_000, wall_ms: 0 }, own, &members)
        });
        due.map(|it| (it.event, it.is_reporter)).collect::<Vec<_>>()
    };
    assert_eq!(reported("box", None), [(Alarm::Alone, true)]);
    assert_eq!(reported("pi", None), [(Alarm::Alone, false)]);
    assert_eq!(reported("cellar", Some(healthy(3, 1))), []);
}

#[test]
fn the_last_failover_outlasts_a_later_move() {
    let mut board = Board::default();
    sample(&mut board, 0, Some(healthy(3, 1)));
    for (node, is_planned) in [(2, false), (3, true)] {
        let to = primary(node, NOTHING).unwrap().term;
        let service_health = ServiceHealth {
            primary: primary(node, NOTHING),
            last_primary: Some(format!("n{node}")),
            takeover: Some(Takeover { from: id(node - 1), to, is_planned, outage_ms: 2_000 }),
            ..healthy(3, 1)
        };
        sample(&mut board, u64::from(node) * 500, Some(service_health));
    }
    let expected = Failover { time_ms: 1_000, from: "n1".to_owned(), to: "n2".to_owned(), outage_ms: 2_000 };
    assert_eq!(board.services.values().next().unwrap().last_failover, Some(expected));
}

/// The first snapshot holds the whole disk, so it would make the first day's rate absurd.
#[test]
fn only_the_primary_measures_traffic_and_its_first_snapshot_does_not_count() {
    let mut board = Board::default();
    let service = "mail".parse().unwrap();
    let mut step = |ms, snapshot_bytes, service_health: &ServiceHealth| {
        board.add_snapshot(&service, snapshot_bytes);
        sample(&mut board, ms, Some(service_health.clone()));
        board.services[&service].traffic().map(|traffic| traffic.snapshot_bytes)
    };
    let here = ServiceHealth { primary: primary(2, NOTHING), ..healthy(3, 1) };
    assert_eq!(step(0, 0, &ServiceHealth { replication: Replication::default(), ..here.clone() }), None);
    assert_eq!(step(500, 1 << 30, &here), Some(0));
    assert_eq!(step(1_000, 700, &here), Some(700));
    assert_eq!(step(1_500, 0, &healthy(3, 1)), None);
}
