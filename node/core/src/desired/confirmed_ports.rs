//! The record of the hosts for which the public ports of a Compose project were confirmed.
//!
//! It is a `Kind::Cluster` record, so that it outlasts a restore. Of two concurrent confirmations one is lost, without a
//! conflict: its ports stay closed, and the status says so.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::NodeId;
use membership::record::{AUTOMATIC, Kind, Record};
use membership::registers::Registers;
use serde::{Deserialize, Serialize};
use shoal_model::io::command::CommandError;
use shoal_model::record_keys;
use shoal_model::spec::public_ports::PublicPort;

use crate::desired::typed_keys::{TypedKey, Write, decode};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ConfirmedPorts {
    v: u16,
    stack: String,
    /// Every port that was ever listed. Entries are only appended.
    ports: Vec<PublicPort>,
    hosts: Vec<ConfirmedHost>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ConfirmedHost {
    id: NodeId,
    /// That of its admission, which changes if the host leaves and joins again. `None` if it had not arrived yet.
    since_ms: Option<u64>,
    /// Indexes into the list of ports.
    open: BTreeSet<usize>,
}

/// One membership of a host: its id, and the `since_ms` of its admission.
pub(crate) type Membership = (NodeId, Option<u64>);

impl ConfirmedHost {
    fn is(&self, (id, since_ms): Membership) -> bool {
        self.id == id && (self.since_ms.is_none() || self.since_ms == since_ms)
    }
}

fn key_of(stack: &str) -> TypedKey<ConfirmedPorts> {
    TypedKey::new(record_keys::confirmed_ports(stack))
}

pub(crate) fn delete(stack: &str) -> Write {
    key_of(stack).delete()
}

impl ConfirmedPorts {
    pub(crate) fn none(stack: &str) -> Self {
        Self { v: 1, stack: stack.to_owned(), ..Self::default() }
    }

    pub(crate) fn read(registers: &Registers, stack: &str) -> Option<Self> {
        key_of(stack).read(registers)
    }

    pub(crate) fn is_record(record: &Record) -> bool {
        record.key.kind == Kind::Cluster && decode::<Self>(record).is_some()
    }

    pub(crate) fn write(&self) -> Result<Write, CommandError> {
        let (key, mut body) = key_of(&self.stack).write(self)?;
        body.iter_mut().for_each(|bytes| bytes.push(AUTOMATIC));
        Ok((key, body))
    }

    pub(crate) fn has_listed(&self, port: &PublicPort) -> bool {
        self.ports.contains(port)
    }

    pub(crate) fn open_on(&self, host: Membership) -> impl Iterator<Item = &PublicPort> {
        let entry = self.hosts.iter().find(|entry| entry.is(host));
        entry.into_iter().flat_map(|entry| &entry.open).filter_map(|index| self.ports.get(*index))
    }

    /// Opens `ports` on `hosts`. The hosts that are not among the `members` any more are forgotten.
    pub(crate) fn confirm(
        &mut self,
        ports: &BTreeSet<PublicPort>,
        hosts: &BTreeSet<NodeId>,
        members: impl Iterator<Item = Membership>,
    ) {
        let mut indexes = BTreeSet::new();
        for port in ports {
            if !self.has_listed(port) {
                self.ports.push(port.clone());
            }
            indexes.extend(self.ports.iter().position(|listed| listed == port));
        }
        let mut earlier = BTreeMap::new();
        earlier.extend(self.hosts.drain(..).map(|entry| (entry.id, entry)));
        for (id, since_ms) in members {
            let entry = earlier.remove(&id).filter(|entry| entry.is((id, since_ms)));
            let mut open = entry.map(|entry| entry.open).unwrap_or_default();
            if hosts.contains(&id) {
                open.extend(&indexes);
            }
            if !open.is_empty() {
                self.hosts.push(ConfirmedHost { id, since_ms, open });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use shoal_model::slot::Protocol;

    use super::*;

    #[test]
    fn the_stored_format_is_fixed() {
        let service = "s_db".to_owned();
        let port = PublicPort { service, published: 1, target: 2, protocol: Protocol::Udp };
        let (mut record, host) = (ConfirmedPorts::none("s"), NodeId(7));
        record.confirm(&[port].into(), &[host].into(), [(host, Some(5))].into_iter());
        let stored = r#"{"v":1,"stack":"s","ports":[{"service":"s_db","published":1,"target":2,"protocol":"Udp"}],"hosts":[{"id":7,"since_ms":5,"open":[0]}]} "#;
        assert_eq!(String::from_utf8(record.write().unwrap().1.unwrap()).unwrap(), stored);
        assert_eq!(serde_json::from_str::<ConfirmedPorts>(stored).unwrap(), record);
        assert_eq!([5, 6].map(|since| record.open_on((host, Some(since))).count()), [1, 0]);
    }
}
