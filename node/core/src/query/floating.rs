//! The state of floating addresses, and the warnings about them.

use std::collections::BTreeMap;

use membership::member::MemberState;
use shoal_model::io::floating::{AddressInfo, Role};
use shoal_model::io::problem::{Problem, ProblemKind, Subject};
use shoal_model::spec::floating::{Address, AddressSpec};

use crate::node::Node;
use crate::view::View;
use crate::view::floating::dns_records;

impl Node {
    pub fn floating_addresses(&self) -> Vec<AddressInfo> {
        let mut specs = Vec::from_iter(&self.env.view.access().addresses);
        specs.sort_by(|one, other| one.address.cmp(&other.address));
        specs.into_iter().map(|spec| describe(&self.env.view, spec)).collect()
    }

    pub fn address_warnings(&self) -> Vec<Problem> {
        let of_address = |AddressInfo { address, problems, .. }| {
            let subject = Subject::Other(address);
            problems
                .into_iter()
                .map(move |text| Problem::new(ProblemKind::AddressCandidate, subject.clone(), text))
        };
        self.floating_addresses().into_iter().flat_map(of_address).collect()
    }

    /// The reasons are among the warnings. A standby takes over within seconds, and a pause is deliberate.
    pub(super) fn address_outages(&self) -> Vec<Problem> {
        let is_lost = |info: &AddressInfo| {
            !info.is_paused && info.holders.is_empty() && info.standbys.is_empty()
        };
        let outage = |info: AddressInfo| {
            let heading = format!("floating address {}", info.address);
            Problem::new(ProblemKind::Address, Subject::Other(info.address), "no host can hold it")
                .with_heading(heading)
        };
        self.floating_addresses().into_iter().filter(is_lost).map(outage).collect()
    }
}

fn describe(view: &View, spec: &AddressSpec) -> AddressInfo {
    let address = &spec.address;
    let mut info = AddressInfo {
        address: address.to_string(),
        method: address.method().to_owned(),
        constraints: spec.constraints.clone(),
        records: Vec::from_iter(dns_records(view.live_candidacies(address).map(|(_, host)| host))),
        is_paused: spec.is_paused,
        ..AddressInfo::default()
    };
    for (id, candidacy) in view.candidacies(address) {
        if candidacy.is_eligible() && view.members().state(id) == Some(MemberState::Down) {
            info.ineligible.insert(view.node_name(id), "it is down or unreachable".to_owned());
        }
    }
    // A host that is ineligible without a failure, for example by a constraint, is listed but causes no warning.
    let mut problems = BTreeMap::new();
    for (id, candidacy) in view.live_candidacies(address) {
        let name = view.node_name(id);
        if let Some(problem) = &candidacy.problem
            && (candidacy.is_eligible() || candidacy.is_failing || candidacy.role == Role::Holder)
        {
            problems.insert(name.clone(), problem.clone());
        }
        if candidacy.role == Role::Holder {
            info.holders.push(name);
        } else if candidacy.is_eligible() {
            info.standbys.push(name);
        } else {
            info.ineligible.insert(name, candidacy.problem.clone().unwrap_or_default());
        }
    }
    info.holders.sort();
    info.standbys.sort();
    info.is_served =
        !spec.is_paused && matches!(&info.holders[..], [holder] if !problems.contains_key(holder));
    let problems = holder_problem(spec, &info).into_iter().chain(group_by_text(&problems));
    info.problems = problems.map(|text| format!("floating address {address} {text}")).collect();
    info
}

/// Says what is wrong if the address is paused, if no host holds it, or if several hold it on a LAN.
fn holder_problem(spec: &AddressSpec, info: &AddressInfo) -> Option<String> {
    if spec.is_paused {
        return Some(spec.describe_pause());
    }
    match info.holders.len() {
        0 if info.standbys.is_empty() => {
            Some(format!("has no eligible host ({})", group_by_text(&info.ineligible).join("; ")))
        }
        0 => Some("has no holder".to_owned()),
        2.. if matches!(spec.address, Address::Arp(_)) => Some(format!(
            "is held by {}, which do not receive each other's ARP packets. If they are at different sites, add it again with a --constraint that selects one site. In a cloud, use --method provider",
            info.holders.join(" and ")
        )),
        _ => None,
    }
}

/// Returns one line for each distinct text, with the hosts that report it.
fn group_by_text(by_host: &BTreeMap<String, String>) -> Vec<String> {
    let mut hosts: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (host, text) in by_host {
        hosts.entry(text.as_str()).or_default().push(host.as_str());
    }
    hosts.into_iter().map(|(text, hosts)| format!("on {}: {text}", hosts.join(", "))).collect()
}
