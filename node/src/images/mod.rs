//! Images that were built on a host of the cluster: which content a name stands for, and which members are asked for it.
//!
//! A service's image is fixed by its content ([`Content`]) when the service is created or its image is changed, so that a
//! name which means one thing here and another there never decides what runs. A host that lacks the content asks the
//! members ([`search`]); the driver carries it over.

pub mod backup;
pub mod meaning;
pub mod search;
pub mod turns;

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use membership::id::NodeId;
use serde::{Deserialize, Serialize};

use crate::node::Node;

const ALGORITHM: &str = "sha256:";

/// The SHA-256 by which engines and registries know an image, a manifest or a layer.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Content(pub [u8; 32]);

impl Content {
    /// The 64 digits alone.
    pub fn hex(&self) -> String {
        self.0.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    /// The content that a name of an image is fixed to: `app:dev@sha256:...`.
    pub fn pinned(image: &str) -> Option<Self> {
        image.split_once('@')?.1.parse().ok()
    }
}

impl fmt::Display for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{ALGORITHM}{}", self.hex())
    }
}

impl fmt::Debug for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A text that is no `sha256:` with 64 lower-case digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a digest as sha256:... with 64 digits")]
pub struct NoContent;

impl FromStr for Content {
    type Err = NoContent;

    fn from_str(text: &str) -> Result<Self, NoContent> {
        let digits = text.strip_prefix(ALGORITHM).unwrap_or(text).as_bytes();
        let digit = |digit: u8| match digit {
            b'0'..=b'9' => Ok(digit - b'0'),
            b'a'..=b'f' => Ok(digit - b'a' + 10),
            _ => Err(NoContent),
        };
        let mut content = [0; 32];
        if digits.len() != 2 * content.len() {
            return Err(NoContent);
        }
        for (byte, pair) in content.iter_mut().zip(digits.chunks_exact(2)) {
            *byte = digit(pair[0])? << 4 | digit(pair[1])?;
        }
        Ok(Self(content))
    }
}

/// A member that may have images to give.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Giver {
    pub id: NodeId,
    pub name: String,
}

impl Node {
    /// The members that can be asked for images now.
    pub fn givers(&self) -> Vec<Giver> {
        let members = self.view.members().iter();
        members
            .filter(|(id, known)| {
                let engine = known.profile.as_ref().is_some_and(|p| p.runtime == "docker");
                *id != self.me && engine && known.belongs() && known.state.holds_claims()
            })
            .map(|(id, known)| Giver { id, name: known.name() })
            .collect()
    }

    /// What services run, and what they would run if they were rolled back.
    pub fn needed_images(&self) -> BTreeSet<Content> {
        let services = self.view.services().iter();
        let specs = services.flat_map(|service| {
            std::iter::once(&*service.shown).chain(service.body.previous.as_ref())
        });
        let images = specs.filter_map(|spec| {
            spec.pointer("/TaskTemplate/ContainerSpec/Image")?.as_str().and_then(Content::pinned)
        });
        images.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_content_is_read_as_it_is_written_and_nothing_else_is_one() {
        let text = format!("sha256:{}", "0123456789abcdef".repeat(4));
        let content: Content = text.parse().unwrap();
        assert_eq!(content.to_string(), text);
        assert_eq!(Content::pinned(&format!("r:5000/app:dev@{text}")), Some(content));
        assert_eq!(content.hex().parse(), Ok(content));
        for bad in ["", "sha256:", "sha512:00", &text[..70], &text.to_uppercase(), "é"] {
            assert_eq!(bad.parse::<Content>(), Err(NoContent), "{bad}");
        }
        assert_eq!(Content::pinned("app:dev"), None);
    }
}
