//! The objects of the Kubernetes API.

use std::collections::BTreeSet;

use shoal_kubernetes::json::Json;
use shoal_kubernetes::{Resource, view};
use simulations::checks::mutants::Mutation;
use simulations::kernel::time::Span;
use simulations::models::volumes::NOTHING;
use simulations::run::operators::kubernetes::{Kind, Kubectl, state, stored_claims};
use simulations::run::operators::{OperatorAction, service};
use simulations::run::{RunSpec, RunStep, StepAction};
use simulations::workloads::schedule::{Profile, Schedule, Workload};
use simulations::workloads::script::{Script, h};

use crate::harness::assert_mutants_detected;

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
    tasks.find(|task| task.service_name == kind.target().core_name()).expect("it has a pod").service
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
        script.run.core(h(0)).services()[0].spec["TaskTemplate"]["Networks"].clone();
    let ids = [pods, script.create(h(0), plain)];
    script.wait_converged(30);
    script.pass(30);
    script.crash(h(2));
    let has_recovered = |script: &Script, id| script.ready(id) == 3;
    let first = script.wait("either", 60, |script| ids.iter().any(|id| has_recovered(script, *id)));
    let lag = script.wait("both", 60, |script| ids.iter().all(|id| has_recovered(script, *id)));
    assert!(first > Span::secs(1) && lag < Span::ms(500), "{first:?} and {lag:?} more");
    script.done();
}

#[test]
fn the_checks_of_the_random_workload_detect_its_mutants() {
    let mut schedule = Schedule::generate(5, &Profile::only(Workload::Kubernetes, 3, 60));
    let kinds = [Kind::ConfigMap, Kind::ConfigMap, Kind::StatefulSet];
    let step = |(at_ms, kind)| RunStep {
        at_ms,
        action: StepAction::Operator { on: 0, act: OperatorAction::Kubectl(apply(kind, 0, 2)) },
    };
    schedule.steps = (20_000..).step_by(2_000).zip(kinds).map(step).collect();
    let mutants = [
        (Mutation::IgnoresSelectors, "but the ready tasks are"),
        (Mutation::ServesCanariesDirectly, "behind authentication"),
        (Mutation::PausesRollouts, "is not rolled out"),
        (Mutation::IgnoresRestarts, "a deleted pod keeps running"),
    ];
    assert_mutants_detected(&schedule, &mutants);
}

#[test]
fn the_check_of_claims_detects_data_that_outlives_its_claim() {
    let mut schedule = Schedule::generate(1, &Profile::only(Workload::Claims, 3, 1));
    schedule.steps.clear();
    let mutants = [(Mutation::KeepsVolumesOfClaims, "data of a deleted claim")];
    assert_mutants_detected(&schedule, &mutants);
}

#[test]
fn a_volume_is_removed_only_with_its_claim_and_once_no_pod_uses_it() {
    let mut script = Script::with(&RunSpec::plain(4301, 3));
    script.pass(10);
    // Returns the claims, and the volumes that any disk has data of.
    let mut after = |requests: &[Kubectl]| {
        // Each step goes through another node.
        for (host, request) in (0..3).cycle().zip(requests.iter().chain(&[Kubectl::Sweep; 2])) {
            script.run.operators.kubectl(&mut script.run.world, h(host), *request);
            script.pass(15);
        }
        let hosts = &script.run.world.hosts;
        let claims = stored_claims(hosts[0].process.as_ref().unwrap().core.node());
        let copies = hosts.iter().flat_map(|host| &host.volumes.local);
        let volumes = BTreeSet::from_iter(
            copies.filter(|(_, copy)| copy.last != NOTHING).map(|(name, _)| name.as_str()),
        );
        let claims = Vec::from_iter(claims.iter().map(|claim| claim.stored.object.name()));
        format!("{}; {}", claims.join(" "), Vec::from_iter(volumes).join(" "))
    };
    let both = "data-db-0 data-db-1; app_pvc.data-db-0 app_pvc.data-db-1";
    let first = "data-db-0; app_pvc.data-db-0";
    assert_eq!(after(&[apply(Kind::Database, 0, 2); 2]), both);
    assert_eq!(after(&[Kubectl::DeleteClaim { ordinal: 1 }]), both, "its pod still uses it");
    assert_eq!(after(&[apply(Kind::Database, 0, 1)]), first);
    let reset = [apply(Kind::Database, 0, 0), Kubectl::DeleteClaim { ordinal: 0 }];
    assert_eq!(after(&reset), "; ", "no pod uses it");
    assert_eq!(after(&[apply(Kind::Database, 0, 1)]), first);
    assert_eq!(
        after(&[Kubectl::Delete { kind: Kind::Database }]),
        first,
        "a claim outlives its workload"
    );
    assert_eq!(after(&[Kubectl::DeleteClaim { ordinal: 0 }]), "; ");
    script.done();
}

