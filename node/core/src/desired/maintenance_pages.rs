//! The records of the stacks' maintenance pages.
//!
//! They are `Kind::Hosts` records, which members of every version store and forward, which cause no conflicts, and which a
//! restore drops.

use membership::record::{Kind, Record};
use membership::registers::Registers;
use shoal_model::io::maintenance_page::MaintenancePage;
use shoal_model::record_keys::{self, MAINTENANCE_PAGE_IDS};

use crate::desired::services::{Service, Services};

pub(crate) fn decode_page(record: &Record) -> Option<MaintenancePage> {
    if !record_keys::is_maintenance_page(record.key) {
        return None;
    }
    serde_json::from_slice(record.body.as_deref()?).ok()
}

pub(crate) fn read_page(registers: &Registers, stack: &str) -> Option<MaintenancePage> {
    let page = decode_page(registers.get(&record_keys::maintenance_page(stack))?)?;
    (page.stack == stack).then_some(page)
}

pub(crate) fn read_pages(registers: &Registers) -> Vec<MaintenancePage> {
    registers.live_within(Kind::Hosts, MAINTENANCE_PAGE_IDS).filter_map(decode_page).collect()
}

/// The page that replaces a service's responses. As for releases, a service of another namespace is no part of the stack.
pub(crate) fn page_for(
    registers: &Registers,
    services: &Services,
    service: &Service,
) -> Option<MaintenancePage> {
    let page = read_page(registers, service.submitted.stack()?)?;
    (services.namespace_of(service.name()) == services.namespace_of(&page.stack)).then_some(page)
}
