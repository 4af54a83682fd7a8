//! Networks decoded from their records, one register each. Every node resolves names, subnets and VNIs in the same way.
//!
//! Both sides of a partition may create networks with the same name or overlapping subnets. As with services, the older
//! one (by stamp, then id) wins. The other is marked unusable, with a reason, and must be removed. A network's VXLAN
//! network identifier (VNI) is derived from its id; on a collision the newer network takes the next free one.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use membership::clock::Stamp;
use membership::id::NetworkId;
use membership::record::{Digest, Key, Kind, Record};
use membership::registers::Registers;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use shoal_model::io::network::config::Subnet;
use shoal_model::io::network::encryption;
use shoal_model::io::network::subnets::overlap_risk;
use shoal_model::spec::json::LazySpec;
use shoal_model::spec::objects::NetworkSpec;
use shoal_model::subnet::BlockLayout;

use crate::desired::address_pools::SubnetPools;
use crate::desired::local_networks::LocalNetwork;

/// The built-in ingress network, to which services with ingress ports are attached. It exists implicitly, until a
/// user-defined ingress network replaces it.
pub const INGRESS: NetworkId = NetworkId(0x0a0c_55d1_96b4_4b0e_9f31_6e67_7265_7373);
/// Its subnet while it has no record. Members of all versions assume this one, so it cannot change.
pub(crate) const INGRESS_SUBNET: Subnet =
    Subnet { first: Ipv4Addr::new(10, 255, 0, 0), prefix: 16 };
/// The subnet that it gets on first use, which has a block for every member of the largest cluster.
pub(crate) const WIDE_INGRESS_SUBNET: Subnet =
    Subnet { first: Ipv4Addr::new(10, 252, 0, 0), prefix: 14 };
/// Creation stamp in the built-in ingress network's record. It precedes all user-defined networks, as it does without a
/// record.
const INGRESS_RECORDED: Stamp = Stamp { ms: 0, counter: 1 };

/// The body version that this node writes.
const BODY_VERSION: u16 = 1;
/// Docker's MTU option.
const MTU_OPTION: &str = "com.docker.network.driver.mtu";
/// VNIs have 24 bits. Those below this value are left for manual use.
const VNI_FIRST: u32 = 4_096;
const VNI_COUNT: u32 = (1 << 24) - VNI_FIRST;

/// The body of a `Kind::Network` record. JSON, so that older nodes preserve unknown fields.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct NetworkBody {
    v: u16,
    created_ms: u64,
    created_counter: u16,
    /// As the client sent it.
    spec: Value,
    /// The requested subnet, or the one chosen at creation.
    subnet: String,
    /// Whether encryption was enabled automatically at creation because the spec makes no choice.
    #[serde(default, skip_serializing_if = "is_false")]
    encrypted: bool,
    /// The MTU of an encrypted network, if a member's link was too small for the default at creation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    mtu: Option<u32>,
    /// Messages that describe deviations from the spec.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    remarks: Vec<String>,
}

fn is_false(value: &bool) -> bool {
    !value
}

impl NetworkBody {
    pub(crate) fn new(created: Stamp, spec: Value, subnet: Subnet, encrypted: bool) -> Self {
        Self {
            v: BODY_VERSION,
            created_ms: created.ms,
            created_counter: created.counter,
            spec,
            subnet: subnet.to_string(),
            encrypted,
            mtu: None,
            remarks: Vec::new(),
        }
    }

    pub(crate) fn with_mtu(self, mtu: Option<u32>) -> Self {
        Self { mtu, ..self }
    }

    pub(crate) fn with_remarks(self, remarks: Vec<String>) -> Self {
        Self { remarks, ..self }
    }

    /// Returns the body of an engine-local network. Its subnet is empty, because each engine chooses one.
    pub(crate) fn engine_local(created: Stamp, spec: Value) -> Self {
        Self { subnet: String::new(), ..Self::new(created, spec, INGRESS_SUBNET, false) }
    }

    /// Returns the creation stamp and spec if this is an engine-local network.
    pub(crate) fn into_engine_local(self) -> Option<(Stamp, LazySpec<NetworkSpec>)> {
        let created = Stamp { ms: self.created_ms, counter: self.created_counter };
        let spec = LazySpec::<NetworkSpec>::from(self.spec);
        (self.subnet.is_empty() && spec.fields().is_engine_local()).then_some((created, spec))
    }

