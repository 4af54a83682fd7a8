//! The router's rules for clones, restricted hosts, port checks and large clusters.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use membership::detector::Timing;
use membership::id::{Incarnation, NodeId};
use membership::paths::redial::{DialSchedule, Endpoints, first_dial_delay};
use membership::paths::{
    Action, Link, Origin, Process, Route, Router, Signal, SignalStep, Support,
};
use membership::time::Instant;
use membership::wire;

const NOW: Instant = Instant(0);
const PROCESS: Process = Process { incarnation: Incarnation(1), instance: 1 };
const FAR: NodeId = NodeId(99);

fn addr(host: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, host], 7))
}

fn direct(host: u8) -> Link {
    Link {
        process: PROCESS,
        advertised: addr(host),
        source: Some(addr(host)),
        support: Support::Full,
    }
}

fn router_with(peers: u8) -> Router {
    let mut router = Router::new(addr(0), &Timing::lan());
    (1..=peers).for_each(|host| router.connected(NOW, NodeId(host.into()), direct(host)));
    router
}

fn selection(process: Process, observed: SocketAddr) -> Signal {
    let origin = Origin { node: FAR, process, advertised: addr(99), observed };
    Signal::Forwarded { origin, step: SignalStep::Select }
}

/// Runs one round of the search for [`FAR`], and returns the members that were asked.
fn search(router: &mut Router, now: Instant) -> Vec<NodeId> {
    router.dial_failed(now, FAR);
    router.tick(now);
    let receiver = |action| match action {
        Action::Send { to, .. } => to,
        other => panic!("{other:?}"),
    };
    router.take_actions().into_iter().map(receiver).collect()
}

#[test]
fn without_nat_the_router_is_idle_and_silent() {
    let mut router = router_with(3);
    router.dialling(NOW, FAR);
    router.sent(NOW, NodeId(1));
    router.tick(Instant(60_000));
    assert!(router.is_idle() && router.take_actions().is_empty());
}

#[test]
fn a_search_starts_outside_the_nat_and_reaches_every_candidate() {
    let mut router = router_with(20);
    router.receive(NOW, NodeId(17), Signal::Observed(addr(200)));
    let rounds = [0, 1000, 2000].map(|now| search(&mut router, Instant(now)));
    assert_eq!((rounds[0][0], rounds[0].len()), (NodeId(17), 8));
    assert_eq!(rounds.iter().flatten().collect::<BTreeSet<_>>().len(), 20);
}

#[test]
fn restricted_hosts_take_no_part_in_relaying() {
    let mut router = router_with(1);
    router.connected(NOW, NodeId(2), Link { support: Support::Restricted, ..direct(2) });
    router.receive(NOW, NodeId(1), Signal::Forward { to: NodeId(2), step: SignalStep::Probe });
    router.receive(NOW, NodeId(2), Signal::Forward { to: NodeId(1), step: SignalStep::Probe });
    router.receive(NOW, NodeId(2), selection(PROCESS, addr(200)));
    assert_eq!(search(&mut router, NOW), [NodeId(1)]);
}

#[test]
fn without_nat_a_relay_is_the_second_choice_and_keeps_the_port_check() {
    let mut router = router_with(1);
    let origin = Origin { node: FAR, process: PROCESS, advertised: addr(99), observed: addr(99) };
    router.dial_failed(NOW, FAR);
    let dials_relay = [NOW, Instant(1000)].map(|now| {
        router.tick(now);
        router.receive(now, NodeId(1), Signal::Forwarded { origin, step: SignalStep::Reply });
        router.take_actions().contains(&Action::DialRelayed { peer: FAR })
    });
    assert_eq!(dials_relay, [false, true]);
    router.connected(Instant(1000), FAR, Link { source: None, ..direct(99) });
    assert_eq!(router.port_check_address(FAR, addr(99)), Some(addr(99)));
}

#[test]
fn a_clone_does_not_divert_a_relayed_path() {
    let mut router = router_with(2);
    router.receive(NOW, NodeId(1), selection(PROCESS, addr(200)));
    router.connected(NOW, FAR, Link { source: None, ..direct(99) });
    router.receive(NOW, NodeId(2), selection(Process { instance: 2, ..PROCESS }, addr(201)));
    let path = router.path(FAR).unwrap();
    assert_eq!((path.route, path.observed), (Route::Relayed(NodeId(1)), addr(200)));
}

