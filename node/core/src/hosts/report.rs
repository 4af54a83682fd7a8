//! Describes the provisioned hosts and their problems to operators.

use membership::time::Wall;
use shoal_model::io::Notice;
use shoal_model::io::hosts::{HostsInfo, LABEL, ProvisionedHostInfo};
use shoal_model::reason::ProvisionReason;

use super::stored::{self, HostStage, HostsRecord};
use super::{inventory, member_named, provisioner};
use crate::view::View;

pub(super) fn problems(record: &HostsRecord) -> Notice {
    let failure =
        record.error.iter().map(|reason| format!("cannot provision hosts: {reason}. Retrying"));
    let kept =
        record.hosts.iter().filter(|(_, entry)| entry.reason == ProvisionReason::KeptForData);
    let texts = failure
        .chain(kept.map(|(name, entry)| {
            format!("provisioned host {name}: {}, and the host is then deleted", entry.reason)
        }))
        .collect();
    Notice::Problems { about: "host provisioning".into(), texts }
}

pub(crate) fn provisioned_hosts(view: &View) -> HostsInfo {
    let body = HostsRecord::read(view.registers());
    let provisioner = provisioner(view);
    let known = provisioner.and_then(|id| view.members().get(id));
    let label = known.and_then(|known| known.profile.as_ref()?.labels.get(LABEL).cloned());
    let info = |(name, entry): (&String, &stored::HostEntry)| ProvisionedHostInfo {
        name: name.clone(),
        state: match entry.stage {
            HostStage::Desired if member_named(view, name).is_some() => "here",
            HostStage::Desired => "ordered",
            HostStage::Leaving => "leaving",
            HostStage::Gone => "gone",
        },
        since: Wall(entry.since_ms),
        reason: describe(view, entry),
    };
    let hosts = body.hosts.iter().map(info).collect();
    HostsInfo { provisioner, range: label, hosts, error: body.error }
}

/// The reason for a host's stage, with the volumes that keep it from being deleted.
fn describe(view: &View, entry: &stored::HostEntry) -> String {
    let inventory = entry.node.map(|id| inventory::of_provisioned(view, id)).unwrap_or_default();
    if !inventory.may_have_local_data() || entry.stage == HostStage::Gone {
        return entry.reason.to_string();
    }
    if inventory.local.is_empty() {
        return format!("{}; it stays until it has listed its volumes", entry.reason);
    }
    let volumes = Vec::from_iter(inventory.local).join(", ");
    format!("{}; it stays for the volumes {volumes}", entry.reason)
}