    /// Returns the body of the built-in ingress network once it is widened, encrypted or moved. The body does not depend on the
    /// writer, so both sides of a partition may write it.
    pub(crate) fn builtin_ingress(subnet: Subnet, encrypted: bool) -> Self {
        Self::new(INGRESS_RECORDED, ingress_spec(), subnet, encrypted)
    }
}

/// One network, read from its record.
#[derive(Clone, Debug)]
pub(crate) struct Network {
    pub id: NetworkId,
    pub created: Stamp,
    pub stamp: Stamp,
    pub spec: Arc<LazySpec<NetworkSpec>>,
    pub name: String,
    pub subnet: Subnet,
    pub layout: BlockLayout,
    pub vni: u32,
    /// The lower of the requested MTU and the one that was chosen at creation.
    pub mtu: Option<u32>,
    /// Whether traffic between hosts is encrypted.
    pub encrypted: bool,
    /// Whether the operator explicitly disabled encryption.
    pub encryption_disabled: bool,
    /// Set to the reason if an older network has the same name or an overlapping subnet. New attachments are then
    /// rejected.
    pub unusable: Option<String>,
    /// The older network that owns the name, if there is one.
    pub shadowed_by: Option<NetworkId>,
    /// Messages that describe deviations from the spec.
    pub remarks: Vec<String>,
}

impl Network {
    fn read(record: &Record) -> Option<Self> {
        let body: NetworkBody = serde_json::from_slice(record.body.as_deref()?).ok()?;
        let created = Stamp { ms: body.created_ms, counter: body.created_counter };
        let subnet: Subnet = body.subnet.parse().ok()?;
        let auto_encrypted = body.encrypted;
        let network = Self::of(
            NetworkId(record.key.id),
            created,
            record.stamp,
            body.spec,
            subnet,
            auto_encrypted,
        )?;
        let mtu = network.mtu.into_iter().chain(body.mtu).min();
        Some(Self { mtu, remarks: body.remarks, ..network })
    }

    fn of(
        id: NetworkId,
        created: Stamp,
        stamp: Stamp,
        spec: Value,
        subnet: Subnet,
        auto_encrypted: bool,
    ) -> Option<Self> {
        let spec = LazySpec::<NetworkSpec>::from(spec);
        let requested = encryption::requested(spec.fields());
        Some(Self {
            id,
            created,
            stamp,
            name: spec.fields().name.clone(),
            subnet,
            layout: BlockLayout::of(subnet)?.attachable(spec.fields().attachable),
            // `resolve_conflicts` assigns it.
            vni: 0,
            mtu: spec.fields().options.get(MTU_OPTION).and_then(|text| text.parse().ok()),
            encrypted: requested.unwrap_or(auto_encrypted),
            encryption_disabled: requested == Some(false),
            spec: Arc::new(spec),
            unusable: None,
            shadowed_by: None,
            remarks: Vec::new(),
        })
    }

    fn ingress() -> Option<Self> {
        let none = Stamp::default();
        Self::of(INGRESS, none, none, ingress_spec(), INGRESS_SUBNET, false)
    }

    pub(crate) fn is_ingress(&self) -> bool {
        self.spec.fields().ingress
    }

    fn order(&self) -> (Stamp, NetworkId) {
        (self.created, self.id)
    }
}

fn ingress_spec() -> Value {
    json!({ "Name": "ingress", "Driver": "overlay", "Ingress": true })
}

/// All networks of the cluster, kept in sync with the registers.
#[derive(Clone, Debug, Default)]
pub(crate) struct Networks {
    all: BTreeMap<NetworkId, Network>,
    /// The built-in ingress network, if it has a record.
    stored_ingress: Option<Network>,
    /// The engine-local networks.
    engine_local: BTreeMap<NetworkId, LocalNetwork>,
}

impl Networks {
    pub(crate) fn read(registers: &Registers) -> Self {
        let records = || registers.live(Kind::Network).map(|(_, record)| record);
        let engine_local: BTreeMap<_, _> = records()
            .filter_map(LocalNetwork::read)
            .map(|engine_local| (engine_local.id, engine_local))
            .collect();
        let all = records().filter_map(Network::read);
        let all: BTreeMap<NetworkId, Network> = all.map(|network| (network.id, network)).collect();
        let stored_ingress = all.get(&INGRESS).cloned();
        let mut networks = Self { all, stored_ingress, engine_local };
        networks.resolve_conflicts();
        networks
    }

