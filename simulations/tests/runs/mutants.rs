//! Each mutant is detected by the check designed for it, and the unmodified node passes the same workload.

use serde_json::json;
use simulations::checks::Invariant;
use simulations::checks::mutants::Mutation;
use simulations::kernel::time::{At, Span};
use simulations::models::gossip::GossipTiming;
use simulations::models::links::NetPartition;
use simulations::models::node_core::CoreFactory;
use simulations::run::operators::stacks::StackService;
use simulations::run::operators::{OperatorAction, ServiceParams, service};
use simulations::run::{Run, RunSpec};
use simulations::workloads::outage::{self, OutageSpec};
use simulations::workloads::script::h;
use simulations::world::Fidelity;
use simulations::world::observation::Observation;

use crate::harness::{
    NONE, assert_detected, check_names, formed_cluster, heal_and_check, mutated, real, reserve_cpu,
    set_env,
};

/// Runs a mixed workload (services, a drain, a crash and reboot, a partition, a removal, an idle period) and returns
/// the failed checks.
fn run_workload(maker: CoreFactory) -> Vec<&'static str> {
    let mut spec = RunSpec::plain(77, 3);
    for (n, host) in spec.hosts.iter_mut().enumerate() {
        host.capacity.cpu_milli = 2_000;
        let disk = if n < 2 { "ssd" } else { "hdd" };
        host.labels.insert("disk".to_owned(), disk.to_owned());
    }
    let mut run = Run::new(&spec, maker);
    run.until(At(10_000_000));
    let mut web = service("web", "sim/web", 6);
    reserve_cpu(&mut web, 400_000_000);
    run.operators.create(&mut run.world, h(0), web);
    run.operators.create(&mut run.world, h(1), service("other", "sim/web", 3));
    let mut picky = service("picky", "sim/web", 2);
    picky["TaskTemplate"]["Placement"] = json!({ "Constraints": ["engine.labels.disk==ssd"] });
    // The command goes to the node that does not satisfy the constraint.
    run.operators.create(&mut run.world, h(2), picky);
    let mut once = service("once", "sim/web", 3);
    once["Labels"] = json!({ "shoal.partition": "fenced" });
    run.operators.create(&mut run.world, h(1), once);
    run.pass(Span::secs(30));
    let drained = run.world.hosts[2].id;
    run.operators.availability(&mut run.world, h(0), drained, "drain");
    run.pass(Span::secs(30));
    run.operators.clean_up(&mut run.world, h(0));
    run.pass(Span::secs(30));
    run.crash(h(1));
    run.pass(Span::secs(20));
    run.boot(h(1));
    run.pass(Span::secs(90));
    partition_and_edit(&mut run);
    let id = run.operators.services().first().copied();
    if let Some(id) = id {
        let mut more = service("more", "sim/web", 9);
        reserve_cpu(&mut more, 900_000_000);
        run.operators.remove(&mut run.world, h(1), id);
        run.operators.create(&mut run.world, h(0), more);
    }
    run.pass(Span::secs(60));
    let pending = run.operators.services().last().copied();
    if let Some(pending) = pending {
        run.operators.remove(&mut run.world, h(2), pending);
    }
    run.pass(Span::secs(30));
    heal_and_check(run)
}

/// Isolates one host for a while and edits the same service on both sides.
fn partition_and_edit(run: &mut Run) {
    // A mutant that never replies has reported no service IDs.
    let Some(id) = run.operators.services().get(1).copied() else { return };
    let partition = run.isolate(&[h(2)]);
    run.pass(Span::secs(40));
    for (host, tag) in [(h(0), "a"), (h(2), "b")] {
        run.operators.update(&mut run.world, host, id, set_env(&format!("V={tag}")));
    }
    run.pass(Span::secs(110));
    run.heal_partition(partition);
    run.pass(Span::secs(60));
}

