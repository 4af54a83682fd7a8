//! What is still known of services and networks that were removed: for a while what members say of them, for what runs has
//! to be stopped first; then nothing but the record that they are gone.

use membership::fact::FactKey;
use membership::record::{Key, Record};

use crate::view::View;

/// So many rounds of housekeeping it takes until everybody has stopped what it ran, and said so.
const ROUNDS: u32 = 12;

impl View {
    /// Notes whether a service or network is there.
    pub(crate) fn note_removal(&mut self, key: Key) {
        if self.is_removed(&key) {
            self.removed.entry(key).or_insert(ROUNDS);
        } else {
            self.removed.remove(&key);
        }
    }

    fn is_removed(&self, key: &Key) -> bool {
        self.registers.get(key).is_some_and(Record::is_tombstone)
    }

    /// It is about something that is gone and forgotten: whoever says so has not heard of that yet.
    pub(crate) fn is_forgotten(&self, key: &FactKey) -> bool {
        let forgotten = |key: Key| !self.removed.contains_key(&key) && self.is_removed(&key);
        key.about().is_some_and(forgotten)
    }

    /// One round of housekeeping: drops what members said of what has been gone for long enough. Answers what that is.
    pub(crate) fn forget_removed(&mut self) -> Vec<Key> {
        let mut over = Vec::new();
        self.removed.retain(|removed, rounds| {
            *rounds = rounds.saturating_sub(1);
            if *rounds == 0 {
                over.push(*removed);
            }
            *rounds > 0
        });
        for removed in &over {
            for (owner, key) in self.facts.forget(*removed) {
                // Without a value there is nothing that could not be read.
                let _ = match key {
                    FactKey::Endpoints { service, part } => {
                        self.take_endpoints(owner, service, part, None)
                    }
                    FactKey::History { service } => {
                        self.histories.remove(&(service, owner));
                        Ok(())
                    }
                    FactKey::Blocks { network } => self.take_blocks(owner, network, None),
                    FactKey::Containers { network } => self.take_containers(owner, network, None),
                    _ => self.take_claims(owner, key, None),
                };
            }
        }
        over
    }
}

#[cfg(test)]
mod tests {
    use membership::clock::Stamp;
    use membership::fact::SignedFact;
    use membership::id::{CellId, Incarnation, NetworkId, NodeId, ServiceId};
    use membership::record::Kind;
    use membership::time::{Instant, Now, Wall};

    use super::*;
    use crate::settings::Settings;

    fn said(key: FactKey) -> SignedFact {
        SignedFact {
            cell: CellId(0),
            owner: NodeId(2),
            incarnation: Incarnation(1),
            seq: 1,
            key,
            value: None,
            signature: Vec::new(),
        }
    }

    /// What is left of what was said once the thing is removed and some time has gone by.
    fn left_of(keys: &[FactKey], removed: Key) -> Vec<FactKey> {
        let now = Now { at: Instant(0), wall: Wall(0) };
        let mut view = View::new(Some(NodeId(1)), CellId(0), Vec::new(), &Settings::lan(), now);
        for key in keys {
            assert!(!view.is_forgotten(key) && view.facts.keep_if_newer(&said(*key)));
        }
        view.registers.merge(Record {
            cell: CellId(0),
            key: removed,
            stamp: Stamp { ms: 1, counter: 0 },
            writer: NodeId(1),
            ancestors: Vec::new(),
            body: None,
        });
        view.note_removal(removed);
        for _ in 1..ROUNDS {
            assert!(view.forget_removed().is_empty() && !view.is_forgotten(&keys[0]));
        }
        assert_eq!(view.forget_removed(), [removed]);
        assert!(view.is_forgotten(&keys[0]), "nobody brings it back");
        assert!(view.removed.is_empty());
        view.facts.all().map(|fact| fact.key).collect()
    }

    #[test]
    fn of_what_was_removed_the_record_is_left_and_nothing_else() {
        let service = ServiceId(7);
        let keys = [
            FactKey::Claims { service, part: 0 },
            FactKey::History { service },
            FactKey::Endpoints { service, part: 0 },
            FactKey::History { service: ServiceId(8) },
        ];
        assert_eq!(left_of(&keys, Key { kind: Kind::Service, id: service.0 }), keys[3..]);

        let network = NetworkId(7);
        let keys = [
            FactKey::Blocks { network },
            FactKey::Containers { network },
            FactKey::Blocks { network: NetworkId(8) },
            FactKey::History { service },
        ];
        let left = left_of(&keys, Key { kind: Kind::Network, id: network.0 });
        assert_eq!(left, [keys[3], keys[2]]);
    }
}