    /// Reloads a network after its register changed.
    pub(crate) fn refresh(&mut self, id: NetworkId, registers: &Registers) {
        self.all.remove(&id);
        let record = registers.get(&Key { kind: Kind::Network, id: id.0 });
        match record.and_then(LocalNetwork::read) {
            Some(local) => drop(self.engine_local.insert(id, local)),
            None => drop(self.engine_local.remove(&id)),
        }
        let network = record.and_then(Network::read);
        if id == INGRESS {
            self.stored_ingress.clone_from(&network);
        }
        if let Some(network) = network {
            self.all.insert(id, network);
        }
        self.resolve_conflicts();
    }

    /// Returns the engine-local networks. The cluster neither allocates their addresses nor carries their traffic.
    pub(crate) fn engine_local(&self) -> &BTreeMap<NetworkId, LocalNetwork> {
        &self.engine_local
    }

    /// Returns the name of an overlay or engine-local network.
    pub(crate) fn name_of(&self, id: NetworkId) -> Option<&str> {
        let local = self.engine_local.get(&id).map(|local| local.name.as_str());
        self.all.get(&id).map(|network| network.name.as_str()).or(local)
    }

    /// Resolves name and subnet conflicts, and assigns VNIs.
    fn resolve_conflicts(&mut self) {
        // The built-in ingress network exists only while no user-defined one does.
        self.all.remove(&INGRESS);
        if !self.all.values().any(|network| network.is_ingress()) {
            let network = self.stored_ingress.clone().or_else(Network::ingress);
            self.all.extend(network.map(|network| (INGRESS, network)));
        }
        // Networks are visited oldest first, so the older one wins a name, a subnet or a VNI.
        let mut order: Vec<NetworkId> = self.all.keys().copied().collect();
        order.sort_by_key(|id| self.all.get(id).map(Network::order));
        let mut names: BTreeMap<String, NetworkId> = BTreeMap::new();
        let mut ranges: Vec<(Subnet, String)> = Vec::new();
        let mut vnis = BTreeSet::new();
        for id in order {
            let Some(network) = self.all.get_mut(&id) else { continue };
            let owner = *names.entry(network.name.clone()).or_insert(id);
            network.shadowed_by = Some(owner).filter(|owner| *owner != id);
            let taken = ranges.iter().find(|(range, _)| range.overlaps(network.subnet));
            network.unusable = match (network.shadowed_by, taken) {
                (Some(other), _) => Some(format!(
                    "network {} ({id}) cannot be used: {other}, created earlier, has the same name; remove one of them",
                    network.name
                )),
                (None, Some((range, other))) => Some(format!(
                    "network {} cannot be used: its range {} overlaps with {range} of network {other}, created earlier; remove it and create it again",
                    network.name, network.subnet
                )),
                (None, None) => None,
            };
            if network.unusable.is_none() {
                ranges.push((network.subnet, network.name.clone()));
            }
            let hash = Digest::of_bytes(format!("vni {id}").as_bytes()).0;
            // The remainder is less than `VNI_COUNT`, so it fits in a u32.
            let first = (hash % u128::from(VNI_COUNT)) as u32;
            let free = (0..VNI_COUNT).map(|n| VNI_FIRST + (first + n) % VNI_COUNT);
            network.vni = free.into_iter().find(|n| !vnis.contains(n)).unwrap_or(VNI_FIRST);
            vnis.insert(network.vni);
        }
    }

