//! The messages that hosts exchange about volumes. Both enums are append-only.

use membership::wire::Versioned;
use serde::{Deserialize, Serialize};
use shoal_model::io::volumes::Position;

/// The first byte of every request.
pub const TAG: u8 = b'f';

/// `volume` is the name of a bundle's first volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Stream the volume's data and then its changes, until either side closes the stream. The flag is set if the
    /// sender has a valid copy.
    Follow { volume: String, whole: bool },
    /// Send the hashes of the local content, in frames.
    Inventory { volume: String },
    /// The sender has everything up to `position`; with `last`, that was the final round. No response.
    Confirm { volume: String, position: Position, last: bool },
    /// Describe the local data: [`Response::Copy`], `UndatedCopy`, `Data`, `Missing`, or `Refused` if there is none.
    Describe { volume: String },
    /// The sender's disk has no space for a copy. No response.
    NoSpace { volume: String },
    /// `Follow` for a bundle of several volumes. Since protocol 16.
    FollowBundle { volumes: Vec<String>, whole: bool },
    /// `Follow` for existing data that is not replicated yet. Since protocol 16.
    Adopt { volume: String, whole: bool },
    /// `Follow`, `FollowBundle` or `Adopt` from a member that understands catch-ups and dated rounds. `clock_ms` is a
    /// reading of its monotonic clock. Since protocol 17.
    Subscribe { volumes: Vec<String>, has_valid_copy: bool, adopting: bool, clock_ms: u64 },
    /// `Confirm` with a new reading of the clock, so that drift does not add up. Since protocol 17.
    Acknowledge { volume: String, position: Position, last: bool, clock_ms: u64 },
    /// `Inventory` from a host that has the snapshots `bases`. A copy that equals one is not read. Since protocol 17.
    /// `bases` also marks the volumes that the sender scans: see [`Request::resume`].
    Resume { volume: String, bases: Vec<u64> },
    /// Compare the volume with the sender's copy without waiting for the interval. No response. A member before protocol 21 drops it.
    /// A standby that gets it from its source verifies its cached hashes, if it has any: [`crate::Job::RereadCopy`].
    Compare { volume: String },
}

impl Versioned for Request {
    const TAG: u8 = TAG;
    const VERSION: u8 = 1;
    const LIMIT: usize = 16 * 1024;
}

/// Stands among the ids of snapshots for the scanned volume with this index. An id is a 64-bit hash, so it equals no marker.
fn scan_marker(index: usize) -> u64 {
    u64::MAX - index as u64
}

/// Removes the markers from the `bases` of a [`Request::Resume`] for `count` volumes, and returns the indexes of the scanned ones.
pub(crate) fn take_scanned(bases: &mut Vec<u64>, count: usize) -> Vec<usize> {
    let scanned = Vec::from_iter((0..count).filter(|index| bases.contains(&scan_marker(*index))));
    bases.retain(|id| !scanned.iter().any(|index| *id == scan_marker(*index)));
    scanned
}

impl Request {
    /// Asks for the inventory of a bundle whose volumes have the snapshots `bases`, except those with the indexes `scanned`. A member
    /// before protocol 22 takes their markers for snapshots that it lacks, and reads those volumes instead of using its cache.
    pub fn resume(volume: String, mut bases: Vec<u64>, scanned: &[usize]) -> Self {
        bases.extend(scanned.iter().copied().map(scan_marker));
        Self::Resume { volume, bases }
    }

