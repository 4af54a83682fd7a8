//! The ids of the records that share a kind with others. Members of every version store and forward all ids of the kinds
//! that they know, so a new type of record takes ids in an existing kind.
//!
//! | Kind | Ids | Records |
//! | --- | --- | --- |
//! | `Cluster` | 0, 2, 4 and one other even constant | The cluster's spec, the unlock key, the switch for IPv6, the lineage of restores |
//! | `Cluster` | Odd hashes | Namespaces |
//! | `Cluster` | Even hashes | Backup targets, notification targets, floating addresses, the confirmed ports of stacks |
//! | `Hosts` | 0 | The provisioned hosts |
//! | `Hosts` | From 1 to 2^64 - 1 | Silences, unfinished operations, the dismissed hint, skipped members of groups, the volumes of provisioned hosts |
//! | `Hosts` | A target's id in the upper half | Its request for a backup or its delivery log; with a lower half, the progress of a series |
//! | `Hosts` | One of the two highest upper halves | Releases, and their specs |
//! | `Hosts` | The third highest upper half | Maintenance pages |
//! | `Volume` | Hashes | Shared volumes, writer terms and their generations, conflict copies and their removal |
//! | `Config` | Hashes | Documents, beside the random ids of configs |
//!
//! Types within one row hash different texts, and their bodies tell them apart. All ids are stored, and must never change.

use std::fmt::Display;
use std::ops::RangeInclusive;

use membership::id::{NodeId, ServiceId};
use membership::record::{Digest, Key, Kind};

pub const CLUSTER_SPEC: Key = Key { kind: Kind::Cluster, id: 0 };
pub const AUTOLOCK: Key = Key { kind: Kind::Cluster, id: 2 };
pub const IPV6_INGRESS: Key = Key { kind: Kind::Cluster, id: 4 };
pub const LINEAGE: Key = Key { kind: Kind::Cluster, id: 0x6c69_6e65_6167_6500 };
/// There is a single record, because the hook always receives the complete list.
pub const PROVISIONED_HOSTS: Key = Key { kind: Kind::Hosts, id: 0 };
/// The ids of silences, operations, the dismissed hint, skipped members and the volumes of provisioned hosts.
pub const SHORT_IDS: RangeInclusive<u128> = 1..=u64::MAX as u128;
/// The ids of the releases of all stacks.
pub const RELEASE_IDS: RangeInclusive<u128> = u128::MAX << 64..=u128::MAX;
/// The ids of the maintenance pages of all stacks.
pub const MAINTENANCE_PAGE_IDS: RangeInclusive<u128> =
    (u128::MAX - 2) << 64..=u128::MAX - (2 << 64);

fn hash(text: &str) -> u128 {
    Digest::of_bytes(text.as_bytes()).0
}

fn even_cluster_key(text: &str) -> Key {
    Key { kind: Kind::Cluster, id: hash(text) & !1 }
}

fn short_hash(text: &str) -> u128 {
    (hash(text) >> 64).max(1)
}

pub fn namespace(name: &str) -> Key {
    Key { kind: Kind::Cluster, id: hash(name) | 1 }
}

pub fn backup_target(name: &str) -> Key {
    even_cluster_key(&format!("backup target {name}"))
}

pub fn notification_target(name: &str) -> Key {
    even_cluster_key(&format!("notification target {name}"))
}

pub fn floating_address(address: &dyn Display) -> Key {
    even_cluster_key(&format!("floating address {address}"))
}

pub fn confirmed_ports(stack: &str) -> Key {
    even_cluster_key(&format!("confirmed ports {stack}"))
}

pub fn silence(subject: &str) -> Key {
    Key { kind: Kind::Hosts, id: short_hash(subject) }
}

pub fn operation(name: &str) -> Key {
    Key { kind: Kind::Hosts, id: short_hash(&format!("operation {name}")) }
}

/// The hint about missing targets is dismissed while this record exists.
pub fn dismissed_hint() -> Key {
    Key { kind: Kind::Hosts, id: short_hash("dismissed hint") }
}

pub fn skipped_member(service: ServiceId, slot: impl Display) -> Key {
    Key { kind: Kind::Hosts, id: short_hash(&format!("skipped member {service}.{slot}")) }
}

pub fn host_volumes(host: NodeId) -> Key {
    Key { kind: Kind::Hosts, id: short_hash(&format!("volumes of host {host}")) }
}

