//! The objects of the Kubernetes API.

use simulations::checks::mutants::Mutation;
use simulations::kernel::time::Span;
use simulations::run::operators::kubernetes::{Kind, Kubectl};
use simulations::run::operators::{OperatorAction, service};
use simulations::run::{RunSpec, Step, StepAction};
use simulations::workloads::schedule::Schedule;
use simulations::workloads::script::{Script, h};

use crate::harness::{mutated, real};

fn apply(kind: Kind, tag: u64, replicas: u64) -> Kubectl {
    Kubectl::Apply { kind, tag, replicas }
}

/// Applies a workload with its ConfigMap, and returns its service.
fn deploy(script: &mut Script, kind: Kind, replicas: u64) -> membership::id::ServiceId {
    for kind in [Kind::ConfigMap, Kind::ConfigMap, kind] {
        script.run.operators.kubectl(&mut script.run.world, h(0), apply(kind, 0, replicas));
        script.pass(2);
    }
    script.wait_converged(30);
    let mut tasks = script.tasks(h(0)).into_iter();
    tasks.find(|it| it.service_name == kind.target().core_name()).expect("it has a pod").service
}

#[test]
fn a_pod_fails_over_as_fast_as_a_replica_of_a_service() {
    let mut spec = RunSpec::plain(4300, 3);
    spec.engine.start = (Span::secs(1), Span::secs(1));
    let mut script = Script::with(&spec);
    script.pass(10);
    let pods = deploy(&mut script, Kind::Deployment, 3);
    let mut plain = service("plain", "sim/web", 3);
    plain["TaskTemplate"]["Networks"] =
        script.run.world.hosts[0].process.as_ref().unwrap().core.services()[0].spec["TaskTemplate"]
            ["Networks"]
            .clone();
    let ids = [pods, script.create(h(0), plain)];
    script.wait_converged(30);
    script.pass(30);
    script.crash(h(2));
    let has_recovered = |script: &Script, id| script.counts(id).iter().sum::<usize>() == 3;
    let first = script.wait("either", 60, |script| ids.iter().any(|id| has_recovered(script, *id)));
    let lag = script.wait("both", 60, |script| ids.iter().all(|id| has_recovered(script, *id)));
    assert!(first > Span::secs(1) && lag < Span::ms(500), "{first:?} and {lag:?} more");
    script.done();
}

#[test]
fn the_checks_of_the_random_workload_detect_its_mutants() {
    let mut all = (5..).step_by(13).map(|seed| Schedule::draw_for(seed, Some(60)));
    let mut schedule = all.find(|schedule| schedule.hosts == 3).unwrap();
    let kinds = [Kind::ConfigMap, Kind::ConfigMap, Kind::StatefulSet];
    let step = |(at_ms, kind)| Step {
        at_ms,
        action: StepAction::Operator { on: 0, act: OperatorAction::Kubectl(apply(kind, 0, 2)) },
    };
    schedule.steps = (20_000..).step_by(2_000).zip(kinds).map(step).collect();
    assert_eq!(schedule.run(false, real()).violations, []);
    for (mutation, text) in [
        (Mutation::IgnoresSelectors, "but the ready tasks are"),
        (Mutation::PausesRollouts, "is not rolled out"),
        (Mutation::IgnoresRestarts, "a deleted pod keeps running"),
    ] {
        let violations = schedule.run(false, mutated(mutation)).violations;
        assert!(
            violations.iter().any(|it| it.text.contains(text)),
            "{mutation:?}: {violations:#?}"
        );
    }
}
