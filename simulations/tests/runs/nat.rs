//! Hosts behind NAT: the paths that they find, the loss of relays, clones, and a mutant for each check.

use membership::member::MemberState;
use shoal_model::io::command::Command;
use simulations::kernel::time::Span;
use simulations::models::nat::NatKind::{self, Cone, Symmetric};
use simulations::models::nat::Site;
use simulations::run::faults::{Fault, Kind};
use simulations::run::operators::{OperatorAction, ServiceParams};
use simulations::workloads::schedule::{Profile, Schedule, Workload};
use simulations::workloads::script::{Script, h};
use simulations::world::paths::PathBug;

use crate::harness::{NONE, assert_detected, check_names, heal_and_check, real};

/// Starts `public` hosts, followed by those of the sites. All sites use the same private addresses.
fn cluster(public: usize, sites: &[(NatKind, &[u32])], bug: Option<PathBug>) -> Script {
    let sites: Vec<Site> = sites
        .iter()
        .map(|(nat, hosts)| Site { nat: *nat, subnet: 0, hosts: hosts.to_vec() })
        .collect();
    let private: usize = sites.iter().map(|site| site.hosts.len()).sum();
    let mut script = Script::unformed(7_400, public + private, real());
    script.run.world.set_sites(&sites);
    script.run.world.paths.bug = bug;
    script.pass(10);
    script
}

fn inject(script: &mut Script, kind: Kind, host: u32) {
    assert!(script.run.inject(&Fault { kind, hosts: vec![host], lasts_ms: 100_000, amount: 0 }));
}

#[test]
fn only_symmetric_nat_needs_a_relay_and_its_loss_is_a_partition() {
    let mut script = cluster(1, &[(Cone, &[1]), (Cone, &[2]), (Symmetric, &[3, 4])], None);
    let world = &script.run.world;
    let mut pairs = world.active_pairs();
    assert!(pairs.iter().all(|(a, b)| world.has_path(*a, *b)));
    pairs.retain(|(a, b)| !world.has_direct_path(*a, *b));
    assert_eq!(pairs, [(h(1), h(3)), (h(1), h(4)), (h(2), h(3)), (h(2), h(4))]);

    script.crash(h(0));
    script.pass(60);
    assert_eq!(script.run.checks.truth.partition_sizes, [2, 2]);
    assert_eq!(script.state_of(h(1), h(3)), Some(MemberState::Down));

    // A new hole cannot be punched without a third member.
    inject(&mut script, Kind::AddressChange, 1);
    script.pass(30);
    assert_eq!(script.run.checks.truth.partition_sizes, [1, 1, 2]);
    assert_eq!(heal_and_check(script.run), NONE);
}

#[test]
fn the_crash_of_one_of_two_relays_disturbs_no_other_host() {
    let mut script = cluster(2, &[(Symmetric, &[2]), (Symmetric, &[3])], None);
    script.create_web(4);
    script.pass(30);
    let before = [2, 3].map(|host| (h(host), script.running(h(host))));
    let Some(relay) = script.run.world.relay_between(h(2), h(3)) else { panic!("not relayed") };
    script.crash(relay);
    script.run.pass(Span::secs(3));
    assert!(script.run.world.has_path(h(2), h(3)));
    script.pass(20);
    assert!(before.iter().all(|(host, tasks)| tasks.is_subset(&script.running(*host))));
    script.done();
}

fn removal(script: &Script, host: u32, allow_partition: bool) -> Command {
    Command::RemoveNode { id: script.id(h(host)), force: true, allow_partition }
}

#[test]
fn a_member_that_is_down_is_not_stranded_by_the_revocation_of_the_only_public_host() {
    let mut script = cluster(1, &[(Cone, &[1]), (Cone, &[2])], None);
    script.run.revoke(h(0));
    script.done();
}

#[test]
fn the_last_public_host_is_removed_only_if_a_partition_is_allowed() {
    let mut script = cluster(2, &[(Cone, &[2]), (Cone, &[3])], None);
    script.command(h(2), removal(&script, 1, false)).expect("another public host remains");
    script.pass(10);
    let refusal = script.command(h(2), removal(&script, 0, false)).unwrap_err().message;
    assert!(refusal.contains("would cut host-3 off"), "{refusal}");
    let refusal = script.command(h(0), Command::Leave { force: false }).unwrap_err().message;
    assert!(refusal.contains("--allow-partition host-0"), "{refusal}");
    script.command(h(2), removal(&script, 0, true)).expect("the partition is allowed");
}

#[test]
fn a_single_site_needs_no_public_host() {
    let mut script = cluster(1, &[(Symmetric, &[1, 2, 3])], None);
    script.crash(h(3));
    script.pass(30);
    script.command(h(1), removal(&script, 0, false)).expect("the others share a LAN");
}

