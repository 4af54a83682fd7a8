//! Adds one floating address of each method, and checks their holders during the faults and after healing.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use membership::member::MemberState;
use shoal_model::io::command::Command;
use shoal_model::io::floating::{AddressChange, AddressInfo, TLS_API_LABEL};
use shoal_model::spec::floating::Address;

use super::Run;
use crate::checks::Invariant;
use crate::kernel::time::Span;
use crate::models::links::HostIx;
use crate::world::host::Host;

pub const LAN_ADDRESS: Address = Address::Arp(Ipv4Addr::new(192, 0, 2, 50));
pub const CLOUD_ADDRESS: Address = Address::Provider(Ipv4Addr::new(192, 0, 2, 51));
/// For how many seconds in a row a healthy host may lack a holder, or have a rival.
const MAX_WRONG_SECS: u32 = 15;
/// A host that has failed repeatedly is readmitted slowly.
const SETTLE_TIMEOUT: Span = Span::secs(300);

/// For each host, the consecutive seconds for which its check has failed. `None` in a run without addresses.
pub(super) type WrongSeconds = Option<BTreeMap<HostIx, u32>>;

fn dns_name() -> Address {
    Address::Dns("edge.example.com".to_owned())
}

fn all_addresses() -> [Address; 3] {
    [LAN_ADDRESS, CLOUD_ADDRESS, dns_name()]
}

impl Run {
    pub fn add_addresses(&mut self) {
        self.wrong_holders.get_or_insert_default();
        let Some(host) = self.first_active_host() else { return };
        for address in all_addresses() {
            let change = AddressChange::Put { address, constraints: Vec::new() };
            self.operators.command(&mut self.world, host, Command::Address(change));
        }
    }

    /// Runs every second: each healthy candidate must reach a holder, and two holders must not reach each other.
    pub(super) fn check_lan_holders(&mut self) {
        let Some(before) = self.wrong_holders.take() else { return };
        let mut wrong = BTreeMap::new();
        for host in Vec::from_iter(self.active_hosts()) {
            let Some(result) = self.check_candidate(&self.world.hosts[host.i()]) else {
                self.checks.findings.applies(Invariant::AddressHolders, false);
                continue;
            };
            let seconds = if result.is_ok() { 0 } else { before.get(&host).unwrap_or(&0) + 1 };
            wrong.insert(host, seconds);
            if seconds == 0 || seconds == MAX_WRONG_SECS {
                self.verify(Invariant::AddressHolders, result);
            }
        }
        self.wrong_holders = Some(wrong);
    }

    /// Returns `None` unless the host is a healthy candidate.
    fn check_candidate(&self, host: &Host) -> Option<Result<(), String>> {
        let info = lan_address_on(host)?;
        // A clone publishes its facts under its original's id.
        let has_clones = self.world.hosts.iter().any(|other| other.clone_of.is_some());
        let is_candidate =
            info.holders.contains(&host.spec.name) || info.standbys.contains(&host.spec.name);
        if has_clones || !is_candidate {
            return None;
        }
        let (links, holders) = (&self.world.links, self.world.address_holders(&LAN_ADDRESS));
        if !holders.iter().any(|holder| *holder == host.ix || links.passes(*holder, host.ix)) {
            return Some(Err(format!("{} reaches no holder of {LAN_ADDRESS}", host.ix)));
        }
        let rival = holders.iter().map(|other| &self.world.hosts[other.i()]).find(|other| {
            other.ix != host.ix
                && !links.is_impaired(host.ix, other.ix)
                && info.holders.contains(&other.spec.name)
                && lan_address_on(other)
                    .is_some_and(|theirs| theirs.holders.contains(&host.spec.name))
        });
        match rival {
            Some(rival) if holders.contains(&host.ix) => {
                Some(Err(format!("{} and {} both hold {LAN_ADDRESS}", host.ix, rival.ix)))
            }
            _ => Some(Ok(())),
        }
    }

    /// Removes the addresses afterwards, so that the cluster can go quiet.
    pub fn require_addresses(&mut self) {
        // They may have been refused, or lost with all disks.
        if self.active_hosts().all(|host| self.core(host).node().floating_addresses().len() < 3) {
            self.add_addresses();
        }
        self.require_addresses_to_settle();
        if let [holder] = self.world.address_holders(&LAN_ADDRESS)[..] {
            self.require_no_move_on_return(holder);
            self.require_addresses_to_settle();
        }
        self.require_serving_holders();
        for address in all_addresses() {
            let Some(host) = self.first_active_host() else { break };
            let change = AddressChange::Remove { address: address.to_string() };
            self.operators.command(&mut self.world, host, Command::Address(change));
        }
        self.wrong_holders = None;
        self.pass(Span::secs(5));
    }

    fn require_addresses_to_settle(&mut self) {
        self.run_until(SETTLE_TIMEOUT, |run| run.check_addresses().is_ok());
        self.verify(Invariant::FloatingAddresses, self.check_addresses());
    }

