//! The subsystems that have a say in every all-clear.
//!
//! Each answers four questions in an exhaustive `match`, so that a new one cannot skip any:
//!
//! - [`Subsystem::duties`] decides whether a drained host is safe to reboot, and whether an idle one may be deleted.
//! - [`Subsystem::work_in_progress`] decides whether an upgrade may restart a host's node.
//! - `Subsystem::plan_notes`, in `what_if`, feeds `shoal plan`.
//! - `Subsystem::warnings`, in `query`, feeds `shoal status` and `shoal doctor`.

use std::collections::BTreeSet;

use membership::id::NodeId;
use membership::time::Wall;
use shoal_model::io::floating::{Candidacy, Role};
use shoal_model::spec::Partition;
use shoal_model::spec::floating::Address;

use crate::backups::BackupTarget;
use crate::backups::series::Series;
use crate::desired::operations::read_operations;
use crate::desired::releases::read_all_releases;
use crate::view::View;
use crate::view::floating::dns_records;
use crate::view::relays::RelayMap;

macro_rules! subsystems {
    ($($name:ident),*) => {
        #[derive(Clone, Copy, Debug)]
        pub(crate) enum Subsystem { $($name),* }

        impl Subsystem {
            /// In the order of their warnings.
            pub(crate) const ALL: &[Self] = &[$(Self::$name),*];
        }
    };
}

subsystems!(
    ClientLeases,
    Operations,
    Releases,
    Routes,
    Networks,
    Volumes,
    Relays,
    Notifications,
    Addresses,
    Services,
    MemberGroups,
    Backups,
    Certificates
);

/// Describes what would be interrupted if the host went away now, apart from its tasks and volumes.
pub(crate) fn duties_of(view: &View, host: NodeId, wall: Wall) -> Vec<String> {
    Subsystem::ALL.iter().flat_map(|subsystem| subsystem.duties(view, host, wall)).collect()
}

/// Describes the work that a restart of the host's node would interrupt, and that ends by itself.
pub(crate) fn work_in_progress_on(view: &View, host: NodeId, wall: Wall) -> Vec<String> {
    Subsystem::ALL
        .iter()
        .flat_map(|subsystem| subsystem.work_in_progress(view, host, wall))
        .collect()
}

impl Subsystem {
    #[allow(clippy::match_same_arms, reason = "the arms have different reasons")]
    fn work_in_progress(self, view: &View, host: NodeId, wall: Wall) -> Vec<String> {
        match self {
            Self::Backups => describe_backups(view, host, wall),
            Self::ClientLeases => describe_client_leases(view, host, wall),
            // While its node restarts, a member has no DNS, and is not restarted if it exits.
            Self::MemberGroups => view.unready_members_beside(host, wall),
            // While they run, they hold a client lease.
            Self::Operations | Self::Releases => Vec::new(),
            // A stopping node hands its addresses over and extends its leases. Tasks keep running.
            Self::Addresses | Self::Volumes | Self::Services => Vec::new(),
            // Their traffic never ends, so waiting would not help.
            Self::Relays | Self::Routes | Self::Networks => Vec::new(),
            // They are retried.
            Self::Notifications | Self::Certificates => Vec::new(),
        }
    }

    #[allow(clippy::match_same_arms, reason = "the arms have different reasons")]
    fn duties(self, view: &View, host: NodeId, wall: Wall) -> Vec<String> {
        match self {
            Self::Addresses => {
                let specs = view.access().addresses.iter();
                specs.filter_map(|spec| describe_address(view, host, &spec.address)).collect()
            }
            Self::Backups => describe_backups(view, host, wall),
            Self::Relays => Vec::from_iter(describe_relaying(view, host)),
            Self::MemberGroups if view.is_drain_unsettled(host, wall) => {
                vec![
                    "the hosts of the other members of its groups may be drained at the same time"
                        .to_owned(),
                ]
            }
            Self::MemberGroups => view.reboot_obstacles(host, wall),
            // The callers wait for these themselves, because a deletion needs more than a reboot. A task stays until its
            // successor's host has the image.
            Self::Services | Self::Volumes => Vec::new(),
            // Every host has these.
            Self::Routes | Self::Networks => Vec::new(),
            Self::ClientLeases => describe_client_leases(view, host, wall),
            // While they run, they hold a client lease.
            Self::Operations | Self::Releases => Vec::new(),
            // Their progress is in the records, from which another member continues.
            Self::Notifications | Self::Certificates => Vec::new(),
        }
    }
}