/// The empty site only enables the path selection.
#[test]
fn public_hosts_relay_around_a_cut_link_and_outlast_the_relay_once_it_has_healed() {
    let mut script = cluster(3, &[(Cone, &[])], None);
    let cut = Fault { kind: Kind::Bridge, hosts: vec![0, 1], lasts_ms: 95_000, amount: 0 };
    assert!(script.run.inject(&cut));
    script.pass(120);
    assert_eq!(script.run.world.relay_between(h(1), h(2)), Some(h(0)));
    script.crash(h(0));
    script.pass(10);
    assert!(script.run.world.has_direct_path(h(1), h(2)));
    script.done();
}

#[test]
fn checker_detects_paths_that_are_not_found_or_not_replaced() {
    let run = |nat, bug| heal_and_check(cluster(2, &[(nat, &[2]), (nat, &[3])], bug).run);
    assert_eq!(run(Cone, None), NONE);
    assert_eq!(run(Symmetric, None), NONE);
    assert_detected(run(Cone, Some(PathBug::NeverPunches)), "paths");
    assert_detected(run(Symmetric, Some(PathBug::NeverDialsThroughRelays)), "paths");
    assert_detected(run(Symmetric, Some(PathBug::IgnoresSilence)), "rerouting");
}

#[test]
fn checker_detects_a_verdict_after_an_address_change() {
    let run = |bug| {
        let mut script = cluster(2, &[(Cone, &[2])], bug);
        script.pass(30);
        inject(&mut script, Kind::AddressChange, 2);
        script.pass(10);
        check_names(&script.run.finish().violations)
    };
    assert_eq!(run(None), NONE);
    assert_detected(run(Some(PathBug::KeepsOldAddresses)), "verdicts");
}

#[test]
fn checker_detects_a_missing_path_without_a_warning() {
    let run = |bug| {
        let mut script = cluster(1, &[(Symmetric, &[1]), (Cone, &[2])], bug);
        inject(&mut script, Kind::RelayRefusal, 0);
        script.pass(80);
        check_names(&script.run.finish().violations)
    };
    assert_eq!(run(None), NONE);
    assert_detected(run(Some(PathBug::ReportsClosedPaths)), "path warnings");
}

/// Each side of the partition has two of the three identities, and the clone has its original's address and hardware.
#[test]
fn a_clone_behind_another_router_does_not_give_a_fenced_volume_two_writers() {
    let run = |bug| {
        let mut script = cluster(2, &[(Cone, &[2]), (Cone, &[3])], bug);
        script.crash(h(3));
        script.pass(10);
        let spare = script.id(h(3));
        script.run.operators.remove_node(&mut script.run.world, h(0), spare);
        script.availability(h(0), h(2), "drain");
        script.pass(10);
        let partition = Some("fenced".to_owned());
        let draft = ServiceParams { partition, copies: 2, ..ServiceParams::web(2) };
        let create = OperatorAction::Create { service: 400, draft };
        assert!(script.run.operators.act(&mut script.run.world, 0, &create));
        script.pass(60);
        script.run.world.clone_node(h(2), h(3));
        script.isolate(&[h(0), h(3)]);
        script.pass(120);
        check_names(&script.run.finish().violations)
    };
    assert!(!run(None).contains(&"fenced data"));
    assert_detected(run(Some(PathBug::OmitsRouterFromFingerprint)), "fenced data");
}

#[test]
fn a_schedule_with_sites_replays_from_its_text() -> Result<(), Box<dyn std::error::Error>> {
    let schedule = Schedule::generate(3, &Profile::only(Workload::Nat, 3, 90));
    let loaded: Schedule = toml::from_str(&schedule.text()?)?;
    let trace = schedule.run(false, real()).trace;
    assert_eq!(loaded.run(false, real()).trace, trace);
    assert_ne!(Schedule { sites: Vec::new(), ..loaded }.run(false, real()).trace, trace);
    Ok(())
}

#[test]
fn a_path_that_is_not_yet_reported_as_missing_does_not_allow_a_removal() {
    let mut script = Script::unformed(7_400, 3, real());
    let sites = [1, 2].map(|host| Site { nat: Symmetric, subnet: 0, hosts: vec![host] });
    script.run.world.set_sites(&sites);
    script.run.pass(Span::ms(1));
    inject(&mut script, Kind::RelayRefusal, 0);
    script.pass(20);
    let refusal = script.command(h(1), removal(&script, 0, false)).unwrap_err().message;
    assert!(refusal.contains("not known yet whether host-2 can reach"), "{refusal}");
    script.pass(45);
    let refusal = script.command(h(1), removal(&script, 0, false)).unwrap_err().message;
    assert!(refusal.contains("would cut host-2 off"), "{refusal}");
}
