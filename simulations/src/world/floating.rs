//! The driver of floating addresses, with the kernels' addresses, a LAN that follows the partitions, and a provider.

use std::collections::{BTreeMap, BTreeSet};

use shoal_model::io::Input;
use shoal_model::io::floating::{
    AddressAction, AddressEvent, Inspection, LIFETIME, Mac, PROBE_REQUESTS, PROBE_WAIT,
};
use shoal_model::spec::floating::Address;

use super::{Event, World};
use crate::kernel::rng::SimRng;
use crate::kernel::time::{At, Span};
use crate::models::links::{Delivery, HostIx};

const DRIVER_DELAY: Span = Span::ms(1);
const HOOK_TIME: (Span, Span) = (Span::ms(100), Span::secs(2));

#[derive(Debug)]
pub struct Floating {
    /// A machine outside the cluster that replies to every probe.
    pub foreign: Option<Mac>,
    /// The hosts on a second LAN with the same subnet.
    pub second_site: BTreeSet<HostIx>,
    pub failing_hooks: BTreeSet<HostIx>,
    /// The hosts whose overlay networks reach no other host.
    pub isolated: BTreeSet<HostIx>,
    /// Whether ARP packets pass a partition, as when a firewall causes it.
    pub arp_passes_partitions: bool,
    /// The arguments of the successful call that ends last, and when it does.
    pub provider: BTreeMap<Address, (At, Vec<String>)>,
    /// When each kernel removes each address.
    expiries: BTreeMap<(Address, HostIx), At>,
    pub(crate) rng: SimRng,
}

impl Floating {
    pub(super) fn new(rng: SimRng) -> Self {
        Self {
            foreign: None,
            second_site: BTreeSet::new(),
            failing_hooks: BTreeSet::new(),
            isolated: BTreeSet::new(),
            arp_passes_partitions: false,
            provider: BTreeMap::new(),
            expiries: BTreeMap::new(),
            rng,
        }
    }
}

fn mac_of(host: HostIx) -> Mac {
    let [.., high, low] = host.0.to_be_bytes();
    Mac([2, 0, 0, 0, high, low])
}

impl World {
    /// The hosts whose kernel has the address.
    pub fn address_holders(&self, address: &Address) -> Vec<HostIx> {
        let assigned = self.floating.expiries.iter().filter(|((assigned, host), expiry)| {
            assigned == address && self.now < **expiry && self.hosts[host.i()].powered
        });
        assigned.map(|((_, host), _)| *host).collect()
    }

    pub(super) fn act_on_address(
        &mut self,
        host: HostIx,
        address: &Address,
        action: AddressAction,
    ) {
        match action {
            AddressAction::Inspect => {
                let inspection = Inspection {
                    mac: Some(mac_of(host)),
                    has_rules: true,
                    is_isolated: self.floating.isolated.contains(&host),
                };
                self.report_address(
                    host,
                    address,
                    DRIVER_DELAY,
                    AddressEvent::Inspected(Ok(inspection)),
                );
            }
            AddressAction::Probe => self.probe_address(host, address),
            AddressAction::Renew => {
                self.floating
                    .expiries
                    .insert((address.clone(), host), self.now + Span::ms(LIFETIME.0));
                if matches!(address, Address::Arp(_)) {
                    self.announce_address(host, address);
                }
            }
            AddressAction::Release | AddressAction::Forget => {
                self.floating.expiries.remove(&(address.clone(), host));
            }
            AddressAction::CallHook(arguments) => {
                let duration = self.floating.rng.span(HOOK_TIME.0, HOOK_TIME.1);
                let result = if self.floating.failing_hooks.contains(&host) {
                    Err("the provider refuses the token".to_owned())
                } else {
                    let end = self.now + duration;
                    if self.floating.provider.get(address).is_none_or(|(last, _)| *last <= end) {
                        self.floating.provider.insert(address.clone(), (end, arguments));
                    }
                    Ok(())
                };
                self.report_address(host, address, duration, AddressEvent::HookEnded(result));
            }
        }
    }

    fn announce_address(&mut self, host: HostIx, address: &Address) {
        for other in (0..self.hosts.len() as u32).map(HostIx) {
            if let Some(delay) = self.send_arp(host, other) {
                self.report_address(other, address, delay, AddressEvent::Announced(mac_of(host)));
            }
        }
    }

    fn probe_address(&mut self, host: HostIx, address: &Address) {
        let mut reply = self.floating.foreign;
        for holder in self.address_holders(address) {
            for _ in 0..PROBE_REQUESTS {
                if self.send_arp(host, holder).is_some() && self.send_arp(holder, host).is_some() {
                    reply = Some(mac_of(holder));
                }
            }
        }
        let event = reply.map_or(AddressEvent::ProbeEnded, AddressEvent::Seen);
        self.report_address(host, address, Span::ms(PROBE_WAIT.0 * PROBE_REQUESTS), event);
    }

    /// Returns the packet's delay, unless it is lost.
    fn send_arp(&mut self, from: HostIx, to: HostIx) -> Option<Span> {
        let site = |host: HostIx| self.floating.second_site.contains(&host);
        if from == to || site(from) != site(to) {
            return None;
        }
        if self.floating.arp_passes_partitions {
            return Some(DRIVER_DELAY);
        }
        match self.links.datagram(from, to, &mut self.floating.rng) {
            Delivery::Arrives { after, .. } => Some(after),
            Delivery::Lost => None,
        }
    }

    fn report_address(
        &mut self,
        host: HostIx,
        address: &Address,
        after: Span,
        event: AddressEvent,
    ) {
        let Some(boot) = self.hosts[host.i()].process.as_ref().map(|process| process.boot) else {
            return;
        };
        let input = Box::new(Input::Address { address: address.clone(), event });
        self.later(after, Event::Input { host, boot, input });
    }
}