    pub(crate) fn get(&self, id: NetworkId) -> Option<&Network> {
        self.all.get(&id)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Network> {
        self.all.values()
    }

    /// Returns the network that owns this name.
    pub(crate) fn named(&self, name: &str) -> Option<&Network> {
        self.all.values().find(|n| n.shadowed_by.is_none() && n.name == name)
    }

    /// Returns the ingress network, which carries traffic to published ports.
    pub(crate) fn ingress(&self) -> Option<&Network> {
        self.all.values().filter(|n| n.is_ingress()).min_by_key(|n| n.order())
    }

    /// Returns the subnet of the built-in ingress network, and whether it is encrypted.
    pub(crate) fn builtin_ingress(&self) -> (Subnet, bool) {
        self.stored_ingress
            .as_ref()
            .map_or((INGRESS_SUBNET, false), |stored| (stored.subnet, stored.encrypted))
    }

    pub(crate) fn builtin_ingress_mtu(&self) -> Option<u32> {
        self.stored_ingress.as_ref()?.mtu
    }

    /// Returns the networks that overlap a subnet.
    pub(crate) fn overlapping(&self, subnet: Subnet) -> impl Iterator<Item = &Network> {
        self.all.values().filter(move |network| network.subnet.overlaps(subnet))
    }

    /// Picks a subnet that overlaps no other network and contains no host address, and that has the lowest
    /// [`overlap_risk`] with `routes`. The search starts at a hash of `id`, so that concurrently created networks
    /// probably get different subnets. `wide` is as in [`SubnetPools::subnets`].
    pub(crate) fn free_range(
        &self,
        id: NetworkId,
        hosts: impl Iterator<Item = IpAddr>,
        routes: &BTreeSet<Subnet>,
        pools: Option<&SubnetPools>,
        wide: bool,
        avoid: Option<Subnet>,
    ) -> Option<Subnet> {
        let hosts: BTreeSet<IpAddr> = hosts.collect();
        let hash = Digest::of_bytes(format!("range {id}").as_bytes()).0;
        let inside =
            |range: Subnet, ip: &IpAddr| matches!(ip, IpAddr::V4(ip) if range.contains(*ip));
        let candidates = SubnetPools::subnets(pools, wide, hash)
            .filter(|range| !avoid.is_some_and(|avoided| avoided.overlaps(*range)));
        let mut best: Option<(Option<u8>, Subnet)> = None;
        for range in candidates {
            let risk = overlap_risk(routes, range);
            if best.is_none_or(|(lowest, _)| risk < lowest)
                && self.overlapping(range).next().is_none()
                && !hosts.iter().any(|ip| inside(range, ip))
            {
                best = Some((risk, range));
                if risk.is_none() {
                    break;
                }
            }
        }
        best.map(|(_, range)| range)
    }
}

#[cfg(test)]
mod tests {
    use membership::id::CellId;

    use super::*;
    use crate::desired::test_record;

    fn record(id: u128, created_ms: u64, spec: Value, subnet: &str) -> Record {
        let created = Stamp { ms: created_ms, counter: 0 };
        let body = NetworkBody::new(created, spec, subnet.parse().unwrap(), false);
        test_record(
            Key { kind: Kind::Network, id },
            100 + created_ms,
            Some(serde_json::to_vec(&body).unwrap()),
        )
    }

    fn networks(records: Vec<Record>) -> Networks {
        Networks::read(&Registers::load(CellId(0), records))
    }

    #[test]
    fn stored_body_is_stable() {
        let body = record(1, 5, json!({"Name": "back", "X": 1}), "10.9.0.0/16").body.unwrap();
        assert_eq!(
            String::from_utf8(body).unwrap(),
            r#"{"v":1,"created_ms":5,"created_counter":0,"spec":{"Name":"back","X":1},"subnet":"10.9.0.0/16"}"#
        );
    }

    #[test]
    fn engine_local_network_has_no_subnet() {
        let spec = json!({"Name": "lan", "Driver": "macvlan", "ConfigFrom": {"Network": "part"}});
        let body =
            serde_json::to_vec(&NetworkBody::engine_local(Stamp { ms: 5, counter: 0 }, spec));
        let record = Record { body: body.ok(), ..record(7, 5, json!({}), "10.9.0.0/16") };
        let mut all = networks(vec![record.clone()]);
        assert!(all.get(NetworkId(7)).is_none() && all.iter().count() == 1);
        assert_eq!(all.name_of(NetworkId(7)), Some("lan"));
        let gone = Record { body: None, stamp: Stamp { ms: 900, counter: 0 }, ..record.clone() };
        let mut registers = Registers::load(CellId(0), vec![record]);
        registers.merge(gone);
        all.refresh(NetworkId(7), &registers);
        assert_eq!(all.name_of(NetworkId(7)), None);
    }

    #[test]
    fn older_network_wins_name_and_subnet_conflicts() {
        let named = |name: &str| json!({ "Name": name });
        let all = networks(vec![
            record(1, 30, named("a"), "10.1.0.0/16"),
            record(2, 20, named("a"), "10.2.0.0/16"),
            record(3, 10, named("b"), "10.3.0.0/16"),
            record(4, 40, named("c"), "10.3.7.0/24"),
        ]);
        assert_eq!(all.named("a").unwrap().id, NetworkId(2));
        assert_eq!(all.get(NetworkId(1)).unwrap().shadowed_by, Some(NetworkId(2)));
        let unusable: Vec<u128> =
            all.iter().filter(|n| n.unusable.is_some()).map(|n| n.id.0).collect();
        assert_eq!(unusable, [1, 4]);
        let reason = all.get(NetworkId(4)).unwrap().unusable.clone().unwrap();
        assert!(reason.contains("10.3.7.0/24") && reason.contains("network b"), "{reason}");
        let vnis: BTreeSet<u32> = all.iter().map(|n| n.vni).collect();
        assert_eq!(vnis.len(), 5, "including the ingress network");
    }

