//! Wire messages for image distribution. Variants may only be appended.

use membership::wire::Versioned;
use serde::{Deserialize, Serialize};
use shoal_core::images::ImageDigest;

pub use shoal_handle::peer_request::ImageQuery;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Availability {
    Lacks,
    /// The host cannot serve the request now: it is at its upload limit or is still pulling the image.
    Busy,
    Has {
        image: ImageDigest,
        /// The image's creation time, as reported by the engine.
        built: String,
        os: String,
        architecture: String,
        variant: String,
    },
    /// In response to [`ImageQuery::BackupOf`], why the host has no backup. Otherwise, why it cannot tell what its engine has.
    Failed(String),
}

impl Availability {
    /// Whether the host can serve the request now or later.
    pub(super) fn is_forthcoming(&self) -> bool {
        matches!(self, Self::Has { .. } | Self::Busy)
    }
}

impl Versioned for Availability {
    const TAG: u8 = b'i';
    const VERSION: u8 = 1;
    const LIMIT: usize = 4 * 1024;
}

/// A download request, sent over a blob connection. The response is a sequence of [`BlobHeader`]s, which continues
/// after [`BlobHeader::Wait`] and [`BlobHeader::Vouched`]. The data follows [`BlobHeader::Bytes`] in frames.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum BlobRequest {
    /// The root manifest of an image.
    Image { image: ImageDigest },
    /// A manifest or layer of the image, starting at byte offset `from`.
    Part { image: ImageDigest, part: ImageDigest, from: u64 },
}

impl Versioned for BlobRequest {
    const TAG: u8 = b'o';
    const VERSION: u8 = 1;
    const LIMIT: usize = gossip::calls::MAX_REQUEST_BYTES;
}

impl BlobRequest {
    pub(super) fn query(&self) -> ImageQuery {
        match *self {
            Self::Image { image } => ImageQuery::Image(image),
            Self::Part { image, part, .. } => ImageQuery::Part { image, part },
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum BlobHeader {
    /// Keepalive, sent every few seconds while the data is being prepared.
    Wait,
    Busy,
    /// The data is not available here. The reason may be empty.
    Lacks(String),
    /// This many bytes follow.
    Bytes(u64),
    /// The manifest that follows has a different digest but describes the same image. The sender's engine obtained the
    /// image under the requested digest, from a registry or a member, and re-encoded the manifest.
    Vouched,
}

impl Versioned for BlobHeader {
    const TAG: u8 = b'g';
    const VERSION: u8 = 1;
    const LIMIT: usize = 4 * 1024;
}

#[cfg(test)]
mod tests {
    use membership::wire::{decode, encode};
    use shoal_handle::peer_request::PeerRequest;

    use super::*;

    #[test]
    fn wire_format_is_stable() {
        let (image, part) = (ImageDigest([1; 32]), ImageDigest([2; 32]));
        let (ones, twos) = ("01".repeat(32), "02".repeat(32));
        assert_eq!(
            hex::encode(encode(&BlobRequest::Image { image }).unwrap()),
            format!("6f0100{ones}")
        );
        let request = BlobRequest::Part { image, part, from: 5 };
        assert_eq!(hex::encode(encode(&request).unwrap()), format!("6f0101{ones}{twos}05"));
        let encode_query = |query| hex::encode(encode(&PeerRequest::Image(query)).unwrap());
        assert_eq!(encode_query(ImageQuery::Pulled("x".to_owned())), "710101030178");
        assert_eq!(encode_query(ImageQuery::Backup(image)), format!("71010104{ones}"));
        assert_eq!(encode_query(ImageQuery::BackupOf("x".to_owned())), "710101050178");
        assert_eq!(
            hex::encode(encode(&Availability::Failed("x".to_owned())).unwrap()),
            "6901030178"
        );
        assert_eq!(hex::encode(encode(&BlobHeader::Wait).unwrap()), "670100");
        assert_eq!(hex::encode(encode(&BlobHeader::Busy).unwrap()), "670101");
        assert_eq!(hex::encode(encode(&BlobHeader::Lacks("x".to_owned())).unwrap()), "6701020178");
        assert_eq!(hex::encode(encode(&BlobHeader::Bytes(7)).unwrap()), "67010307");
        assert_eq!(hex::encode(encode(&BlobHeader::Vouched).unwrap()), "670104");
        assert_eq!(hex::encode(encode(&Availability::Lacks).unwrap()), "690100");
        assert_eq!(hex::encode(encode(&Availability::Busy).unwrap()), "690101");
        let text = |text: &str| text.to_owned();
        let has = Availability::Has {
            image,
            built: text("b"),
            os: text("o"),
            architecture: text("a"),
            variant: text(""),
        };
        let bytes = encode(&has).unwrap();
        assert_eq!(hex::encode(bytes.clone()), format!("690102{ones}0162016f016100"));
        assert_eq!(decode::<Availability>(&bytes), Ok(has));
    }
}
