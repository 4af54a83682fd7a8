//! What one node's core says to another's. Encoded by [`crate::wire`], carried by the `gossip` crate:
//! small messages as QUIC datagrams (which may be lost), larger ones as streams.
//!
//! Every message may arrive twice, late, out of order or not at all; handling one twice changes
//! nothing. Append only: the order of the variants is part of the wire format.

use serde::{Deserialize, Serialize};

use crate::clock::Stamp;
use crate::fact::SignedFact;
use crate::id::{CellId, NodeId, ServiceId};
use crate::record::{Key, Record};
use crate::sync::SyncMessage;
use crate::time::{Millis, Wall};

/// A message with the cell it belongs to. The sender is known from the connection, never from here.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Envelope {
    pub cell: CellId,
    pub message: Message,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// Are you there? Answered by [`Message::Ack`] from the core itself, so that a stuck loop does
    /// not look alive because its network task still runs.
    Ping {
        seq: u64,
    },
    Ack {
        seq: u64,
    },
    /// Please ping `target` for me; answered by [`Message::IndirectAck`] if it answers.
    PingFor {
        seq: u64,
        target: NodeId,
    },
    IndirectAck {
        seq: u64,
        target: NodeId,
    },
    /// Urgent news about observed state.
    Facts(Vec<SignedFact>),
    /// Urgent news about desired state. Whoever has put them on its disk answers `Stored` to the
    /// sender when `confirm` is set.
    Records {
        records: Vec<Record>,
        confirm: bool,
    },
    /// These records are on the sender's disk.
    Stored(Vec<(Key, Stamp, NodeId)>),
    /// Anti-entropy of desired state.
    Sync(SyncMessage),
    /// The sender is going away on purpose and has handed over what it ran.
    Leaving,
    /// Asks for every fact the receiver holds: a node that starts or was cut off asks before it acts.
    Hello {
        want_facts: bool,
    },
    /// Answer to `Hello`, beside the facts it asked for: there are so many of them. It may overtake them.
    Welcome {
        facts: u32,
    },
    /// What the sender's wall clock shows; `asks`: and what does yours? Since protocol 2.
    Time {
        wall: Wall,
        asks: bool,
    },
    /// What services use on the sender's host, for their steward. Since protocol 6.
    Load(Vec<Reading>),
    /// What all replicas on the sender's host use together, in thousandths of a core, for who orders hosts. Since protocol 7.
    HostLoad(u64),
    /// May the sender write these volumes, and nobody else? It needs those of `back` no more. Since protocol 7.
    Borrow {
        seq: u64,
        wishes: Vec<Wish>,
        back: Vec<u128>,
    },
    /// For a while nobody else gets these from the sender. Since protocol 7.
    Lent {
        seq: u64,
        volumes: Vec<u128>,
    },
    /// As `Borrow`, from a volume's writer that will count on the grant for `hold`. Answered by `Lent`. Since protocol 9.
    Extend {
        seq: u64,
        wishes: Vec<Wish>,
        hold: Millis,
    },
    /// The sender's process is about to restart, and renews no lease meanwhile. Since protocol 9.
    Restarting,
    /// How busy the sender's autoscaled replicas are, for their steward. Since protocol 10.
    Activity(Vec<Activity>),
}

/// How busy one replica is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Activity {
    pub service: ServiceId,
    pub slot: u32,
    /// In thousandths of a core, or of the load that the replica reports of itself.
    pub level: u64,
}

/// A volume that somebody wants to write or go on writing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wish {
    /// The id of its record.
    pub volume: u128,
    /// The claim on the slot that writes it.
    pub epoch: u64,
    /// More than half of the members have lent it to the sender.
    pub has_it: bool,
}

/// What one service uses on one host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reading {
    pub service: ServiceId,
    /// Replicas that serve there.
    pub ready: u32,
    /// Those of them that were measured, and the processor time that they use together, in thousandths of a core.
    pub warm: u32,
    pub used: u64,
    /// Requests that this host takes for the service, in a thousand seconds; `None` where it has no routes.
    pub requests: Option<u64>,
}
