//! Floating addresses: decides which of them this host holds.
//!
//! Each member works out how well it could serve each address, and publishes that as its candidacy. The elections in `arp`
//! and `hook` need no majority, because two holders cost connections but no data. A holder keeps the address until it fails
//! or a candidate with a higher priority appears, so a host that joins or returns moves nothing.
//!
//! Candidates rank as follows, and a DNS name lists those of the highest rank:
//! - First, the hosts to which none of the following applies.
//! - Second, drained hosts, and those whose packet rules are not loaded.
//! - Third, hosts that lack a listener of another candidate, whose overlay networks reach no other host, or whose hook
//!   fails. A failing hook alone does not remove a host from DNS. Only the TLS API of a host of the first rank counts
//!   as a listener that others lack.
//! - Last, hosts on which shoal is stopping, and drained hosts with a problem of the third rank.

mod arp;
mod election;
mod foreign;
mod hook;
mod impairment;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use membership::fact::FactKey;
use membership::id::ServiceId;
use membership::member::MemberState;
use membership::time::{Instant, Millis, Now, Wall};
use membership::wire;
use placement::{Constraint, Host};
use shoal_model::io::Effect;
use shoal_model::io::event::{Event, EventKind};
use shoal_model::io::floating::{
    AddressAction, AddressEvent, Candidacies, Candidacy, Inspection, Readiness, Role,
};
use shoal_model::io::network::encryption::is_private;
use shoal_model::slot::short_text;
use shoal_model::spec::floating::{Address, AddressSpec};

use crate::env::Env;
use crate::peers::state::Peers;
use crate::records::Records;
use arp::ArpState;
use election::Election;
use hook::HookState;
use impairment::Impairment;

/// Host label: The host's address in a [floating DNS name](docs/guides/floating-address.md#in-dns).
const PUBLIC_IP_LABEL: &str = "shoal.public-ip";
const INSPECT_INTERVAL: Millis = Millis(2_000);
/// How long a host is ineligible after its kernel has refused an action.
const FAILURE_BACKOFF: Millis = Millis(10_000);
/// How long a stopping node waits for another to take its addresses.
const HANDOVER_TIMEOUT: Millis = Millis(10_000);
/// How long a holder that the constraints exclude waits for a successor to come forward.
const EXCLUSION_GRACE: Millis = Millis(5_000);
/// A node that is still running this long after it was told to stop is an ordinary candidate again.
const STOP_TIMEOUT: Millis = Millis(330_000);

#[derive(Debug, Default)]
pub(crate) struct FloatingAddresses {
    addresses: BTreeMap<Address, AddressState>,
    events: Vec<(Address, AddressEvent)>,
    /// Until the first sync, this node may have an address that was removed while it was down.
    has_synced: bool,
    /// When this process was told to stop, and began to hand its addresses over.
    stopping_since: Option<Instant>,
    published: Candidacies,
    wake: Option<Instant>,
}

#[derive(Debug)]
struct AddressState {
    seed: ServiceId,
    /// The value of [`AddressSpec::retries`] that this node has acted on.
    retries: u32,
    /// This host's role and fitness for the address, as the other members see them.
    own: Candidacy,
    local: LocalState,
}

/// The part of an address's state that is not published.
#[derive(Debug)]
struct LocalState {
    inspect_at: Instant,
    /// What the driver last found out about this host's interfaces, or why the host cannot hold the address.
    inspection: Result<Inspection, String>,
    /// The error of an action that the kernel has refused, and its time.
    failure: Option<(String, Instant)>,
    impairment: Impairment,
    /// Since when the constraints have excluded this host.
    excluded_since: Option<Instant>,
    method: MethodState,
}

#[derive(Debug)]
enum MethodState {
    Arp(ArpState),
    Hook(HookState),
}

impl FloatingAddresses {
    pub(crate) fn next_wake(&self) -> Option<Instant> {
        self.wake
    }

    pub(crate) fn on_event(&mut self, address: Address, event: AddressEvent) {
        self.events.push((address, event));
    }

