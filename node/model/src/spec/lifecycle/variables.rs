//! Environment variables whose values come from the task, or from a secret or config that the service mounts.

use super::{Labels, label_error, quoted};
use crate::spec::SpecError;
use crate::spec::files::AssetKind;

const FORMS: &str =
    "secret:NAME, config:NAME, either with /KEY, or task:address, id, name, slot, node or service";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Variable {
    pub name: String,
    pub source: Source,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    /// The whole content, or one of its keys.
    Asset {
        asset: AssetRef,
        key: Option<String>,
    },
    Task(TaskField),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TaskField {
    /// The address on the task's first overlay network.
    Address,
    Id,
    Name,
    Slot,
    /// The name of the host.
    Node,
    Service,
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
        let kind =
            [AssetKind::Secret, AssetKind::Config].into_iter().find(|it| it.name() == kind)?;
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
            Ok(Self {
                name: name.to_owned(),
                source: source.map_err(|reason| label_error(label, &reason))?,
            })
        };
        labels.take_prefixed("shoal.env.").into_iter().map(parse).collect()
    }
}

impl Source {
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
    if name.is_empty() || !name.bytes().all(|it| it.is_ascii_graphic() && it != b'=') {
        return Err(format!("{} is not the name of a variable", quoted(name)));
    }
    Ok(())
}