/// A host crashes, is removed from the cluster, and comes back.
fn remove_member(maker: CoreFactory) -> Vec<&'static str> {
    let mut run = formed_cluster(78, 3, maker);
    run.operators.create(&mut run.world, h(0), service("web", "sim/web", 3));
    run.pass(Span::secs(20));
    run.crash(h(2));
    run.pass(Span::secs(20));
    let gone = run.world.hosts[2].id;
    run.operators.remove_node(&mut run.world, h(0), gone);
    run.pass(Span::secs(20));
    run.boot(h(2));
    run.pass(Span::secs(60));
    let id = run.operators.services()[0];
    run.operators.scale(&mut run.world, h(1), id, 6);
    run.pass(Span::secs(30));
    let mut checks = check_names(&run.finish().violations);
    checks.retain(|check| *check == "expelled");
    checks
}

/// Declares one test per mutant, in which the mixed workload must violate the named check.
macro_rules! mutant_tests {
    ($($test:ident: $mutation:ident => $check:literal,)*) => {$(
        #[test]
        fn $test() {
            assert_detected(run_workload(mutated(Mutation::$mutation)), $check);
        }
    )*};
}

mutant_tests! {
    checker_detects_use_of_unstored_records: AcksUnfinishedWrites => "durable",
    checker_detects_confirmation_of_unstored_records: AcksUnstoredRecords => "durable",
    checker_detects_stop_before_the_replacement_is_ready: TreatsClaimsAsReady => "make before break",
    checker_detects_duplicates_from_ignored_claims: IgnoresClaims => "twins",
    checker_detects_false_verdicts: DropsProbeAcks => "verdicts",
    checker_detects_duplicates_that_are_never_stopped: NeverStops => "twins",
    checker_detects_decreasing_epochs: DecreasesEpochs => "rising",
    checker_detects_a_forgotten_incarnation: ResetsIncarnation => "rising",
    checker_detects_overcommitted_capacity: OverstatesCapacity => "capacity",
    checker_detects_ignored_removals: DropsTombstones => "removed",
    checker_detects_needless_activity_when_idle: RestartsTasksOccasionally => "silence",
    checker_detects_diverging_plans: IgnoresClaims => "plans",
    checker_detects_unanswered_commands: NeverResponds => "answers",
    checker_detects_containers_that_are_not_adopted: ListsNoContainers => "adopted",
    checker_detects_ignored_constraints: IgnoresPlacement => "limits",
    checker_detects_needless_messages_when_idle: ResendsFacts => "silence",
    checker_detects_needless_moves: MovesHealthySlots => "moves",
    checker_detects_duplicates_at_the_end_of_a_run: NeverStops => "exactly once",
    checker_detects_missing_rebalancing: NeverRebalances => "even",
    checker_detects_a_cluster_that_never_becomes_idle: RestartsTasksConstantly => "rest",
}

#[test]
fn unmodified_node_passes() {
    assert_eq!(run_workload(real()), NONE);
}

/// One disk sync fails, further changes follow, and the host loses power.
fn with_a_failed_sync(maker: CoreFactory) -> Vec<&'static str> {
    let mut run = formed_cluster(83, 3, maker);
    run.operators.create(&mut run.world, h(0), service("web", "sim/web", 3));
    run.pass(Span::secs(20));
    let id = run.operators.services()[0];
    run.world.hosts[0].disk.sync_fails = true;
    for replicas in [4, 5, 6] {
        run.operators.scale(&mut run.world, h(0), id, replicas);
        run.pass(Span::secs(5));
    }
    assert!(!run.world.hosts[0].disk.sync_fails, "a write has failed");
    run.world.power_off(h(0));
    run.boot(h(0));
    run.pass(Span::secs(30));
    heal_and_check(run)
}

#[test]
fn checker_detects_reuse_of_a_file_after_a_failed_sync() {
    assert_eq!(with_a_failed_sync(real()), NONE);
    assert_detected(with_a_failed_sync(mutated(Mutation::IgnoresWriteErrors)), "durable");
}

