//! A cluster in which one node speaks the protocol of the previous release.

use membership::wire::MIN_PROTOCOL_VERSION;
use simulations::checks::Invariant;
use simulations::checks::mutants::Mutation;
use simulations::metrics::Outcome;
use simulations::models::node_core::CoreFactory;
use simulations::run::faults::follow_up::install_release;
use simulations::workloads::script::{Script, h};

use crate::harness::{check_names, mutated, real, set_env};

/// Downgrades a node, updates a service, loses a host, and upgrades the node again.
fn run_mixed_cluster(factory: CoreFactory) -> Outcome {
    let mut script = Script::unformed(22, 3, factory);
    script.pass(10);
    let id = script.create_web(6);
    install_release(&mut script.run.world, h(2), true);
    script.wait("the profile of the previous release", 60, |script| {
        let mut profiles = script.members(h(0)).into_iter().filter_map(|member| member.profile);
        profiles.any(|profile| profile.protocol_version == MIN_PROTOCOL_VERSION)
    });
    script.pass(20);
    script.update(h(0), id, set_env("V=2")).expect("the update is accepted");
    script.pass(90);
    script.crash(h(1));
    script.pass(60);
    script.boot(h(1));
    script.wait_converged(60);
    script.run.heal();
    script.run.require_liveness();
    script.run.finish()
}

#[test]
fn a_node_of_the_previous_release_can_read_what_the_others_publish() {
    let outcome = run_mixed_cluster(real());
    assert_eq!(outcome.violations, []);
    assert!(outcome.coverage.of(Invariant::PreviousRelease).judged >= 6);
}

#[test]
fn checker_detects_reasons_that_the_previous_release_cannot_read() {
    let outcome = run_mixed_cluster(mutated(Mutation::IgnoresPreviousRelease));
    assert_eq!(check_names(&outcome.violations), ["previous release"]);
}
