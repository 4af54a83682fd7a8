//! The operations that random runs include catch their mutants: forced removal, joins during a partition, autoscaling,
//! image backups and deploys.

use simulations::checks::Invariant;
use simulations::checks::mutants::Mutation;
use simulations::run::faults::Kind;
use simulations::run::operators::OperatorAction;
use simulations::run::{RunStep, StepAction};
use simulations::workloads::schedule::{Profile, Schedule, Workload};

use crate::harness::{assert_mutants_detected, real};

/// A run of three hosts in which the services of this workload are created, but not changed.
fn operation(workload: Workload) -> Schedule {
    let mut profile = Profile::only(workload, 3, 1);
    profile.workloads.insert(Workload::Services);
    let mut schedule = Schedule::generate(1, &profile);
    schedule.steps.retain(|step| match &step.action {
        StepAction::Fault(fault) => matches!(fault.kind, Kind::Halves | Kind::JoinStorm),
        StepAction::Operator { act, .. } => matches!(act, OperatorAction::Create { .. }),
    });
    schedule
}

#[test]
fn checker_detects_wrong_scaling_and_missing_image_backups() {
    let mutants = [
        (Mutation::SkipsWarmUp, "startup load"),
        (Mutation::ReportsZeroLoad, "lost its busy slot"),
        (Mutation::KeepsOneImageBackup, "1 hosts back up"),
    ];
    assert_mutants_detected(&operation(Workload::Workers), &mutants);
}

#[test]
fn checker_detects_a_wrong_plan_and_a_deploy_that_never_completes() {
    let mutants = [
        (Mutation::UnderstatesRestarts, "planned to restart"),
        (Mutation::ForcesUpdates, "plans a further change"),
    ];
    assert_mutants_detected(
        &Schedule::generate(1, &Profile::only(Workload::Stack, 3, 30)),
        &mutants,
    );
}

#[test]
fn checker_detects_a_majority_of_learners() {
    assert_mutants_detected(
        &operation(Workload::JoinInPartition),
        &[(Mutation::CountsLearners, "on both sides of a partition")],
    );
}

#[test]
fn checker_detects_tasks_on_a_removed_host() {
    assert_mutants_detected(
        &operation(Workload::ForcedRemoval),
        &[(Mutation::IgnoresOwnRemoval, "after its removal")],
    );
}

#[test]
fn checker_detects_a_restarted_majority_that_takes_fenced_replicas_at_once() {
    let schedule =
        |seed| Schedule::generate(seed, &Profile::only(Workload::ShiftingMajority, 3, 20));
    let restarts = |schedule: &Schedule| {
        let is_kill = |step: &&RunStep| matches!(&step.action, StepAction::Fault(fault) if fault.kind == Kind::KillShoal);
        schedule.steps.iter().filter(is_kill).count()
    };
    // The majority changes sides, does so while its witness restarts, or restarts as a whole.
    let [changes, forgets, restarted] =
        [0, 1, 2].map(|count| (1..100).map(schedule).find(|one| restarts(one) == count).unwrap());
    let outcome = changes.run(false, real());
    assert_eq!(outcome.violations, []);
    assert!(outcome.coverage.of(Invariant::FencedTakeovers).judged > 1);
    for schedule in [forgets, restarted] {
        assert_mutants_detected(&schedule, &[(Mutation::ForgetsFencing, "across a partition")]);
    }
}