#[test]
fn checker_detects_an_ignored_partition_mode() {
    let checks = run_workload(mutated(Mutation::IgnoresPartitionPolicy));
    assert!(checks.contains(&"minority") && checks.contains(&"provisional"), "{checks:?}");
}

#[test]
fn checker_detects_a_restricted_host_that_reads_or_writes_too_much() {
    let run = |maker| check_names(&simulations::run::run_with_pools(7, false, maker).violations);
    assert_eq!(run(real()), NONE);
    assert!(run(mutated(Mutation::SharesAllSecrets)).contains(&"pool secrets"));
    assert!(run(mutated(Mutation::TrustsRestrictedHosts)).contains(&"pool records"));
}

#[test]
fn checker_detects_the_descendant_of_a_revoked_token_and_an_ignored_policy() {
    let revoke = |maker| {
        let mut run = Run::new(&RunSpec::plain(79, 3), maker);
        run.until(At(20_000_000));
        run.revoke_user_token(h(2));
        run.pass(Span::secs(30));
        check_names(&run.finish().violations)
    };
    assert_eq!(revoke(real()), NONE);
    for mutation in [Mutation::ForgetsIssuers, Mutation::IgnoresNamespaces] {
        assert_eq!(revoke(mutated(mutation)), ["users"], "{mutation:?}");
    }
}

#[test]
fn checker_detects_the_return_of_a_revoked_host() {
    let revoke = |maker| {
        let mut run = Run::new(&RunSpec::plain(79, 3), maker);
        run.until(At(20_000_000));
        run.revoke(h(2));
        run.pass(Span::secs(30));
        check_names(&run.finish().violations)
    };
    assert_eq!(revoke(real()), NONE);
    assert!(revoke(mutated(Mutation::IgnoresTokenRotation)).contains(&"revoked"));
}

#[test]
fn checker_detects_messages_to_a_removed_member() {
    assert_eq!(remove_member(real()), NONE);
    let keeps = mutated(Mutation::AcceptsRemovedNodes);
    assert_eq!(remove_member(keeps), ["expelled"]);
}

/// Both sides of a partition edit one service; the partition then heals and the cluster converges.
fn edit_on_both_sides(maker: CoreFactory) -> Vec<&'static str> {
    let mut run = formed_cluster(81, 4, maker);
    run.operators.create(&mut run.world, h(0), service("web", "sim/web", 4));
    run.pass(Span::secs(20));
    let id = run.operators.services()[0];
    let partition = run.isolate(&[h(2), h(3)]);
    run.pass(Span::secs(20));
    for (host, tag) in [(h(0), "left"), (h(3), "right")] {
        run.operators.update(&mut run.world, host, id, set_env(&format!("SIDE={tag}")));
        run.pass(Span::secs(2));
    }
    run.pass(Span::secs(20));
    run.heal_partition(partition);
    run.pass(Span::secs(120));
    check_names(&run.finish().violations)
}

#[test]
fn checker_detects_hidden_conflicts() {
    assert_eq!(edit_on_both_sides(real()), NONE);
    assert_detected(edit_on_both_sides(mutated(Mutation::DiscardsConflicts)), "conflicts");
}

/// The mutant neither starts the initial replicas nor replaces lost ones.
#[test]
fn checker_detects_replicas_that_never_start() {
    let spec = OutageSpec {
        seed: 79,
        hosts: 3,
        replicas: 6,
        kill_per_mille: 300,
        back_after: None,
        gossip: Fidelity::Modelled(GossipTiming::default()),
        verbose: false,
    };
    let violated = |maker| -> Vec<&'static str> {
        let outcome = outage::run(&spec, maker).outcome;
        outcome.violations.into_iter().map(|violation| violation.check.name()).collect()
    };
    assert_eq!(violated(real()), NONE);
    let never = violated(mutated(Mutation::NeverStarts));
    assert!(never.contains(&"fill") && never.contains(&"recovery"), "{never:?}");
}

