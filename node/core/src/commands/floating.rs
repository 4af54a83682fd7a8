//! Commands that add and remove floating addresses.

use std::net::{IpAddr, Ipv4Addr};

use membership::record::Record;
use membership::time::Now;
use placement::Constraint;
use shoal_model::io::command::{CommandError, Outcome, conflict, done, invalid, not_found};
use shoal_model::io::floating::AddressChange;
use shoal_model::spec::floating::{Address, AddressSpec};

use crate::commands::drafter::Drafter;
use crate::records::json_body;
use crate::view::View;

/// Each address costs one ARP packet per second, and switches with ARP inspection limit their rate.
const MAX_ADDRESSES: usize = 8;
const MAX_CONSTRAINT_BYTES: usize = 1_024;

impl Drafter<'_> {
    pub(super) fn change_address(&mut self, change: AddressChange, now: Now) -> Outcome {
        let view = &self.env.view;
        let (key, body) = match change {
            AddressChange::Put { address, constraints } => {
                let spec = AddressSpec {
                    v: 1,
                    retries: count_retries(view, &address),
                    address,
                    constraints,
                    is_paused: false,
                    used_by: None,
                };
                check_spec(view, &spec)?;
                (spec.address.key(), json_body(&spec)?)
            }
            AddressChange::Remove { address } => {
                let name = address.trim_end_matches('.').to_ascii_lowercase();
                let mut specs = view.access().addresses.iter();
                let Some(spec) = specs.find(|spec| spec.address.to_string() == name) else {
                    return Err(not_found(format!(
                        "there is no floating address {address:?}: `shoal address ls` lists them"
                    )));
                };
                (spec.address.key(), None)
            }
        };
        Ok((Vec::from_iter(self.draft(key.kind, key.id, body, now)?), done()))
    }
}

/// Adding an address again is a retry if a candidate has a problem. Otherwise it must change nothing.
fn count_retries(view: &View, address: &Address) -> u32 {
    let stored = view.access().addresses.iter().find(|spec| spec.address == *address);
    let mut candidates = view.live_candidacies(address).map(|(_, host)| host);
    let has_problem =
        candidates.any(|host| host.is_failing || host.is_eligible() && host.problem.is_some());
    stored.map_or(0, |spec| spec.retries.wrapping_add(u32::from(has_problem)))
}

fn check_spec(view: &View, spec: &AddressSpec) -> Result<(), CommandError> {
    if spec.constraints.iter().map(String::len).sum::<usize>() > MAX_CONSTRAINT_BYTES {
        return Err(invalid(format!(
            "the constraints are longer than {MAX_CONSTRAINT_BYTES} bytes"
        )));
    }
    for text in &spec.constraints {
        Constraint::parse(text)
            .map_err(|error| invalid(format!("invalid constraint {text:?}: {error}")))?;
    }
    let others =
        view.access().addresses.iter().filter(|other| other.address.key() != spec.address.key());
    if others.count() >= MAX_ADDRESSES {
        return Err(conflict(format!(
            "a cluster can have at most {MAX_ADDRESSES} floating addresses"
        )));
    }
    spec.address.ip().map_or(Ok(()), |ip| check_unused(view, ip))
}

fn check_unused(view: &View, ip: Ipv4Addr) -> Result<(), CommandError> {
    for (id, member) in view.members().iter().filter(|(_, member)| member.belongs()) {
        if member.addr().is_some_and(|addr| addr.ip() == IpAddr::V4(ip)) {
            return Err(conflict(format!(
                "{ip} is the address of member {}: choose one that no machine uses",
                view.node_name(id)
            )));
        }
    }
    if let Some(network) = view.networks().iter().find(|network| network.subnet.contains(ip)) {
        return Err(conflict(format!(
            "{ip} is in the subnet {} of network {}: choose an address of the hosts' own network",
            network.subnet, network.name
        )));
    }
    Ok(())
}

/// Pauses the addresses among restored records. The new cluster may be a drill, and would take the original's clients.
pub(super) fn pause_addresses(records: &mut [Record]) -> Result<(), CommandError> {
    for record in records {
        if let Some(spec) = AddressSpec::decode(record) {
            record.body = json_body(&AddressSpec { is_paused: true, used_by: None, ..spec })?;
        }
    }
    Ok(())
}
