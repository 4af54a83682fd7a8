//! Reads stored sentences back into types. No other code may match on their wording, which `.ci/tidy` checks.
//!
//! Members of 0.7.0 also send reasons as sentences. Decoding is lossless: a variant is accepted only if it displays as the same
//! text, and any other text is kept as it is.

use std::fmt::Display;

use serde::{Deserialize, Deserializer};

use super::{
    Activity, Fault, Obstacle, ProvisionReason, Reason, Refusal, RefusalCause, Refusals, Remark,
    Stop, Unready, Wait,
};

/// A longer reason within another one stays text. This bounds the recursion that a peer can cause.
const MAX_NESTED_BYTES: usize = 1_024;

impl Reason {
    pub fn decode(text: &str) -> Self {
        (Activity::decode(text).map(Self::Activity))
            .or_else(|| Obstacle::decode(text).map(Self::Blocked))
            .or_else(|| Wait::decode(text).map(Self::Waiting))
            .or_else(|| Stop::decode(text).map(Self::Stopped))
            .or_else(|| Remark::decode(text).map(Self::Remark))
            .or_else(|| Fault::decode(text).map(Self::Failed))
            .or_else(|| Unready::decode(text).map(Self::Unready))
            .or_else(|| Self::decode_of_container(text))
            .unwrap_or_else(|| Self::Other(text.to_owned()))
    }

    fn decode_of_container(text: &str) -> Option<Self> {
        let (container, reason) = text.split_once(": ")?;
        let (noun, name) = container.rsplit_once(' ')?;
        if name.is_empty() || !["container", "init container", "sidecar"].contains(&noun) {
            return None;
        }
        Some(Self::OfContainer { container: container.to_owned(), reason: Detail::read(reason)? })
    }
}

impl<'de> Deserialize<'de> for ProvisionReason {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        Ok(Self::decode(&text).unwrap_or(Self::Demand { text }))
    }
}

/// Whether the status message of a paused update blames this failure of a task.
pub fn blames_task(message: &str, task: &str, reason: &str) -> bool {
    message.ends_with(&format!("{task}: {reason}"))
}

/// Begins the stored origin of a release that removes its stack.
pub const REMOVAL_PREFIX: &str = "shoal down on ";

pub fn is_removal(origin: &str) -> bool {
    origin.starts_with(REMOVAL_PREFIX)
}

/// The text of a stored event, without the details that follow it.
pub fn headline(event: &str) -> &str {
    event.split_once("; ").map_or(event, |(headline, _)| headline)
}

/// A template, and the function that builds its variant.
pub(super) type Variant<T> = (&'static str, fn(&Details) -> Option<T>);

/// An enum that `sentences!` has defined.
pub(super) trait Sentences: Display + Sized + 'static {
    const VARIANTS: &[Variant<Self>];

    fn decode(text: &str) -> Option<Self> {
        Self::VARIANTS.iter().find_map(|(template, build)| {
            build(&Details::find(template, text)?).filter(|variant| variant.to_string() == text)
        })
    }
}

/// The name of each placeholder of a template, and the text that stands in its place.
pub(super) struct Details<'a>(Vec<(&'static str, &'a str)>);

impl<'a> Details<'a> {
    /// A detail ends at the first occurrence of the words that follow it. The last one extends to the closing words.
    pub(super) fn find(template: &'static str, text: &'a str) -> Option<Self> {
        let mut parts = template.split('{').peekable();
        let mut rest = text.strip_prefix(parts.next()?)?;
        let mut details = Vec::new();
        while let Some(part) = parts.next() {
            let (name, words) = part.split_once('}')?;
            let detail;
            (detail, rest) = match parts.peek() {
                Some(_) => rest.split_once(words)?,
                None => (rest.strip_suffix(words)?, ""),
            };
            details.push((name, detail));
        }
        rest.is_empty().then_some(Self(details))
    }

    pub(super) fn read<T: Detail>(&self, name: &str) -> Option<T> {
        T::read(self.0.iter().find(|(known, _)| *known == name)?.1)
    }
}

/// A value within a sentence.
pub(super) trait Detail: Sized {
    fn read(text: &str) -> Option<Self>;
}

macro_rules! parse_details {
    ($($type:ty),*) => {$(
        impl Detail for $type {
            fn read(text: &str) -> Option<Self> {
                text.parse().ok()
            }
        }
    )*};
}

parse_details!(String, i32, u32, u64, usize);

impl Detail for Box<Reason> {
    fn read(text: &str) -> Option<Self> {
        Some(Self::new(match text.len() {
            ..=MAX_NESTED_BYTES => Reason::decode(text),
            _ => Reason::Other(text.to_owned()),
        }))
    }
}

impl Detail for Refusal {
    fn read(text: &str) -> Option<Self> {
        let cause = if text.contains("CPUs free") {
            RefusalCause::Cpu
        } else if text.contains("iB free") {
            RefusalCause::Memory
        } else if text.contains("does not satisfy service.") {
            RefusalCause::Affinity
        } else {
            RefusalCause::Other
        };
        Some(Self { text: text.to_owned(), cause })
    }
}

impl Detail for Refusals {
    fn read(text: &str) -> Option<Self> {
        if text.starts_with("no suitable node") { Refusal::read(text).map(Self) } else { None }
    }
}