/// A host without the token tries to join, and a member sends corrupted messages. A healthy cluster is unaffected.
fn with_outsiders(maker: CoreFactory, open_door: bool) -> (Run, Vec<&'static str>) {
    let mut spec = RunSpec::plain(80, 5);
    spec.outsiders.insert(h(4));
    let mut run = Run::new(&spec, maker);
    run.world.admit_all = open_door;
    run.until(At(10_000_000));
    run.operators.create(&mut run.world, h(0), service("web", "sim/web", 8));
    run.world.set_garbling(h(1), 300);
    run.pass(Span::secs(40));
    if let Some(id) = run.operators.services().first().copied() {
        // Send enough record traffic that some corrupted messages still decode.
        for replicas in 9..33 {
            run.operators.scale(&mut run.world, h(1), id, replicas);
            run.pass(Span::secs(2));
        }
    }
    run.pass(Span::secs(30));
    run.checks.end(run.world.now);
    let checks = check_names(&run.checks.findings.violations);
    (run, checks)
}

#[test]
fn outsiders_and_corrupted_messages_do_no_harm() {
    let (mut run, checks) = with_outsiders(real(), false);
    assert_eq!(checks, NONE, "{:#?}", run.checks.findings.violations);
    assert!(
        run.world.unreadable > 10 && run.world.readable > 10,
        "garbage was sent: {} and {}",
        run.world.unreadable,
        run.world.readable
    );
    run.heal();
    run.require_liveness();
    assert_eq!(run.finish().violations, []);
}

#[test]
fn checker_detects_an_admitted_outsider() {
    let (_, checks) = with_outsiders(real(), true);
    assert!(checks.contains(&"outsiders"), "{checks:?}");
}

#[test]
fn checker_detects_accepted_future_dated_records() {
    let (_, checks) = with_outsiders(mutated(Mutation::AcceptsFutureStamps), false);
    assert!(checks.contains(&"outsiders"), "{checks:?}");
}

/// Runs a job, and a service with a secret and a config that is replaced in place.
fn with_jobs_and_files(maker: CoreFactory) -> Vec<&'static str> {
    let mut run = formed_cluster(82, 3, maker);
    let mut job = service("job", "sim/job", 1);
    job["Mode"] = json!({ "ReplicatedJob": { "TotalCompletions": 3, "MaxConcurrent": 3 } });
    run.operators.create(&mut run.world, h(0), job);
    let on = |run: &mut Run, host, act| assert!(run.operators.act(&mut run.world, host, &act));
    for (asset, secret) in [(1, true), (2, false)] {
        on(&mut run, asset, OperatorAction::CreateAsset { asset, secret, content: 1 });
    }
    run.pass(Span::secs(2));
    let draft = ServiceParams { files: vec![1, 2], ..ServiceParams::web(3) };
    on(&mut run, 0, OperatorAction::Create { service: 1, draft });
    run.pass(Span::secs(20));
    on(&mut run, 2, OperatorAction::ReplaceConfig { asset: 2, content: 2 });
    run.pass(Span::secs(100));
    run.heal();
    run.require_liveness();
    let files = run.world.containers();
    assert_eq!(files.filter(|container| container.is_running()).count(), 3);
    check_names(&run.finish().violations)
}

#[test]
fn checker_detects_missing_files_and_repeated_jobs() {
    assert_eq!(with_jobs_and_files(real()), NONE);
    assert_detected(with_jobs_and_files(mutated(Mutation::OmitsFiles)), "files");
    assert_detected(with_jobs_and_files(mutated(Mutation::RepeatsJobs)), "jobs");
}