    /// Begins the handover before this process exits. Idempotent.
    pub(crate) fn prepare_stop(&mut self, at: Instant) {
        self.stopping_since.get_or_insert(at);
    }

    /// Describes the addresses that another host is expected to take before this process exits.
    pub(crate) fn pending_handovers(&self, env: &Env) -> Vec<String> {
        if self.stopping_since.is_none_or(|since| env.handled >= since + HANDOVER_TIMEOUT) {
            return Vec::new();
        }
        let moving = self.published.0.iter().filter(|(address, own)| {
            let mut candidates = env.view.live_candidacies(address);
            own.role != Role::Standby
                && candidates.any(|(_, other)| other.priority() > own.priority())
        });
        moving
            .map(|(address, _)| format!("no other host has taken address {address} yet"))
            .collect()
    }

    pub(crate) fn advance(
        &mut self,
        env: &mut Env,
        peers: &mut Peers,
        store: &mut Records,
        now: Now,
    ) {
        let at = now.at;
        let events = std::mem::take(&mut self.events);
        self.wake = None;
        self.has_synced |= !peers.in_initial_sync();
        self.stopping_since.take_if(|since| at >= *since + STOP_TIMEOUT);
        if !self.has_synced || self.addresses.is_empty() && env.view.access().addresses.is_empty() {
            return;
        }
        let access = Arc::clone(env.view.access());
        let specs = access.addresses.iter().filter(|spec| !spec.is_paused && !access.is_removed);
        // Each active address is taken out of this map, so those that remain have been removed or paused.
        let mut removed = std::mem::take(&mut self.addresses);
        for spec in specs {
            let address = &spec.address;
            let mut state = removed.remove(address).unwrap_or_else(|| AddressState::new(spec));
            // The count changes when an operator asks for another attempt after a problem.
            if std::mem::replace(&mut state.retries, spec.retries) != spec.retries {
                state.local.forget_failures();
            }
            let was_holder = state.own.role == Role::Holder;
            let mut election = Election {
                env: &mut *env,
                peers: &*peers,
                address,
                seed: state.seed,
                own: &mut state.own,
                at,
                wake: &mut self.wake,
            };
            for (_, event) in events.iter().filter(|(subject, _)| subject == address) {
                state.local.on_event(&mut election, event.clone());
            }
            state.local.advance(&mut election, spec, self.stopping_since.is_some());
            // A machine outside the cluster uses the address, so it is paused for all members.
            if let MethodState::Arp(arp) = &mut state.local.method
                && let Some(mac) = arp.take_pause_request(&election)
            {
                let paused =
                    AddressSpec { is_paused: true, used_by: Some(mac.to_string()), ..spec.clone() };
                let key = address.key();
                store.write_own(env, peers, key.kind, key.id, &paused, now);
            }
            if was_holder != (state.own.role == Role::Holder) {
                record_role_change(env, address, &state.own, now.wall);
            }
            self.addresses.insert(address.clone(), state);
        }
        for address in removed.into_keys() {
            env.out.push(Effect::Address { address, action: AddressAction::Forget });
        }
        self.publish(env, peers);
    }

    fn publish(&mut self, env: &mut Env, peers: &mut Peers) {
        let current = self.addresses.iter().map(|(address, state)| (address, &state.own));
        if current.clone().eq(&self.published.0) {
            return;
        }
        self.published.0 = current.map(|(address, own)| (address.clone(), own.clone())).collect();
        let result = wire::encode(&self.published).and_then(|bytes| {
            env.view.apply_candidacies(env.me, Some(&bytes))?;
            Ok(bytes)
        });
        match result {
            Ok(bytes) => peers.publish_bytes(env, FactKey::Addresses, Some(bytes)),
            Err(error) => {
                env.warn(format!("cannot publish this node's floating addresses: {error}"))
            }
        }
    }
}