fn assert_redials_after_400_ms(mut router: Router) {
    router.take_actions();
    router.sent(NOW, FAR);
    router.tick(Instant(400));
    assert!(router.take_actions().contains(&Action::DialDirect { peer: FAR, addr: addr(99) }));
}

#[test]
fn a_peer_whose_relay_fails_is_dialled_directly() {
    let mut router = router_with(1);
    router.receive(NOW, NodeId(1), selection(PROCESS, addr(99)));
    router.connected(NOW, FAR, Link { source: None, ..direct(99) });
    assert_redials_after_400_ms(router);
}

#[test]
fn a_node_behind_nat_redials_a_silent_public_peer_before_a_verdict() {
    let mut router = router_with(0);
    router.connected(NOW, FAR, direct(99));
    router.receive(NOW, FAR, Signal::Observed(addr(200)));
    assert_redials_after_400_ms(router);
}

#[test]
fn punching_asks_a_neighbour_only_if_no_public_member_replies() {
    let mut router = router_with(2);
    router.receive(NOW, NodeId(2), Signal::Observed(addr(200)));
    router.receive(NOW, NodeId(1), selection(PROCESS, addr(201)));
    router.connected(NOW, FAR, Link { source: None, ..direct(99) });
    router.take_actions();
    assert_eq!(search(&mut router, Instant(1000)), [NodeId(2)]);
    assert_eq!(search(&mut router, Instant(1400)), [NodeId(2), NodeId(1)]);
}

#[test]
fn the_port_check_goes_only_to_the_members_own_host() {
    let mut router = router_with(1);
    let unseen = [0, 1, 99].map(|host| router.port_check_address(FAR, addr(host)));
    assert_eq!(unseen, [None, None, Some(addr(99))]);
    router.connected(NOW, FAR, Link { source: Some(addr(200)), ..direct(99) });
    assert_eq!(router.port_check_address(FAR, addr(99)), None);
    router.receive(NOW, FAR, Signal::Local(addr(200)));
    router.disconnected(FAR);
    assert_eq!(router.port_check_address(FAR, addr(99)), Some(addr(200)));
}

#[test]
fn established_members_leave_dialling_to_a_new_one_until_it_has_connected() {
    let secs = Duration::from_secs;
    let delay = |(connections, age)| first_dial_delay(connections, secs(age), u16::MAX).as_secs();
    assert_eq!([(16, 999), (100, 0), (100, 50), (100, 999)].map(delay), [0, 20, 50, 200]);

    let mut schedule = DialSchedule::default();
    schedule.defer(secs(0), secs(200));
    assert!(schedule.expedite(secs(1)) && schedule.delayed_until(secs(1)).is_none());
    schedule.dial_failed(secs(4), secs(5), 1, u16::MAX);
    assert_eq!(schedule.delayed_until(secs(4)), Some(secs(204)));
    schedule.connected(Endpoints::of(direct(1), false));
    schedule.dial_failed(secs(9), secs(5), 1, u16::MAX);
    assert_eq!(schedule.delayed_until(secs(10)), None);
}

#[test]
fn the_encoding_of_signals_never_changes() {
    let golden: [(Signal, &[u8]); 6] = [
        (Signal::AddressRequest, &[0]),
        (Signal::Observed(addr(1)), &[1, 0, 10, 0, 0, 1, 7]),
        (Signal::Local(addr(1)), &[2, 0, 10, 0, 0, 1, 7]),
        (Signal::Forward { to: FAR, step: SignalStep::Probe }, &[3, 99, 0]),
        (Signal::Forward { to: FAR, step: SignalStep::Reply }, &[3, 99, 1]),
        (selection(PROCESS, addr(2)), &[4, 99, 1, 1, 0, 10, 0, 0, 99, 7, 0, 10, 0, 0, 2, 7, 2]),
    ];
    for (signal, payload) in golden {
        assert_eq!(wire::encode(&signal).unwrap(), [&[24, 1], payload].concat());
    }
}
