//! What hosts say to each other about images. Append only.

use membership::wire::Versioned;
use node::images::Content;
use serde::{Deserialize, Serialize};

/// A small question, over the connection that members have anyway: answered by [`Stock`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Wanted {
    /// What does this name stand for on your host?
    Name(String),
    /// Would you give this image now?
    Image(Content),
    /// Would you give this part of it now?
    Part { image: Content, part: Content },
    /// As [`Wanted::Name`], but only for an image that was pulled from the name's registry. Older members do not respond, which
    /// counts as [`Stock::Lacks`].
    Pulled(String),
    /// Do you have a backup of this image? Older members likewise do not respond.
    Backup(Content),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Stock {
    Lacks,
    /// The host has it and gives to as many as it may.
    Busy,
    Has {
        image: Content,
        /// When it was built, as the engine writes it.
        built: String,
        os: String,
        architecture: String,
        variant: String,
    },
}

impl Versioned for Stock {
    const TAG: u8 = b'i';
    const VERSION: u8 = 1;
    const LIMIT: usize = 4 * 1024;
}

/// Asks for the thing itself, over a connection for blobs. Answered by [`Head`]s, up to the first that is no
/// [`Head::Wait`]; after [`Head::Bytes`] come the bytes, in frames.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Order {
    /// The manifest that stands for an image.
    Image { image: Content },
    /// A manifest or a layer that the image is made of, from this byte on.
    Part { image: Content, part: Content, from: u64 },
}

impl Versioned for Order {
    const TAG: u8 = b'o';
    const VERSION: u8 = 1;
    const LIMIT: usize = gossip::calls::MAX_REQUEST_BYTES;
}

impl Order {
    pub(super) fn wanted(&self) -> Wanted {
        match *self {
            Self::Image { image } => Wanted::Image(image),
            Self::Part { image, part, .. } => Wanted::Part { image, part },
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Head {
    /// It is being made ready; something is said at least every few seconds.
    Wait,
    Busy,
    /// Not to be had here, with the reason where there is one.
    Lacks(String),
    /// So many bytes follow.
    Bytes(u64),
    /// What follows is not the manifest of that digest, but stands for the same image: this host's engine had it from a
    /// registry, or from a member, under that digest, and puts it into other words.
    Vouched,
}

impl Versioned for Head {
    const TAG: u8 = b'g';
    const VERSION: u8 = 1;
    const LIMIT: usize = 4 * 1024;
}

#[cfg(test)]
mod tests {
    use membership::wire::{decode, encode};

    use super::*;

    #[test]
    fn the_layouts_never_change() {
        let (image, part) = (Content([1; 32]), Content([2; 32]));
        let hex = |bytes: Vec<u8>| -> String { bytes.iter().map(|b| format!("{b:02x}")).collect() };
        let (ones, twos) = ("01".repeat(32), "02".repeat(32));
        assert_eq!(hex(encode(&Order::Image { image }).unwrap()), format!("6f0100{ones}"));
        let order = Order::Part { image, part, from: 5 };
        assert_eq!(hex(encode(&order).unwrap()), format!("6f0101{ones}{twos}05"));
        let question = |wanted| hex(crate::daemon::about_an_image(&wanted).unwrap());
        assert_eq!(question(Wanted::Pulled("x".to_owned())), "710101030178");
        assert_eq!(question(Wanted::Backup(image)), format!("71010104{ones}"));
        assert_eq!(hex(encode(&Head::Wait).unwrap()), "670100");
        assert_eq!(hex(encode(&Head::Busy).unwrap()), "670101");
        assert_eq!(hex(encode(&Head::Lacks("x".to_owned())).unwrap()), "6701020178");
        assert_eq!(hex(encode(&Head::Bytes(7)).unwrap()), "67010307");
        assert_eq!(hex(encode(&Head::Vouched).unwrap()), "670104");
        assert_eq!(hex(encode(&Stock::Lacks).unwrap()), "690100");
        assert_eq!(hex(encode(&Stock::Busy).unwrap()), "690101");
        let text = |text: &str| text.to_owned();
        let has = Stock::Has {
            image,
            built: text("b"),
            os: text("o"),
            architecture: text("a"),
            variant: text(""),
        };
        let bytes = encode(&has).unwrap();
        assert_eq!(hex(bytes.clone()), format!("690102{ones}0162016f016100"));
        assert_eq!(decode::<Stock>(&bytes), Ok(has));
    }
}
