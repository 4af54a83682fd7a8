//! How a reason is written into a fact or a record, for use with `#[serde(with)]`.
//!
//! It is a string that holds either the value as JSON, or a [`Reason::Sentence`]. A reader that does not know a variant shows the
//! string as it is, and still understands the claim around it. A new variant therefore needs no new protocol version. JSON's limit
//! on nesting bounds the recursion that a peer can cause.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::Reason;

fn write(reason: &Reason) -> String {
    match reason {
        Reason::Sentence(text) => text.clone(),
        _ if reason.is_empty() => String::new(),
        _ => serde_json::to_string(reason).unwrap_or_else(|_| reason.to_string()),
    }
}

fn read(text: &str) -> Reason {
    serde_json::from_str(text).unwrap_or_else(|_| Reason::decode(text))
}

pub(crate) fn serialize<S: Serializer>(reason: &Reason, serializer: S) -> Result<S::Ok, S::Error> {
    write(reason).serialize(serializer)
}

pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Reason, D::Error> {
    Ok(read(&String::deserialize(deserializer)?))
}

pub(crate) mod optional {
    use super::{Deserialize, Deserializer, Reason, Serialize, Serializer, read, write};

    #[allow(clippy::ref_option, reason = "serde passes a reference to the field")]
    pub(crate) fn serialize<S: Serializer>(
        reason: &Option<Reason>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        reason.as_ref().map(write).serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<Reason>, D::Error> {
        Ok(Option::<String>::deserialize(deserializer)?.as_deref().map(read))
    }
}
