//! A host opens the public ports of a Compose project only once they have been confirmed for it.

use membership::record::{Key, Kind};
use serde_json::{Value, json};
use shoal_model::io::command::Command;
use shoal_model::io::problem::texts;
use shoal_model::io::releases::{ReleaseChange, ReleaseKind, ReleaseOutcome, ReleaseStep};
use shoal_model::record_keys;
use shoal_model::slot::Protocol;
use shoal_model::spec::ServiceSpec;
use shoal_model::spec::registry_auth::AuthChange;
use shoal_model::spec::schema::{STACK_LABEL, SubmittedSpec};
use shoal_model::spec::update::WATCH_LABEL;

use crate::harness::{SERVICE, addr, id, now, record};
use crate::host::Host;

fn port(published: u16) -> Value {
    json!({ "Protocol": "udp", "PublishedPort": published, "TargetPort": 53, "PublishMode": "host" })
}

/// The spec that `docker stack deploy` stores.
fn of_swarm() -> Value {
    json!({
        "Name": "shop_dns",
        "Labels": { STACK_LABEL: "shop" },
        "TaskTemplate": { "ContainerSpec": { "Image": "x" } },
        "EndpointSpec": { "Ports": [port(5_353)] },
    })
}

fn of_project() -> Value {
    let mut spec = of_swarm();
    spec["Labels"][WATCH_LABEL] = json!("true");
    spec
}

/// The host's admission is from before protocol 23. Without one, it writes its own.
fn join_anew(mut host: Host) -> Host {
    host.disk.remove(&Key { kind: Kind::Admission, id: id(0).0 });
    host.restart()
}

fn closed(host: &Host) -> Vec<u16> {
    let ports = host.node.network_config().closed_host_ports();
    assert!(ports.iter().all(|(protocol, _)| *protocol == Protocol::Udp));
    ports.into_iter().map(|(_, port)| port).collect()
}

fn confirm(host: &mut Host, spec: &Value, index: usize) {
    let ports = SubmittedSpec::of(spec).public_ports();
    host.command(Command::ConfirmPorts { stack: "shop".into(), ports, hosts: [id(index)].into() });
    host.advance(1_000);
}

#[test]
fn a_port_opens_with_its_confirmation_and_without_a_restart() {
    let mut host = join_anew(Host::new(&of_project()));
    assert_eq!(closed(&host), [5_353]);
    let warnings = texts(&host.node.warnings(now(host.at).wall)).concat();
    assert!(warnings.contains("5353/udp of shop_dns") && warnings.contains("shoal deploy"));

    confirm(&mut host, &of_project(), 1);
    assert_eq!(closed(&host), [5_353], "that was another host");
    let mut other = of_project();
    other["EndpointSpec"]["Ports"] = json!([port(5_354)]);
    confirm(&mut host, &other, 0);
    assert_eq!(closed(&host), [5_353], "that was another port");

    confirm(&mut host, &of_project(), 0);
    assert_eq!((closed(&host), host.starts.len(), host.node.closed_ports()), (vec![], 0, vec![]));
    let mut host = host.restart();
    assert_eq!(closed(&host), [0; 0]);
    host.command(Command::RemoveService { id: SERVICE });
    assert!(host.disk[&record_keys::confirmed_ports("shop")].is_tombstone());
}

#[test]
fn earlier_members_and_the_services_of_the_swarm_api_need_no_confirmation() {
    for host in [Host::new(&of_project()), join_anew(Host::new(&of_swarm()))] {
        assert_eq!((closed(&host), host.node.closed_ports()), (vec![], vec![]));
        assert_eq!(host.node.network_config().host_mode_tasks.len(), 1);
    }
}

#[test]
fn a_project_without_the_label_is_known_by_its_releases() {
    let mut host = Host::new(&of_swarm());
    let (author, origin) = ("ann".to_owned(), "here".to_owned());
    for step in [
        ReleaseStep::Begin { after: 0, kind: ReleaseKind::Deploy, author, origin },
        ReleaseStep::End { outcome: ReleaseOutcome::Succeeded },
    ] {
        host.command(Command::Release(ReleaseChange { stack: "shop".into(), id: 1, step }));
    }
    assert_eq!(closed(&join_anew(host)), [5_353]);
}

#[test]
fn a_confirmation_ends_when_the_host_leaves() {
    let mut host = join_anew(Host::new(&of_project()));
    confirm(&mut host, &of_project(), 0);
    let left = json!({ "v": 1, "state": "left", "name": "host-0", "addr": addr(0), "since_ms": 2 });
    let left = record(Kind::Admission, id(0).0, &left);
    host.disk.insert(left.key, left);
    assert_eq!(host.restart().node.closed_ports().len(), 1);
}

#[test]
fn a_port_that_a_command_adds_opens_unless_a_plan_has_listed_it_for_other_hosts() {
    let mut host = join_anew(Host::new(&of_project()));
    confirm(&mut host, &of_project(), 0);
    let mut planned = of_project();
    planned["EndpointSpec"]["Ports"] = json!([port(5_353), port(5_354)]);
    let listed = host.node.ports_to_confirm("shop", &[ServiceSpec::parse(&planned).unwrap()]);
    assert_eq!(Vec::from_iter(listed[0].ports.iter().map(|port| port.published)), [5_354]);
    // This host has joined after the plan was made.
    confirm(&mut host, &planned, 1);
    host.update(|spec| {
        spec["EndpointSpec"]["Ports"] = json!([port(5_353), port(5_354), port(5_355)])
    });
    host.advance(30_000);
    assert_eq!(closed(&host), [5_354]);
}

#[test]
fn a_deploy_that_goes_back_confirms_nothing() {
    let mut host = join_anew(Host::new(&of_project()));
    host.update(|spec| spec["EndpointSpec"]["Ports"] = json!([]));
    let (version, auth) = (host.view().version, AuthChange::Keep);
    host.command(Command::RevertService { id: SERVICE, version, spec: of_project(), auth });
    assert_eq!(host.node.closed_ports().len(), 1, "{:?}", host.replies);
}