    #[test]
    fn free_range_avoids_hosts_and_other_networks() {
        let pick = |all: &Networks, host: Option<IpAddr>| {
            let routes = BTreeSet::new();
            all.free_range(NetworkId(7), host.into_iter(), &routes, None, false, None).unwrap()
        };
        let all = networks(Vec::new());
        let first = pick(&all, None);
        let host = IpAddr::V4(first.nth(9).unwrap());
        let second = pick(&all, Some(host));
        assert!(!second.overlaps(first));
        let all = networks(vec![record(1, 1, json!({"Name": "a"}), &second.to_string())]);
        let third = pick(&all, Some(host));
        assert!(!third.overlaps(first) && !third.overlaps(second));
    }

    #[test]
    fn explicit_encryption_option_overrides_the_stored_default() {
        let auto_encrypted = |options: Value| {
            let spec = json!({"Name": "back", "Options": options});
            let created = Stamp { ms: 5, counter: 0 };
            let body = NetworkBody::new(created, spec, "10.9.0.0/16".parse().unwrap(), true);
            let body = Some(serde_json::to_vec(&body).unwrap());
            let record = Record { body, ..record(1, 5, json!({}), "10.9.0.0/16") };
            let network = networks(vec![record]).get(NetworkId(1)).unwrap().clone();
            (network.encrypted, network.encryption_disabled)
        };
        assert_eq!(auto_encrypted(json!({})), (true, false));
        assert_eq!(auto_encrypted(json!({"encrypted": "false"})), (false, true));
    }

    #[test]
    fn the_lower_of_the_stored_and_the_requested_mtu_applies() {
        let mtu = |options: Value| {
            let spec = json!({"Name": "back", "Options": options});
            let body = NetworkBody::new(Stamp::default(), spec, INGRESS_SUBNET, true);
            let body = serde_json::to_vec(&body.with_mtu(Some(1280))).ok();
            Network::read(&Record { body, ..record(1, 5, json!({}), "10.9.0.0/16") }).unwrap().mtu
        };
        assert_eq!(mtu(json!({})), Some(1280));
        assert_eq!(mtu(json!({ MTU_OPTION: "1400" })), Some(1280));
        assert_eq!(mtu(json!({ MTU_OPTION: "1000" })), Some(1000));
    }

    #[test]
    fn builtin_ingress_network_can_be_stored_as_encrypted() {
        let body = serde_json::to_vec(&NetworkBody::builtin_ingress(INGRESS_SUBNET, true)).unwrap();
        assert_eq!(
            String::from_utf8(body.clone()).unwrap(),
            r#"{"v":1,"created_ms":0,"created_counter":1,"spec":{"Name":"ingress","Driver":"overlay","Ingress":true},"subnet":"10.255.0.0/16","encrypted":true}"#
        );
        let recorded =
            Record { body: Some(body), ..record(INGRESS.0, 0, json!({}), "10.1.0.0/16") };
        let all = networks(vec![recorded.clone()]);
        assert!(all.ingress().unwrap().encrypted && all.iter().count() == 1);
        assert!(!networks(Vec::new()).ingress().unwrap().encrypted);
        // A user-defined ingress network replaces the built-in one. After its removal the stored choice applies again.
        let own = record(5, 1, json!({"Name": "in", "Ingress": true}), "10.77.0.0/16");
        let mut registers = Registers::load(CellId(0), vec![recorded, own.clone()]);
        let mut all = Networks::read(&registers);
        assert_eq!(all.ingress().unwrap().id, NetworkId(5));
        let gone = Record { body: None, stamp: Stamp { ms: 900, counter: 0 }, ..own };
        registers.merge(gone);
        all.refresh(NetworkId(5), &registers);
        assert!(all.ingress().is_some_and(|one| one.id == INGRESS && one.encrypted));
    }

    #[test]
    fn user_defined_ingress_network_replaces_the_builtin() {
        assert_eq!(networks(Vec::new()).ingress().unwrap().id, INGRESS);
        let own = json!({"Name": "in", "Ingress": true});
        let all = networks(vec![record(5, 1, own, "10.77.0.0/16")]);
        assert_eq!(all.ingress().unwrap().id, NetworkId(5));
        assert_eq!(all.iter().count(), 1);
    }
}