/// Describes the work that a client's command holds a lease on, if it may depend on the host.
fn describe_client_leases(view: &View, host: NodeId, wall: Wall) -> Vec<String> {
    // The clients of releases and operations may be connected to any node.
    let releases = read_all_releases(view.registers()).into_iter();
    let releases = releases.filter(|release| release.is_running(wall));
    let operations = read_operations(view.registers()).into_iter();
    let operations = operations.filter(|record| record.is_running(wall));
    // The job of a one-off container exists for as long as its lease does. Its session passes through two nodes.
    let one_offs = view.services().iter().filter(|job| {
        job.submitted.one_off_node().is_some_and(|client_node| {
            let mut claims = view.claims().slots(job.id).flat_map(|(_, holders)| holders);
            client_node == host || claims.any(|(node, _)| *node == host)
        })
    });
    releases
        .map(|release| release.describe())
        .chain(operations.map(|record| record.operation.description))
        .chain(one_offs.map(|job| format!("the one-off container {}", job.name())))
        .map(|work| format!("{work} is in progress"))
        .collect()
}

/// Describes a floating address that still leads to the host, and why other hosts have not taken it.
fn describe_address(view: &View, host: NodeId, address: &Address) -> Option<String> {
    let (_, own) = view.live_candidacies(address).find(|(id, _)| *id == host)?;
    let others = Vec::from_iter(view.live_candidacies(address).filter(|(id, _)| *id != host));
    let is_needed = own.role == Role::Holder
        || matches!(address, Address::Dns(_)) && may_be_listed(own, &others);
    if !is_needed {
        return None;
    }
    let mut text = format!("floating address {address} still leads to {}", view.node_name(host));
    if others.iter().all(|(_, other)| !other.is_eligible()) {
        text += ": no other host can take it";
    }
    for (id, other) in others.iter().filter(|(_, other)| other.is_eligible() || other.is_failing) {
        let name = view.node_name(*id);
        text.extend(other.problem.iter().map(|problem| format!("; on {name}: {problem}")));
    }
    Some(text)
}

/// Whether DNS should list the host, or no other host has been able to remove it.
fn may_be_listed(own: &Candidacy, others: &[(NodeId, &Candidacy)]) -> bool {
    let others = || others.iter().map(|(_, other)| *other);
    let is_published = others().any(|other| other.role == Role::Holder && other.problem.is_none());
    own.is_eligible()
        && (!is_published || dns_records(others().chain([own])) != dns_records(others()))
}

fn describe_backups(view: &View, host: NodeId, wall: Wall) -> Vec<String> {
    let running = running_backups(view, wall).into_iter();
    running.filter(|(taker, _)| *taker == host).map(|(_, text)| text).collect()
}

/// Describes each backup in progress, with the host that takes it.
pub(crate) fn running_backups(view: &View, wall: Wall) -> Vec<(NodeId, String)> {
    let mut running = Vec::new();
    for target in BackupTarget::all(view.registers()) {
        for series in Series::all(view, &target, wall) {
            if let Some(attempt) = series.running(view, wall) {
                let (name, target) = (view.node_name(attempt.host), &target.settings.name);
                let text = format!("{name} is taking the backup of {} to {target}", series.name);
                running.push((attempt.host, text));
            }
        }
    }
    running
}

/// Describes a host whose loss would split the members, because it is their only relay. That matters only if a `fenced`
/// service exists, since only those stop in a network partition.
fn describe_relaying(view: &View, host: NodeId) -> Option<String> {
    let relays = RelayMap::of(view);
    if relays.indirect.is_empty() {
        return None;
    }
    let fenced = view.services().iter().find(|service| {
        service.active().is_some_and(|spec| {
            spec.partition == Partition::Fenced
                && spec.replicas > 0
                && !(spec.has_tie_breaker && spec.mode.is_job())
        })
    })?;
    let live = view.members().iter().filter(|(id, member)| {
        member.is_member() && member.state.holds_claims() && view.pool_of(*id).is_none()
    });
    let mut members = BTreeSet::from_iter(live.map(|(id, _)| id));
    let before = relays.components(members.clone()).len();
    members.remove(&host);
    (relays.components(members).len() > before).then(|| {
        format!(
            "{} is the only relay between other members, and {} is fenced and may stop without it",
            view.node_name(host),
            fenced.name()
        )
    })
}
