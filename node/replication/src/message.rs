//! The messages that hosts exchange about volumes. A variant is sent as its position in the enum, so both are append-only.

use membership::wire::Versioned;
use serde::{Deserialize, Serialize};
use shoal_model::io::volumes::Position;

/// The first byte of every request.
pub const TAG: u8 = b'f';

/// Keeps the number of a variant that is no longer in use. A message with that number cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reserved {}

/// `volume` is the name of a bundle's first volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    Reserved0(Reserved),
    /// Send the hashes of the local content, in frames.
    Inventory {
        volume: String,
    },
    Reserved2(Reserved),
    /// Describe the local data: [`Response::Copy`], `UndatedCopy`, `Data`, `Missing`, or `Refused` if there is none.
    Describe {
        volume: String,
    },
    /// The sender's disk has no space for a copy. No response.
    NoSpace {
        volume: String,
    },
    Reserved5(Reserved),
    Reserved6(Reserved),
    /// Stream the data of the volumes and then their changes, until either side closes the stream. `adopting` asks for existing
    /// data that is not replicated yet. `clock_ms` is a reading of the sender's monotonic clock, on which the rounds are dated.
    Subscribe {
        volumes: Vec<String>,
        has_valid_copy: bool,
        adopting: bool,
        clock_ms: u64,
    },
    /// The sender has everything up to `position`; with `last`, that was the final round. `clock_ms` is a new reading of its
    /// clock, so that drift does not add up. No response.
    Acknowledge {
        volume: String,
        position: Position,
        last: bool,
        clock_ms: u64,
    },
    /// `Inventory` from a host that has the snapshots `bases`. A copy that equals one is not read.
    /// `bases` also marks the volumes that the sender scans: see [`Request::resume`].
    Resume {
        volume: String,
        bases: Vec<u64>,
    },
    /// Compare the volume with the sender's copy without waiting for the interval. No response.
    /// A standby that gets it from its source verifies its cached hashes, if it has any: [`crate::Job::RereadCopy`].
    Compare {
        volume: String,
    },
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
    /// Asks for the inventory of a bundle whose volumes have the snapshots `bases`, except those with the indexes `scanned`.
    pub fn resume(volume: String, mut bases: Vec<u64>, scanned: &[usize]) -> Self {
        bases.extend(scanned.iter().copied().map(scan_marker));
        Self::Resume { volume, bases }
    }

    pub fn volume(&self) -> &str {
        match self {
            Self::Inventory { volume }
            | Self::Resume { volume, .. }
            | Self::Acknowledge { volume, .. }
            | Self::Describe { volume }
            | Self::NoSpace { volume }
            | Self::Compare { volume } => volume,
            Self::Subscribe { volumes, .. } => volumes.first().map_or("", String::as_str),
            Self::Reserved0(reserved)
            | Self::Reserved2(reserved)
            | Self::Reserved5(reserved)
            | Self::Reserved6(reserved) => match *reserved {},
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    /// A difference follows, up to an empty frame. It is applied as it arrives and leaves the copy inconsistent.
    Fill,
    Reserved1(Reserved),
    Reserved2(Reserved),
    /// The host has a valid copy. The writer may have continued for `lost_ms` milliseconds after it.
    Copy {
        position: Position,
        lost_ms: u64,
    },
    /// The request is refused, with the reason.
    Refused(String),
    /// The host has a valid copy of unknown age.
    UndatedCopy {
        position: Position,
    },
    /// The host has data that is not a valid copy, or that is being written.
    Data,
    /// The host is the last writer, but its data is gone; `position` is older data that it has instead.
    Missing {
        position: Option<Position>,
    },
    /// Pages for the next round follow, up to an empty frame. They leave the copy as it is.
    CatchUp,
    /// A difference follows, up to an empty frame. It is applied atomically.
    DatedRound(DatedRound),
    /// The latest round, or `None` while the first one is being prepared. After a round, `None` asks for its confirmation
    /// without delay.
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
    use membership::wire::{decode, encode};

    use super::*;

    #[test]
    fn the_encoding_never_changes() {
        let (db, position) = (|| "db".to_owned(), Position { epoch: 5, round: 7 });
        let requests = [
            (Request::Inventory { volume: db() }, "660101026462"),
            (Request::Resume { volume: db(), bases: vec![7] }, "6601090264620107"),
            (Request::resume(db(), vec![7], &[1]), "6601090264620207fdfeffffffffffffff"),
            (Request::Describe { volume: db() }, "660103026462"),
            (Request::NoSpace { volume: db() }, "660104026462"),
            (Request::Compare { volume: db() }, "66010a026462"),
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
            assert_eq!(hex::encode(encode(&request).unwrap()), bytes, "{request:?}");
        }
        let round = DatedRound { position, last: true, as_of_ms: 9 };
        let responses = [
            (Response::Fill, "730100"),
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
            assert_eq!(hex::encode(encode(&response).unwrap()), bytes, "{response:?}");
        }
    }

    #[test]
    fn a_reserved_number_is_not_decoded() {
        for number in [0, 2, 5, 6] {
            assert!(decode::<Request>(&[TAG, 1, number, 2, b'd', b'b', 1]).is_err(), "{number}");
        }
        for number in [1, 2] {
            assert!(decode::<Response>(&[b's', 1, number, 5, 7, 1]).is_err(), "{number}");
        }
    }
}