    pub fn volume(&self) -> &str {
        match self {
            Self::Follow { volume, .. }
            | Self::Inventory { volume }
            | Self::Resume { volume, .. }
            | Self::Confirm { volume, .. }
            | Self::Acknowledge { volume, .. }
            | Self::Describe { volume }
            | Self::NoSpace { volume }
            | Self::Compare { volume }
            | Self::Adopt { volume, .. } => volume,
            Self::FollowBundle { volumes, .. } | Self::Subscribe { volumes, .. } => {
                volumes.first().map_or("", String::as_str)
            }
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    /// A difference follows, up to an empty frame. It is applied as it arrives and leaves the copy inconsistent.
    Fill,
    /// A difference follows, up to an empty frame. It is applied atomically. `last`: nothing writes the volume any more.
    Round { position: Position, last: bool },
    /// Heartbeat: `position` is still the latest round, as of `compared_ms` milliseconds ago.
    Unchanged { position: Position, last: bool, compared_ms: u64 },
    /// The host has a valid copy. The writer may have continued for `lost_ms` milliseconds after it.
    Copy { position: Position, lost_ms: u64 },
    /// The request is refused, with the reason.
    Refused(String),
    /// The host has a valid copy of unknown age. Since protocol 16.
    UndatedCopy { position: Position },
    /// The host has data that is not a valid copy, or that is being written. Since protocol 16.
    Data,
    /// The host is the last writer, but its data is gone; `position` is older data that it has instead. Since protocol 16.
    Missing { position: Option<Position> },
    /// Pages for the next round follow, up to an empty frame. They leave the copy as it is. Since protocol 17.
    CatchUp,
    /// `Round` with its time. Since protocol 17.
    DatedRound(DatedRound),
    /// The latest round, or `None` while the first one is being prepared. After a round, `None` asks for its confirmation
    /// without delay. Since protocol 17.
    Heartbeat(Option<DatedRound>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatedRound {
    pub position: Position,
    /// Nothing writes the volume any more.
    pub last: bool,
    /// The round has everything that was written before this time on the receiver's clock. Unlike an age, a time stays
    /// true however long the message is delayed. It may be [`UNKNOWN_TIME`].
    pub as_of_ms: u64,
}

/// The date of a round that a standby passes on.
pub(super) const UNKNOWN_TIME: u64 = 0;

impl Versioned for Response {
    const TAG: u8 = b's';
    const VERSION: u8 = 1;
    const LIMIT: usize = 4 * 1024;
}

#[cfg(test)]
mod tests {
    use membership::wire::encode;

    use super::*;

    #[test]
    fn the_encoding_never_changes() {
        let hex = |bytes: Vec<u8>| -> String { bytes.iter().map(|b| format!("{b:02x}")).collect() };
        let (db, position) = (|| "db".to_owned(), Position { epoch: 5, round: 7 });
        let requests = [
            (Request::Follow { volume: db(), whole: true }, "66010002646201"),
            (Request::Inventory { volume: db() }, "660101026462"),
            (Request::Resume { volume: db(), bases: vec![7] }, "6601090264620107"),
            (Request::resume(db(), vec![7], &[1]), "6601090264620207fdfeffffffffffffff"),
            (Request::Confirm { volume: db(), position, last: true }, "660102026462050701"),
            (Request::Describe { volume: db() }, "660103026462"),
            (Request::NoSpace { volume: db() }, "660104026462"),
            (Request::Compare { volume: db() }, "66010a026462"),
            (Request::FollowBundle { volumes: vec![db()], whole: true }, "6601050102646201"),
            (Request::Adopt { volume: db(), whole: false }, "66010602646200"),
            (
                Request::Subscribe {
                    volumes: vec![db()],
                    has_valid_copy: true,
                    adopting: false,
                    clock_ms: 9,
                },
                "66010701026462010009",
            ),
            (
                Request::Acknowledge { volume: db(), position, last: true, clock_ms: 9 },
                "66010802646205070109",
            ),
        ];
        for (request, bytes) in requests {
            assert_eq!(hex(encode(&request).unwrap()), bytes, "{request:?}");
        }
        let round = DatedRound { position, last: true, as_of_ms: 9 };
        let responses = [
            (Response::Fill, "730100"),
            (Response::Round { position, last: true }, "730101050701"),
            (Response::Unchanged { position, last: false, compared_ms: 3 }, "73010205070003"),
            (Response::Copy { position, lost_ms: 9 }, "730103050709"),
            (Response::Refused("x".to_owned()), "7301040178"),
            (Response::UndatedCopy { position }, "7301050507"),
            (Response::Data, "730106"),
            (Response::Missing { position: Some(position) }, "730107010507"),
            (Response::CatchUp, "730108"),
            (Response::DatedRound(round), "73010905070109"),
            (Response::Heartbeat(Some(round)), "73010a0105070109"),
        ];
        for (response, bytes) in responses {
            assert_eq!(hex(encode(&response).unwrap()), bytes, "{response:?}");
        }
    }
}
