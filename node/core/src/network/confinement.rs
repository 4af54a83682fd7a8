//! Builds the [confinement](shoal_model::io::network::confinement) of namespaces for this host, and reports its gaps.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use membership::id::{NetworkId, NodeId};
use membership::member::Profile;
use shoal_model::access::allowance::AllowanceKind;
use shoal_model::io::floating::Role;
use shoal_model::io::network::config::Network;
use shoal_model::io::network::confinement::{ConfinedNamespace, Confinement};
use shoal_model::io::problem::{Problem, ProblemKind};
use shoal_model::slot::{Protocol, TaskState};
use shoal_model::spec::routes::PORTS_LABEL;
use shoal_model::spec::twin;

use crate::env::Env;
use crate::network::build::live_endpoints;
use crate::tasks::Tasks;
use crate::tasks::start::TaskSpec;
use crate::view::View;

/// Lists the tasks of confined namespaces by address, and the ports of the hosts that stay open to those tasks.
pub(super) fn build(
    env: &Env,
    tasks: &Tasks,
    networks: &BTreeMap<NetworkId, Network>,
) -> Confinement {
    let mut confinement = Confinement::default();
    for id in networks.keys() {
        if env.view.networks().get(*id).is_some_and(|known| twin::is_isolated(known.spec.fields()))
        {
            confinement.isolated_networks.insert(*id);
        }
    }
    for namespace in env.view.access().namespaces.confined() {
        let confined = confinement.namespaces.entry(namespace.name.clone()).or_default();
        confined.host_ports = namespace.host_ports();
        confined.allows_metadata = namespace.allows(AllowanceKind::Metadata, "");
    }
    if confinement.namespaces.is_empty() {
        return confinement;
    }
    let mut host_mode = host_mode_ports(&env.view);
    for (id, member) in env.view.members().iter().filter(|(_, member)| member.belongs()) {
        let mut ports = host_mode.remove(&id).unwrap_or_default();
        ports.extend(member.profile.iter().flat_map(http_ports).map(|port| (Protocol::Tcp, port)));
        if let Some(IpAddr::V4(address)) = member.addr().map(|addr| addr.ip().to_canonical()) {
            confinement.hosts.entry(address).or_default().extend(&ports);
        }
        if id == env.me {
            confinement.own_ports = ports;
        }
    }
    add_floating_addresses(&env.view, &mut confinement);
    for service in env.view.services().iter() {
        let Some(confined) = owner(&mut confinement, &env.view, service.name()) else { continue };
        let all = live_endpoints(env, service.id).flat_map(|(_, endpoint)| &endpoint.addresses);
        let here = all.filter(|(network, _)| networks.contains_key(network));
        confined.addresses.extend(here.map(|(_, address)| address));
        if TaskSpec::of(service).is_some_and(|task_spec| task_spec.has_no_network()) {
            confinement.bridged_services.insert(service.name().to_owned());
        }
    }
    // A local task stays confined for as long as it has its addresses, even if its service has been removed.
    let running = tasks
        .slots()
        .iter()
        .flat_map(|(slot_id, own)| own.runs().map(move |run| (slot_id.service, &run.addresses)));
    let stopping = tasks.stopping().values().map(|task| (task.slot_id.service, &task.addresses));
    for (service, addresses) in running.chain(stopping) {
        if let Some(name) = tasks.service_name(service)
            && let Some(confined) = owner(&mut confinement, &env.view, name)
        {
            confined.addresses.extend(addresses.iter().map(|(_, address)| address));
        }
    }
    confinement
}

/// A floating address leads to a host, so only its holder's HTTP ports are open besides the published ones.
fn add_floating_addresses(view: &View, confinement: &mut Confinement) {
    for spec in &view.access().addresses {
        let Some(ip) = spec.address.ip() else { continue };
        let holders =
            view.live_candidacies(&spec.address).filter(|(_, host)| host.role == Role::Holder);
        let ports = holders.filter_map(|(id, _)| view.members().profile(id)).flat_map(http_ports);
        confinement.hosts.entry(ip).or_default().extend(ports.map(|port| (Protocol::Tcp, port)));
    }
}

/// The entry of the namespace that the service belongs to. `None` if it is in no confined namespace.
fn owner<'a>(
    confinement: &'a mut Confinement,
    view: &View,
    service: &str,
) -> Option<&'a mut ConfinedNamespace> {
    confinement.namespaces.get_mut(&view.access().namespaces.owner(service)?.name)
}

/// The ports that the engines have bound for running tasks. On other hosts, the same number may be a host process's.
fn host_mode_ports(view: &View) -> BTreeMap<NodeId, BTreeSet<(Protocol, u16)>> {
    let mut by_node: BTreeMap<NodeId, BTreeSet<(Protocol, u16)>> = BTreeMap::new();
    for service in view.services().ids().filter(|id| view.has_host_ports(*id)) {
        for (node, claim) in view.claims().slots(service).flat_map(|(_, holders)| holders) {
            if matches!(claim.task.state, TaskState::Starting | TaskState::Running) {
                let ports = claim.task.ports.iter().map(|port| (port.protocol, port.published));
                by_node.entry(*node).or_default().extend(ports);
            }
        }
    }
    by_node
}

fn http_ports(profile: &Profile) -> Vec<u16> {
    let ports = profile.labels.get(PORTS_LABEL).into_iter().flat_map(|ports| ports.split(','));
    ports.filter_map(|port| port.parse().ok()).collect()
}

pub(crate) fn unconfined_warning(name: &str) -> String {
    format!(
        "namespace {name} is unconfined: its tasks can reach the hosts' own ports, a cloud's metadata service, and other teams' tasks on the default bridge and the ingress network. Run `shoal namespace update {name} --deny unconfined`, with `--allow host-ports=PORT` or `--allow metadata` for what they need"
    )
}

/// Describes where the networks of namespaces are not isolated.
pub(crate) fn warnings(view: &View) -> Vec<Problem> {
    let namespaces = &view.access().namespaces;
    let unconfined = namespaces.iter().filter(|namespace| !namespace.is_confined());
    let warnings = Vec::from_iter(unconfined.map(|namespace| unconfined_warning(&namespace.name)));
    ProblemKind::Namespace.of_cluster(warnings).chain(shadowed_alias_warnings(view)).collect()
}

/// No policy limits the hostnames of an admin's services, and an engine resolves them for the whole ingress network.
fn shadowed_alias_warnings(view: &View) -> Vec<Problem> {
    let services = view.services().iter().filter(|service| service.origin.is_none());
    let (of_teams, of_admins): (Vec<_>, Vec<_>) =
        services.partition(|service| service.namespace.is_some());
    let attachments =
        of_teams.iter().filter_map(|service| service.active()).flat_map(|spec| &spec.networks);
    let aliases = BTreeSet::from_iter(attachments.flat_map(|attachment| &attachment.aliases));
    let shadowing = of_admins.iter().filter_map(|service| {
        let hostname = &service.task_template.container().hostname;
        (service.active()?.uses_routing_mesh() && aliases.contains(hostname)).then(|| {
let summary = format!(
                "its hostname {hostname} is also an alias in a namespace, whose tasks on the ingress network may get this service's address for it"
            );
Problem::of_service(ProblemKind::Network, service.name(), summary).with_remedy("Choose another hostname")
        })
    });
    shadowing.collect()
}