impl AddressState {
    fn new(spec: &AddressSpec) -> Self {
        let address = &spec.address;
        let local = LocalState {
            inspect_at: Instant::default(),
            inspection: Err("it has not inspected its interfaces yet".to_owned()),
            failure: None,
            impairment: Impairment::default(),
            excluded_since: None,
            method: match address {
                Address::Arp(_) => MethodState::Arp(ArpState::default()),
                Address::Provider(_) | Address::Dns(_) => MethodState::Hook(HookState::default()),
            },
        };
        Self {
            seed: election_seed(address),
            retries: spec.retries,
            own: Candidacy::default(),
            local,
        }
    }
}

impl LocalState {
    fn forget_failures(&mut self) {
        (self.failure, self.impairment) = (None, Impairment::default());
        match &mut self.method {
            MethodState::Arp(arp) => arp.forget_failures(),
            MethodState::Hook(hook) => hook.forget_failures(),
        }
    }

    fn on_event(&mut self, election: &mut Election<'_>, event: AddressEvent) {
        match (event, &mut self.method) {
            (AddressEvent::Inspected(result), _) => self.inspection = result,
            (AddressEvent::Failed(error), _) => self.failure = Some((error, election.at)),
            (AddressEvent::Seen(mac), MethodState::Arp(arp)) => arp.on_seen(election, mac, false),
            (AddressEvent::Announced(mac), MethodState::Arp(arp)) => {
                arp.on_seen(election, mac, true)
            }
            (AddressEvent::ProbeEnded, MethodState::Arp(arp)) => arp.on_probe_ended(election),
            (AddressEvent::HookEnded(result), MethodState::Hook(hook)) => {
                hook.on_hook_ended(election, result)
            }
            _ => {}
        }
    }

    fn advance(&mut self, election: &mut Election<'_>, spec: &AddressSpec, is_stopping: bool) {
        if election.is_due(self.inspect_at) {
            self.inspect_at = election.at + INSPECT_INTERVAL;
            election.act(AddressAction::Inspect);
            election.wake_at(self.inspect_at);
        }
        self.failure.take_if(|(_, since)| election.at >= *since + FAILURE_BACKOFF);
        election.own.is_failing = self.failure.is_some();
        let mut readiness = self.assess(election, spec, is_stopping);
        // A holder that the constraints exclude is ineligible, but keeps the address while it waits for a successor.
        let mut is_handing_over = false;
        if let Some(reason) = find_exclusion(election.env, spec) {
            let since = *self.excluded_since.get_or_insert(election.at);
            is_handing_over = readiness.is_ok() && awaits_successor(election, since);
            election.own.is_failing = self.failure.is_some();
            readiness = Err(reason);
        } else {
            self.excluded_since = None;
        }
        let mut impairment = None;
        if let (Ok(readiness), Ok(inspection)) = (&mut readiness, &self.inspection) {
            impairment = self.impairment.update(election, inspection.is_isolated);
            election.own.is_failing |= impairment.is_some() || is_stopping;
            // A host whose hook fails stays in DNS, and only the readiness tells the two apart.
            if impairment.is_some() && matches!(spec.address, Address::Dns(_)) {
                *readiness = Readiness::LastResort;
            }
        }
        election.own.readiness = *readiness.as_ref().unwrap_or(&Readiness::Ineligible);
        let problem = match &mut self.method {
            MethodState::Arp(arp) => {
                arp.advance(election, is_handing_over);
                arp.problem(election)
            }
            MethodState::Hook(hook) => {
                election.own.is_failing |= readiness.is_ok() && hook.is_failing();
                hook.advance(election, is_handing_over);
                hook.problem()
            }
        };
        election.own.problem =
            readiness.err().or(problem).or(impairment).map(|text| short_text(&text));
    }

