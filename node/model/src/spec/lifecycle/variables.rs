//! Environment variables and the sources of their values.
//!
//! They are stored in container labels or in a [composition](crate::spec::composition). The variants that serde skips
//! exist only as labels.

use serde::{Deserialize, Serialize};

use super::{Labels, label_error, quoted};
use crate::spec::SpecError;
use crate::spec::files::AssetKind;

const FORMS: &str =
    "secret:NAME, config:NAME, either with /KEY, or task:address, id, name, slot, node or service";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Variable {
    /// One variable for each key.
    All {
        document: Reference,
        prefix: String,
    },
    One {
        name: String,
        source: Source,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Source {
    Literal(String),
    /// `$(NAME)` is replaced with an earlier variable, and `$$` with `$`.
    Expanded(String),
    Key {
        document: Reference,
        key: String,
    },
    /// The core fills this in before the task starts.
    Task(TaskField),
    /// Literals and fields of the task, one after another.
    Joined(Vec<Source>),
    /// The whole content of a secret or config, or one of its keys.
    #[serde(skip)]
    Asset {
        asset: AssetRef,
        key: Option<String>,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TaskField {
    Id,
    Hostname,
    /// On its first overlay network. Without one, a composition gets the host's address.
    Address,
    /// See [`crate::slot::Slot::index`].
    Index,
    Slot,
    /// The name of the host.
    Node,
    NodeAddress,
    /// The uid of its pod. This and the next three are used only in a [`Source::Joined`].
    Uid,
    ServiceUid,
    /// The first eight characters of the slot.
    ShortSlot,
    /// The time of its job's execution, in minutes since the epoch.
    ExecutionMinute,
    #[serde(skip)]
    Name,
    #[serde(skip)]
    Service,
}

/// Names a [document](crate::spec::document).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Reference {
    pub name: String,
    /// A missing document or key is skipped.
    pub is_optional: bool,
}

/// One of the secrets and configs that a service mounts. Those are already covered by the namespace's policy, and protected
/// from removal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AssetRef {
    pub kind: AssetKind,
    pub name: String,
}

impl AssetRef {
    fn parse(text: &str) -> Option<Self> {
        let (kind, name) = text.trim().split_once(':').filter(|(_, name)| !name.is_empty())?;
        let kind = [AssetKind::Secret, AssetKind::Config]
            .into_iter()
            .find(|known| known.name() == kind)?;
        Some(Self { kind, name: name.to_owned() })
    }

    pub(super) fn parse_list(text: &str) -> Result<Vec<Self>, String> {
        let all: Option<Vec<Self>> = text.split(',').map(Self::parse).collect();
        all.ok_or_else(|| {
            format!("expected a list such as secret:db,config:app, got {}", quoted(text))
        })
    }

    /// Whether this refers to a mounted file: by the asset's name, or by the file's name, which in a stack lacks the
    /// stack's prefix.
    pub fn matches(&self, kind: AssetKind, name: &str, target: &str) -> bool {
        self.kind == kind && (self.name == name || target.rsplit('/').next() == Some(&self.name))
    }
}

impl Variable {
    pub(super) fn take_all(labels: &mut Labels<'_>) -> Result<Vec<Self>, SpecError> {
        let parse = |(label, name, value): (&str, &str, &str)| {
            let source = check_name(name).and_then(|()| {
                Source::parse(value.trim())
                    .ok_or_else(|| format!("expected {FORMS}, got {}", quoted(value)))
            });
            Ok(Self::One {
                name: name.to_owned(),
                source: source.map_err(|reason| label_error(label, &reason))?,
            })
        };
        labels.take_prefixed(super::ENV_PREFIX).into_iter().map(parse).collect()
    }
}

impl Source {
    /// The text of a source that depends only on the task.
    pub fn resolve(&self, value: &dyn Fn(TaskField) -> String) -> Option<String> {
        match self {
            Self::Literal(text) => Some(text.clone()),
            Self::Task(field) => Some(value(*field)),
            Self::Joined(parts) => parts.iter().map(|part| part.resolve(value)).collect(),
            _ => None,
        }
    }

    fn parse(text: &str) -> Option<Self> {
        let field = match text.strip_prefix("task:") {
            Some("address") => TaskField::Address,
            Some("id") => TaskField::Id,
            Some("name") => TaskField::Name,
            Some("slot") => TaskField::Slot,
            Some("node") => TaskField::Node,
            Some("service") => TaskField::Service,
            _ => {
                let (asset, key) = match text.split_once('/') {
                    Some((_, "")) => return None,
                    Some((asset, key)) => (asset, Some(key.to_owned())),
                    None => (text, None),
                };
                return Some(Self::Asset { asset: AssetRef::parse(asset)?, key });
            }
        };
        Some(Self::Task(field))
    }
}

pub(super) fn check_name(name: &str) -> Result<(), String> {
    if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'=') {
        return Err(format!("{} is not the name of a variable", quoted(name)));
    }
    Ok(())
}
