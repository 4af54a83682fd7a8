//! Unauthorised and malformed traffic: hosts without the token, and members that follow their messages with corrupted
//! ones.
//!
//! The handshake belongs to the gossip crate and is tested there. Here it is one condition in [`World::dial`], and a
//! run shows that no cluster state bypasses it. A corrupted message is a real one with altered bytes. Anything that the
//! gossip crate rejects before the core sees it (undecodable bytes, facts with invalid signatures) is dropped here too;
//! the rest is delivered to the core, as in the daemon. Well-formed lies (that a member has stored a record, or that a
//! peer responded) are out of scope.

use membership::message::{Envelope, Message};
use membership::wire;

use super::net::ConnId;
use super::{Event, World};
use crate::kernel::time::Span;
use crate::models::links::HostIx;
use crate::world::host::WALL_ORIGIN_MS;
use crate::world::observation::Observation;

/// Corrupted records are stamped this far in the future, so no node may accept them.
const AHEAD_MS: u64 = 600_000;
/// The maximum length of a message of random bytes.
const NOISE_BYTES: u64 = 200;

impl World {
    /// Makes a host an outsider: it knows the others' addresses but has no token.
    pub fn make_outsider(&mut self, host: HostIx) {
        self.hosts[host.i()].outsider = true;
        let id = self.hosts[host.i()].id;
        self.observations.push(Observation::Outsider { host, id });
    }

    /// Whether a handshake can succeed: both hosts have the token, or neither.
    pub(super) fn can_handshake(&self, a: HostIx, b: HostIx) -> bool {
        (self.hosts[a.i()].outsider == self.hosts[b.i()].outsider || self.admit_all)
            && self.admit_each_other(a, b)
    }

    /// Records that a message from one host has reached another.
    pub(super) fn observe_delivery(&mut self, from: HostIx, to: HostIx) {
        if self.hosts[to.i()].outsider && !self.hosts[from.i()].outsider {
            let id = self.hosts[to.i()].id;
            self.observations.push(Observation::SentToOutsider { host: from, id });
        }
    }

    /// Makes a host follow `per_mille` of its messages with a corrupted one. 0 disables it.
    pub fn set_garbling(&mut self, host: HostIx, per_mille: u32) {
        if per_mille == 0 {
            self.garbling.remove(&host);
        } else {
            self.garbling.insert(host, per_mille);
        }
    }

    /// Randomly follows the message being sent with a corrupted copy.
    pub(super) fn garble(&mut self, from: HostIx, to: HostIx, conn: ConnId, bytes: &[u8]) {
        let Some(share) = self.garbling.get(&from).copied() else { return };
        if !self.rngs.garbage.per_mille(share) {
            return;
        }
        let broken = self.corrupt(bytes);
        let Ok(Envelope { cell, message }) = wire::decode::<Envelope>(&broken) else {
            self.unreadable += 1;
            return;
        };
        if cell.0 != 0 {
            self.unreadable += 1;
            return;
        }
        let message = match message {
            Message::Facts(_) => {
                self.unreadable += 1;
                return;
            }
            Message::Stored(_) | Message::Ack { .. } | Message::IndirectAck { .. } => return,
            Message::Records { mut records, confirm } => {
                for record in &mut records {
                    record.key.id = self.rngs.garbage.id();
                    record.stamp.ms = WALL_ORIGIN_MS + self.now.0 / 1_000 + AHEAD_MS;
                    self.observations.push(Observation::Garbage { id: record.key.id });
                }
                Message::Records { records, confirm }
            }
            other => other,
        };
        self.readable += 1;
        let message = Box::new(message);
        self.later(Span::us(500), Event::Packet { from, to, conn, message });
    }

    /// Returns a corrupted copy of `bytes`.
    fn corrupt(&mut self, bytes: &[u8]) -> Vec<u8> {
        let rng = &mut self.rngs.garbage;
        let mut broken = bytes.to_vec();
        match rng.below(5) {
            0 => broken.truncate(rng.index(bytes.len())),
            1 => broken.extend((0..rng.between(1, 16)).map(|_| rng.next_u64() as u8)),
            2 => broken = (0..rng.below(NOISE_BYTES)).map(|_| rng.next_u64() as u8).collect(),
            _ => {
                for _ in 0..rng.between(1, 4) {
                    let at = rng.index(broken.len());
                    if let Some(byte) = broken.get_mut(at) {
                        *byte ^= 1 << rng.below(8);
                    }
                }
            }
        }
        broken
    }
}