    /// Breaks the data path of one address's holder, and possibly the hook of any host.
    fn require_serving_holders(&mut self) {
        let hosts = self.ready_hosts();
        if hosts.is_empty() {
            return;
        }
        let rng = &mut self.world.floating.rng;
        let address = if rng.per_mille(500) { LAN_ADDRESS } else { CLOUD_ADDRESS };
        let failing = hosts.get(rng.index(hosts.len() * 2)).copied();
        self.world.floating.failing_hooks.extend(failing);
        self.world.floating.isolated = self.world.address_holders(&address).into_iter().collect();
        let serving = Vec::from_iter(
            hosts.into_iter().filter(|host| !self.world.floating.isolated.contains(host)),
        );
        let has_successor =
            serving.iter().any(|host| address == LAN_ADDRESS || Some(*host) != failing);
        if has_successor {
            self.run_until(SETTLE_TIMEOUT, |run| run.check_served(&address, &serving).is_ok());
            self.verify(Invariant::ServingHolders, self.check_served(&address, &serving));
        } else {
            self.checks.findings.applies(Invariant::ServingHolders, false);
        }
        self.world.floating.isolated.clear();
        self.world.floating.failing_hooks.clear();
    }

    fn check_served(&self, address: &Address, serving: &[HostIx]) -> Result<(), String> {
        let routed = self.world.floating.provider.get(address).and_then(|(_, call)| call.get(2));
        let is_routed =
            |host: HostIx| routed.is_none_or(|name| *name == self.world.hosts[host.i()].spec.name);
        match self.world.address_holders(address)[..] {
            [holder] if serving.contains(&holder) && is_routed(holder) => Ok(()),
            ref holders => {
                Err(format!("{address} is at {holders:?}, but only {serving:?} can serve"))
            }
        }
    }

    /// The active hosts that are not drained and have every listener, or else the best that remain.
    fn ready_hosts(&self) -> Vec<HostIx> {
        let mut ready = Vec::from_iter(
            self.active_hosts().filter(|host| self.version_if_ready(*host).is_some()),
        );
        let has_api =
            |host: &HostIx| self.world.hosts[host.i()].spec.labels.contains_key(TLS_API_LABEL);
        if ready.iter().any(has_api) {
            ready.retain(has_api);
        }
        if ready.is_empty() {
            ready.extend(self.active_hosts());
        }
        ready
    }

    fn require_no_move_on_return(&mut self, holder: HostIx) {
        self.crash(holder);
        self.pass(Span::secs(u64::from(MAX_WRONG_SECS) + 1));
        let successor = self.world.address_holders(&LAN_ADDRESS);
        let version = |run: &Self| run.version_if_ready(*successor.first()?);
        let before = version(self);
        self.heal();
        let can_serve = successor.iter().all(|host| self.ready_hosts().contains(host));
        if before.is_some() && before == version(self) && can_serve {
            let now = self.world.address_holders(&LAN_ADDRESS);
            let moved =
                format!("the return of {holder} moves {LAN_ADDRESS} from {successor:?} to {now:?}");
            self.verify(
                Invariant::FloatingAddresses,
                if now == successor { Ok(()) } else { Err(moved) },
            );
        }
    }

    /// The version of a host's settings, which a drain changes. `None` while the host is drained.
    fn version_if_ready(&self, host: HostIx) -> Option<u64> {
        let mut members = self.world.hosts[host.i()].core()?.members().into_iter();
        members
            .find(|member| member.is_me && member.state != MemberState::Draining)
            .map(|me| me.version)
    }

    /// Checks that each address has one holder, which the provider knows, and that DNS lists exactly the ready hosts.
    pub fn check_addresses(&self) -> Result<(), String> {
        let ready = self.ready_hosts();
        let holder_of = |address: &Address| match self.world.address_holders(address)[..] {
            [holder] if ready.contains(&holder) => Ok(&self.world.hosts[holder.i()].spec.name),
            ref holders => {
                Err(format!("{address} is held by {holders:?}, but {ready:?} are ready"))
            }
        };
        holder_of(&LAN_ADDRESS)?;
        let mut ips = Vec::from_iter(ready.iter().map(|host| self.world.hosts[host.i()].addr.ip()));
        ips.sort();
        ips.dedup();
        let records = Vec::from_iter(ips.iter().map(ToString::to_string));
        for (address, expected) in
            [(CLOUD_ADDRESS, vec![holder_of(&CLOUD_ADDRESS)?.clone()]), (dns_name(), records)]
        {
            let actual =
                self.world.floating.provider.get(&address).and_then(|(_, call)| call.get(2..));
            if actual != Some(expected.as_slice()) {
                return Err(format!(
                    "the provider points {address} at {actual:?}, not {expected:?}"
                ));
            }
        }
        Ok(())
    }
}

/// The host's own report, unless its process is stopped or slow.
fn lan_address_on(host: &Host) -> Option<AddressInfo> {
    if !host.is_awake() || host.slow > Span::ZERO || host.cpu.is_some() {
        return None;
    }
    host.core()?.node().floating_addresses().into_iter().find(|info| info.method == "arp")
}