    /// Updates this host's addresses in its candidacy. The error is the reason why it is ineligible, whatever the constraints.
    fn assess(
        &self,
        election: &mut Election<'_>,
        spec: &AddressSpec,
        is_stopping: bool,
    ) -> Result<Readiness, String> {
        election.own.mac = self.inspection.as_ref().ok().and_then(|inspection| inspection.mac);
        let env = &*election.env;
        let host = env.view.cluster().host(env.me).ok_or("it is starting")?;
        if let Some((error, _)) = &self.failure {
            return Err(error.clone());
        }
        if election.peers.is_clone(env, election.at) {
            return Err("it is a clone of another host".to_owned());
        }
        let has_rules = self.inspection.clone()?.has_rules;
        if matches!(spec.address, Address::Dns(_)) {
            let ip = public_ip(host).inspect_err(|_| election.own.is_failing = true)?;
            election.own.ip = Some(ip);
            if is_private(ip.into()) && has_public_candidate(env, &spec.address) {
                return Err(format!("its address {ip} is private, and another host's is public"));
            }
        }
        let is_draining = env.view.members().state(env.me) == Some(MemberState::Draining);
        Ok(if is_stopping || is_draining || !has_rules {
            Readiness::LastResort
        } else {
            Readiness::Ready
        })
    }
}

/// Returns the reason why the constraints exclude this host.
fn find_exclusion(env: &Env, spec: &AddressSpec) -> Option<String> {
    let host = env.view.cluster().host(env.me)?;
    let holds = |text: &&String| Constraint::parse(text).is_ok_and(|parsed| parsed.holds(host));
    let broken = spec.constraints.iter().find(|text| !holds(text))?;
    Some(format!("it does not satisfy {broken}"))
}

/// Whether an excluded holder keeps the address for now. On a LAN the wait is short, because the successor may be at
/// another site. A provider sends all clients here until another host's hook has succeeded.
fn awaits_successor(election: &Election<'_>, excluded_since: Instant) -> bool {
    let is_recent = election.at < excluded_since + EXCLUSION_GRACE;
    election.own.role == Role::Holder
        && match election.address {
            Address::Arp(_) => is_recent,
            Address::Provider(_) => {
                is_recent || election.others().any(|(_, other)| other.is_eligible())
            }
            Address::Dns(_) => false,
        }
}

pub(crate) fn election_seed(address: &Address) -> ServiceId {
    ServiceId(address.key().id)
}

/// Adds an event to the history after this host has become the holder, or has ceased to be.
fn record_role_change(env: &mut Env, address: &Address, own: &Candidacy, wall: Wall) {
    let name = env.view.node_name(env.me);
    let (kind, text) = if own.role == Role::Holder {
        (EventKind::AddressAcquired, format!("{name} acquired floating address {address}"))
    } else {
        // The error of a hook can quote its output, which is not for every reader of events.
        let reason = match &own.problem {
            Some(problem) if !own.is_eligible() => format!("; {problem}"),
            _ => String::new(),
        };
        (EventKind::AddressReleased, format!("{name} released floating address {address}{reason}"))
    };
    let event = Event::new(
        format!("{} {} {text}", env.me, wall.0),
        wall,
        kind,
        &address.to_string(),
        &text,
    );
    env.record(Event { node: Some(name), ..event }, None);
}

/// Counts members that are down too. A host that has lost its connection to them must not publish a private address instead.
fn has_public_candidate(env: &Env, address: &Address) -> bool {
    env.view.candidacies(address).any(|(id, other)| {
        id != env.me
            && env.view.members().state(id) != Some(MemberState::Left)
            && other.is_eligible()
            && other.ip.is_some_and(|ip| !is_private(ip.into()))
    })
}

fn public_ip(host: &Host) -> Result<Ipv4Addr, String> {
    match (host.node_labels.get(PUBLIC_IP_LABEL), host.ip) {
        (Some(text), _) => {
            text.parse().map_err(|_| format!("its label {PUBLIC_IP_LABEL} is not an IPv4 address"))
        }
        (None, IpAddr::V4(ip)) => Ok(ip),
        (None, IpAddr::V6(_)) => {
            Err(format!("it advertises an IPv6 address and has no label {PUBLIC_IP_LABEL}"))
        }
    }
}
