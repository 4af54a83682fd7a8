//! The records of releases, and the services that belong to a stack.
//!
//! They are `Kind::Hosts` records, which members of every version store and forward, which cause no conflicts, and which a
//! restore drops.

use membership::record::{Kind, Record};
use membership::registers::Registers;
use shoal_model::io::releases::{Release, ReleaseSpecs};
use shoal_model::record_keys;

use crate::desired::services::{Service, Services};

fn decode(record: &Record) -> Option<Release> {
    serde_json::from_slice(record.body.as_deref()?).ok()
}

/// The releases of a stack, oldest first.
pub(crate) fn read_releases(registers: &Registers, stack: &str) -> Vec<Release> {
    let ids = record_keys::release(stack, 0).id..=record_keys::release(stack, u32::MAX).id;
    let mut releases = Vec::from_iter(registers.live_within(Kind::Hosts, ids).filter_map(decode));
    releases.retain(|release| release.stack == stack);
    releases.sort_unstable_by_key(Release::order);
    releases
}

pub(crate) fn read_all_releases(registers: &Registers) -> Vec<Release> {
    registers.live_within(Kind::Hosts, record_keys::RELEASE_IDS).filter_map(decode).collect()
}

pub(crate) fn read_specs(registers: &Registers, stack: &str, id: u32) -> Option<ReleaseSpecs> {
    let record = registers.get(&record_keys::release_specs(stack, id))?;
    serde_json::from_slice(record.body.as_deref()?).ok()
}

/// Anyone can set the stack's label, so a service of another namespace does not count.
pub(crate) fn services_of<'s>(services: &'s Services, stack: &str) -> Vec<&'s Service> {
    let is_member = |service: &&Service| {
        service.submitted.stack() == Some(stack)
            && service.origin.is_none()
            && service.shadowed_by.is_none()
            && services.namespace_of(service.name()) == services.namespace_of(stack)
    };
    services.iter().filter(is_member).collect()
}