/// A backup target's request for a backup, or a notification target's delivery log. The ids of targets are never 0.
pub fn target_state(target: u64) -> Key {
    Key { kind: Kind::Hosts, id: u128::from(target) << 64 }
}

pub fn backup_progress(target: u64, series: &str) -> Key {
    Key { kind: Kind::Hosts, id: target_state(target).id | short_hash(series) }
}

/// The releases of a stack are adjacent.
pub fn release(stack: &str, id: u32) -> Key {
    let stack = hash(&format!("releases {stack}")) >> 96;
    Key { kind: Kind::Hosts, id: RELEASE_IDS.start() | stack << 32 | u128::from(id) }
}

pub fn release_specs(stack: &str, id: u32) -> Key {
    Key { kind: Kind::Hosts, id: release(stack, id).id - (1 << 64) }
}

pub fn maintenance_page(stack: &str) -> Key {
    let id = MAINTENANCE_PAGE_IDS.start() | short_hash(&format!("maintenance page {stack}"));
    Key { kind: Kind::Hosts, id }
}

pub fn is_maintenance_page(key: Key) -> bool {
    key.kind == Kind::Hosts && MAINTENANCE_PAGE_IDS.contains(&key.id)
}

pub fn shared_volume(name: &str) -> Key {
    Key { kind: Kind::Volume, id: hash(&format!("volume {name}")) }
}

pub fn writer_term(volume: &str) -> Key {
    Key { kind: Kind::Volume, id: hash(&format!("tenure {volume}")) }
}

/// The latest writer term of a volume since its data was replaced for the `generation`th time.
pub fn volume_generation(volume: &str, generation: u32) -> Key {
    Key { kind: Kind::Volume, id: hash(&format!("generation {generation} {volume}")) }
}

pub fn conflict_copy(host: NodeId, name: &str) -> Key {
    Key { kind: Kind::Volume, id: hash(&format!("aside {host} {name}")) }
}

pub fn conflict_copy_removal(host: NodeId, name: &str) -> Key {
    Key { kind: Kind::Volume, id: hash(&format!("discard {host} {name}")) }
}

pub fn document(name: &str) -> Key {
    Key { kind: Kind::Config, id: hash(&format!("document {name}")) }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn one_name_has_another_key_in_each_type_of_record() {
        let keys = [
            CLUSTER_SPEC,
            AUTOLOCK,
            IPV6_INGRESS,
            LINEAGE,
            PROVISIONED_HOSTS,
            namespace("a"),
            backup_target("a"),
            notification_target("a"),
            floating_address(&"a"),
            confirmed_ports("a"),
            silence("a"),
            operation("a"),
            dismissed_hint(),
            host_volumes(NodeId(1)),
            target_state(1),
            backup_progress(1, "a"),
            release("a", 1),
            release_specs("a", 1),
            maintenance_page("a"),
            shared_volume("a"),
            writer_term("a"),
            volume_generation("a", 1),
            volume_generation("a", 2),
            conflict_copy(NodeId(1), "a"),
            conflict_copy_removal(NodeId(1), "a"),
            document("a"),
        ];
        assert_eq!(BTreeSet::from(keys).len(), keys.len());
    }

    #[test]
    fn the_ranges_of_a_kind_do_not_overlap() {
        for name in ["", "a", "b", "shop", "shop_db"] {
            assert_eq!(namespace(name).id % 2, 1);
            let targets = [backup_target(name), notification_target(name), floating_address(&name)];
            assert!(targets.iter().chain(&[AUTOLOCK, LINEAGE]).all(|key| key.id % 2 == 0));
            assert!([silence(name), operation(name)].iter().all(|key| SHORT_IDS.contains(&key.id)));
            assert!([0, u32::MAX].iter().all(|id| RELEASE_IDS.contains(&release(name, *id).id)));
            assert!(!RELEASE_IDS.contains(&release_specs(name, u32::MAX).id));
            assert!(is_maintenance_page(maintenance_page(name)));
            assert!(!is_maintenance_page(release_specs(name, 0)));
            assert!(target_state(1).id > *SHORT_IDS.end());
            assert!(
                (target_state(1).id + 1..target_state(2).id).contains(&backup_progress(1, name).id)
            );
        }
    }
}
