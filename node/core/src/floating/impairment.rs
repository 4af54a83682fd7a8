//! Finds out whether this host could serve the clients of a floating address.
//!
//! An impaired host ranks below all others, including drained ones, but still holds the address if it is the last. To
//! prevent flapping, a holder counts as impaired only after a delay and recovers at once, while a standby counts as impaired
//! at once and recovers only after a hold-down time.
//!
//! For a missing listener, a closed port or a broken overlay, the delay is 10 s and the hold-down time 60 s.

use std::collections::BTreeSet;

use membership::id::NodeId;
use membership::member::Profile;
use membership::time::{Instant, Millis};
use shoal_model::io::floating::{Readiness, Role, TLS_API_LABEL};
use shoal_model::spec::routes::PORTS_LABEL;

use crate::floating::election::Election;

const HOLDER_DELAY: Millis = Millis(10_000);
const HOLD_DOWN: Millis = Millis(60_000);
/// Comparing the hosts' ports reads the records of all stacks.
const PORT_CHECK_INTERVAL: Millis = Millis(2_000);

#[derive(Debug, Default)]
pub(super) struct Impairment {
    /// Since when a fault has been found without interruption. It may not be in effect yet.
    found_since: Option<Instant>,
    /// The reason that is in effect, and when it was last found.
    reason: Option<(String, Instant)>,
    /// The latest result of [`find_closed_port`], and when it is due again.
    closed_port: Option<String>,
    next_port_check: Instant,
}

impl Impairment {
    /// Returns the reason why this host counts as impaired.
    pub(super) fn update(&mut self, election: &Election<'_>, is_isolated: bool) -> Option<String> {
        let (at, is_holder) = (election.at, election.own.role == Role::Holder);
        if at >= self.next_port_check {
            self.closed_port = find_closed_port(election);
            self.next_port_check = at + PORT_CHECK_INTERVAL;
        }
        let found = if is_isolated {
            Some("its overlay networks reach no other host. Run `shoal doctor` there".to_owned())
        } else {
            find_missing_listener(election).or_else(|| self.closed_port.clone())
        };
        if let Some(reason) = found {
            let since = *self.found_since.get_or_insert(at);
            if !is_holder || self.reason.is_some() || at >= since + HOLDER_DELAY {
                self.reason = Some((reason, at));
            }
        } else {
            self.found_since = None;
            self.reason.take_if(|(_, found_at)| is_holder || at >= *found_at + HOLD_DOWN);
        }
        self.reason.as_ref().map(|(reason, _)| format!("it is a last resort, because {reason}"))
    }
}

/// Routes matter more than the API, which is therefore no reason to leave an address on a drained or failing host.
fn find_missing_listener(election: &Election<'_>) -> Option<String> {
    let own = election.peers.profile();
    let own_ports = http_ports(own);
    let has_api = |profile: &Profile| profile.labels.contains_key(TLS_API_LABEL);
    election.others().filter(|(_, other)| other.is_eligible()).find_map(|(id, other)| {
        let profile = election.env.view.members().profile(id)?;
        let ports = http_ports(profile);
        // A host that lacks one of this host's ports is no better.
        if !ports.is_superset(&own_ports) {
            return None;
        }
        let is_ready = other.priority() == (true, Readiness::Ready);
        let listener = match ports.difference(&own_ports).next() {
            Some(port) => format!("HTTP listener on port {port}"),
            None if is_ready && has_api(profile) && !has_api(own) => "TLS API".to_owned(),
            None => return None,
        };
        Some(format!(
            "it lacks the {listener} that {} has. Add the listener, or exclude the host with a --constraint",
            election.env.view.node_name(id)
        ))
    })
}

/// Finds a port that this host serves only on loopback, while another candidate has it open, and all of this host's too.
fn find_closed_port(election: &Election<'_>) -> Option<String> {
    let view = &election.env.view;
    let closed_on = |host: NodeId| {
        let mut closed = BTreeSet::new();
        for service in view.services().iter().filter(|service| service.origin.is_none()) {
            let ports = service.active().into_iter().flat_map(|spec| &spec.ingress_ports);
            for port in ports.filter(|port| !port.is_private()) {
                if view.is_port_closed(service, &port.mapping(), host) {
                    closed.insert((port.published, port.protocol));
                }
            }
        }
        closed
    };
    let own = closed_on(election.env.me);
    if own.is_empty() {
        return None;
    }
    election.others().filter(|(_, other)| other.is_eligible()).find_map(|(id, _)| {
        let theirs = closed_on(id);
        let (port, _) = own.difference(&theirs).next()?;
        theirs.is_subset(&own).then(|| {
            format!(
                "nobody has confirmed port {port} for it, which {} has open",
                view.node_name(id)
            )
        })
    })
}

fn http_ports(profile: &Profile) -> BTreeSet<&str> {
    profile.labels.get(PORTS_LABEL).into_iter().flat_map(|ports| ports.split(',')).collect()
}