/// Runs one-shot tasks, and a service whose required node label is removed.
fn with_once_and_labels(maker: CoreFactory) -> Vec<&'static str> {
    let mut run = formed_cluster(83, 3, maker);
    let on = |run: &mut Run, act| assert!(run.operators.act(&mut run.world, 0, &act));
    let once = ServiceParams {
        image: "sim/job".to_owned(),
        once: Some("none".to_owned()),
        ..ServiceParams::web(3)
    };
    on(&mut run, OperatorAction::Create { service: 1, draft: once });
    on(&mut run, OperatorAction::Label { host: 1, on: true });
    run.pass(Span::secs(2));
    on(
        &mut run,
        OperatorAction::Create {
            service: 2,
            draft: ServiceParams { on_lab: true, ..ServiceParams::web(2) },
        },
    );
    run.pass(Span::secs(20));
    on(&mut run, OperatorAction::Label { host: 1, on: false });
    run.pass(Span::secs(120));
    heal_and_check(run)
}

#[test]
fn checker_detects_repeated_one_shot_tasks_and_ignored_label_removal() {
    assert_eq!(with_once_and_labels(real()), NONE);
    assert_detected(with_once_and_labels(mutated(Mutation::RepeatsJobs)), "jobs");
    assert_detected(with_once_and_labels(mutated(Mutation::IgnoresPlacement)), "exactly once");
}

/// Removes services on the first host, whose records reach the third host later than the second host's claim updates.
/// The third host is empty, and therefore the first candidate for every slot.
fn with_removals(maker: CoreFactory) -> Vec<&'static str> {
    let mut run = formed_cluster(84, 3, maker);
    run.world.partition(NetPartition::Between([h(0)].into(), [h(2)].into()));
    run.note(Observation::Disturbed);
    run.pass(Span::secs(60));
    let last = run.world.hosts[2].id;
    run.operators.availability(&mut run.world, h(1), last, "drain");
    run.pass(Span::secs(5));
    for n in 0..4 {
        run.operators.create(&mut run.world, h(1), service(&format!("s{n}"), "sim/web", 2));
    }
    run.pass(Span::secs(30));
    run.operators.availability(&mut run.world, h(1), last, "active");
    run.pass(Span::secs(5));
    for id in run.operators.services().to_vec() {
        run.operators.remove(&mut run.world, h(0), id);
        run.pass(Span::secs(3));
    }
    check_names(&run.finish().violations)
}

#[test]
fn checker_detects_starts_during_removal_without_lingering_claims() {
    assert_eq!(with_removals(real()), NONE);
    assert_detected(with_removals(mutated(Mutation::OmitsLingeringClaim)), "removed");
}

#[test]
fn a_stop_without_an_event_is_detected() {
    for (factory, expected) in
        [(real(), &NONE[..]), (mutated(Mutation::StopsSilently), &["events"])]
    {
        let mut run = formed_cluster(4209, 1, factory);
        run.operators.create(&mut run.world, h(0), service("web", "sim/web", 1));
        run.pass(Span::secs(10));
        let id = run.operators.services()[0];
        run.operators.remove(&mut run.world, h(0), id);
        run.pass(Span::secs(10));
        assert_eq!(check_names(&run.finish().violations), expected);
    }
}

#[test]
fn checker_detects_concurrent_releases_and_a_failed_one_that_stays() {
    let release = |factory| {
        let mut run = formed_cluster(85, 2, factory);
        run.require_deploys(&[StackService { replicas: 1, ..StackService::default() }; 3]);
        run.finish()
    };
    let outcome = release(real());
    assert_eq!(outcome.violations, []);
    let cases = outcome.coverage.of(Invariant::Releases);
    assert!(cases.judged >= 3, "a race, a rollback and a failure are judged: {cases:?}");
    for (mutation, text) in [
        (Mutation::HidesReleases, "both wrote"),
        (Mutation::IgnoresRollbacks, "after a failed release"),
    ] {
        let violations = release(mutated(mutation)).violations;
        let is_detected = violations.iter().any(|violation| {
            violation.check == Invariant::Releases && violation.text.contains(text)
        });
        assert!(is_detected, "{mutation:?}: {violations:#?}");
    }
}