#[test]
fn a_deleted_claim_stays_while_its_pod_is_pending() {
    let mut script = Script::with(&RunSpec::plain(4302, 1));
    script.pass(10);
    script.availability(h(0), h(0), "drain");
    let database = apply(Kind::Database, 0, 1);
    for request in [database, database, Kubectl::DeleteClaim { ordinal: 0 }, Kubectl::Sweep] {
        script.run.operators.kubectl(&mut script.run.world, h(0), request);
        script.pass(5);
    }
    let claims = stored_claims(script.run.core(h(0)).node());
    assert_eq!(
        Vec::from_iter(claims.iter().map(|claim| claim.stored.deleted_ms.is_some())),
        [true]
    );
}

#[test]
fn a_pod_is_terminating_under_its_own_uid_until_its_container_has_stopped() {
    let mut spec = RunSpec::plain(4303, 1);
    spec.engine.stop = (Span::secs(20), Span::secs(20));
    let mut script = Script::with(&spec);
    script.pass(10);
    deploy(&mut script, Kind::StatefulSet, 1);
    // The uid of each pod, and whether it is terminating.
    let pods = |script: &Script| {
        let node = script.run.core(h(0)).node();
        let all = view::list(Resource::known("Pod"), &state(node, Resource::known("Pod")));
        let all = all.iter().map(|pod| &pod["metadata"]);
        Vec::from_iter(
            all.map(|metadata| (metadata["uid"].clone(), metadata["deletionTimestamp"].is_set())),
        )
    };
    for (request, remaining) in [(Kubectl::DeletePod, 1), (apply(Kind::StatefulSet, 0, 0), 0)] {
        let [(uid, false)] = &pods(&script)[..] else { panic!("{:?}", pods(&script)) };
        script.run.operators.kubectl(&mut script.run.world, h(0), request);
        for _ in 0..15 {
            script.pass(1);
            assert_eq!(pods(&script), [(uid.clone(), true)], "{request:?}");
        }
        script.pass(30);
        assert_eq!(pods(&script).iter().filter(|pod| pod.0 != *uid).count(), remaining);
        assert_eq!(pods(&script).len(), remaining);
    }
    script.done();
}

#[test]
fn the_check_of_pods_detects_a_wrong_order_and_a_replaced_pod() {
    let mut schedule = Schedule::generate(5, &Profile::only(Workload::Kubernetes, 3, 60));
    let objects =
        [(Kind::ConfigMap, 0), (Kind::ConfigMap, 0), (Kind::Deployment, 3), (Kind::StatefulSet, 4)];
    let step = |(at_ms, (kind, tag))| RunStep {
        at_ms,
        action: StepAction::Operator { on: 0, act: OperatorAction::Kubectl(apply(kind, tag, 2)) },
    };
    schedule.steps = (20_000..).step_by(2_000).zip(objects).map(step).collect();
    let mutants = [
        (Mutation::StartsSidecarsLast, "out of order"),
        (Mutation::ReplacesPods, "has ended with one of its containers"),
    ];
    assert_mutants_detected(&schedule, &mutants);
}
