//! The files that a task gets from secrets and configs: what its spec asks for, and what the runtime
//! is told.
//!
//! A relative target lies in `/run/secrets` for a secret and in `/` for a config, as in Swarm. The
//! content of a secret is sealed all the way; only the runtime of the node that starts the task
//! opens it.

use membership::record::Kind;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use membership::id::AssetId;
use serde_json::Value;

use crate::spec::{SpecError, wrong};

/// The largest secret that is taken, in bytes, and one more: Swarm's limit.
pub const SECRET_LIMIT: usize = 500 * 1024;
/// The largest config that is taken, in bytes, and one more: Swarm's limit.
pub const CONFIG_LIMIT: usize = 1000 * 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum AssetKind {
    Secret,
    Config,
}

impl AssetKind {
    /// As Docker's API spells it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Secret => "secret",
            Self::Config => "config",
        }
    }

    pub(crate) fn record(self) -> Kind {
        match self {
            Self::Secret => Kind::Secret,
            Self::Config => Kind::Config,
        }
    }

    /// Contents have to be smaller than this, in bytes.
    pub fn limit(self) -> usize {
        match self {
            Self::Secret => SECRET_LIMIT,
            Self::Config => CONFIG_LIMIT,
        }
    }
}

/// Bytes that no log shows.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Content(Arc<[u8]>);

impl Content {
    pub fn new(bytes: impl Into<Arc<[u8]>>) -> Self {
        Self(bytes.into())
    }

    pub fn bytes(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

/// One file that a container spec asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Reference {
    pub kind: AssetKind,
    pub id: AssetId,
    /// The name of the secret or config, for messages.
    pub name: String,
    /// `File.Name` as it stands in the spec: what templated contents look it up by.
    pub target: String,
    pub uid: u32,
    pub gid: u32,
    pub mode: u32,
}

/// Readable by everybody in the container, as Docker's clients send it.
const DEFAULT_MODE: u32 = 0o444;

impl Reference {
    /// All that a `TaskTemplate` asks for.
    ///
    /// # Errors
    /// What is wrong with one of them, in Swarm's words where it has them.
    pub(crate) fn all(template: &Value) -> Result<Vec<Self>, SpecError> {
        let container = template.get("ContainerSpec").unwrap_or(&Value::Null);
        let mut all = Vec::new();
        let mut paths: BTreeMap<String, String> = BTreeMap::new();
        for (kind, list, id, name) in [
            (AssetKind::Secret, "Secrets", "SecretID", "SecretName"),
            (AssetKind::Config, "Configs", "ConfigID", "ConfigName"),
        ] {
            for item in container.get(list).and_then(Value::as_array).into_iter().flatten() {
                if !item["Runtime"].is_null() {
                    // It is no file, and no task starts with a credential spec.
                    if container["Privileges"]["CredentialSpec"]["Config"] == item[id] {
                        continue;
                    }
                    return Err(SpecError::Unsupported(format!(
                        "{} {}: a runtime target is not supported: it exists for credential specs on Windows hosts; give it a File target",
                        kind.name(),
                        item[name].as_str().unwrap_or_default()
                    )));
                }
                let reference = Self::read(kind, item, id, name).map_err(wrong)?;
                let path = reference.path();
                if let Some(other) = paths.insert(path, reference.name.clone()) {
                    return Err(wrong(format!(
                        "{} references '{other}' and '{}' have a conflicting target: '{}'",
                        kind.name(),
                        reference.name,
                        reference.target
                    )));
                }
                all.push(reference);
            }
        }
        Ok(all)
    }

    fn read(kind: AssetKind, item: &Value, id: &str, name: &str) -> Result<Self, String> {
        let word = kind.name();
        let text = |field: &str| item.get(field).and_then(Value::as_str).unwrap_or_default();
        let name = text(name).to_owned();
        let id = text(id)
            .parse()
            .map_err(|_| format!("malformed {word} reference: {word} '{name}' has no id"))?;
        let file = item.get("File").filter(|file| file.is_object());
        let file =
            file.ok_or_else(|| format!("malformed {word} reference: '{name}' has no File"))?;
        let target = file.get("Name").and_then(Value::as_str).unwrap_or_default().to_owned();
        check_target(&target).map_err(|why| format!("malformed file {word} reference: {why}"))?;
        let owner = |field: &str| match file.get(field) {
            None | Some(Value::Null) => Ok(0),
            Some(Value::String(text)) if text.is_empty() => Ok(0),
            Some(Value::String(text)) => {
                text.parse().map_err(|_| format!("{word} {name}: {field} '{text}' is not a number"))
            }
            Some(other) => Err(format!("{word} {name}: {field} {other} is not a number in text")),
        };
        let mode = match file.get("Mode") {
            None | Some(Value::Null) => DEFAULT_MODE,
            Some(mode) => mode
                .as_u64()
                .and_then(|mode| u32::try_from(mode).ok())
                .filter(|mode| *mode <= 0o7777)
                .ok_or_else(|| format!("{word} {name}: Mode {mode} is not a file mode"))?,
        };
        let (uid, gid) = (owner("UID")?, owner("GID")?);
        Ok(Self { kind, id, name, target, uid, gid, mode })
    }

    /// Where in the container it is.
    pub(crate) fn path(&self) -> String {
        let base = match self.kind {
            AssetKind::Secret => "/run/secrets/",
            AssetKind::Config => "/",
        };
        let joined = if self.target.starts_with('/') {
            self.target.clone()
        } else {
            format!("{base}{}", self.target)
        };
        let parts: Vec<&str> =
            joined.split('/').filter(|part| !part.is_empty() && *part != ".").collect();
        format!("/{}", parts.join("/"))
    }
}

fn check_target(target: &str) -> Result<(), String> {
    let parts = || target.split('/').filter(|part| !part.is_empty() && *part != ".");
    if parts().next().is_none() {
        return Err("no target provided".to_owned());
    }
    if parts().any(|part| part == "..") || target.contains('\0') || target.len() > 4096 {
        return Err(format!("invalid target {}", target.escape_debug()));
    }
    Ok(())
}

/// A plugin of the engine that has the bytes of a secret. The cluster has none of them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SecretDriver {
    pub plugin: String,
    /// The secret's own: they tell the plugin where to look.
    pub labels: Value,
}

impl SecretDriver {
    /// The one that the spec of a secret names. Configs have none, whatever their spec says.
    pub fn of(kind: AssetKind, spec: &Value) -> Option<Self> {
        let plugin = spec["Driver"]["Name"].as_str().filter(|name| !name.is_empty())?;
        (kind == AssetKind::Secret)
            .then(|| Self { plugin: plugin.to_owned(), labels: spec["Labels"].clone() })
    }

    /// Whether a plugin can be called so. The name becomes a part of paths.
    pub fn is_well_named(&self) -> bool {
        let inside = |c: char| c.is_ascii_alphanumeric() || "-_.:@".contains(c);
        let fine = |part: &str| {
            part.starts_with(|c: char| c.is_ascii_alphanumeric()) && part.chars().all(inside)
        };
        self.plugin.split('/').all(fine)
    }
}

/// One file of one task, with its content.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskFile {
    pub kind: AssetKind,
    pub id: AssetId,
    pub name: String,
    /// What templated contents look it up by.
    pub target: String,
    /// Absolute, in the container.
    pub path: String,
    pub uid: u32,
    pub gid: u32,
    pub mode: u32,
    /// Of a secret: sealed.
    pub content: Content,
    /// Has the content, in place of the cluster.
    pub driver: Option<SecretDriver>,
    /// The content is a template, to be expanded with [`TaskFiles::words`] and [`TaskFiles::env`].
    pub templated: bool,
    /// What the task is sent when this content has replaced another one.
    pub signal: Option<String>,
}

/// All files of one task, and what their templates are filled in with.
#[derive(Clone, Debug, PartialEq, Default)]
pub struct TaskFiles {
    pub files: Vec<TaskFile>,
    pub words: Value,
    /// The task's own environment, `NAME=VALUE`, with its templates expanded.
    pub env: Vec<String>,
    /// The service's `EndpointSpec`, which drivers of secrets are told.
    pub endpoint: Value,
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn template(container: Value) -> Value {
        json!({ "ContainerSpec": container })
    }

    #[test]
    fn references_are_read_with_swarms_defaults() {
        let id = AssetId(7).to_string();
        let all = Reference::all(&template(json!({
            "Secrets": [{"SecretID": id, "SecretName": "key", "File": {"Name": "key", "UID": "5", "GID": "", "Mode": 0o400}}],
            "Configs": [
                {"ConfigID": id, "ConfigName": "site", "File": {"Name": "etc//./site.conf"}},
                {"ConfigID": id, "ConfigName": "site", "File": {"Name": "/etc/other"}, "Runtime": null},
            ],
        })))
        .unwrap();
        let paths: Vec<String> = all.iter().map(Reference::path).collect();
        assert_eq!(paths, ["/run/secrets/key", "/etc/site.conf", "/etc/other"]);
        assert_eq!((all[0].uid, all[0].gid, all[0].mode), (5, 0, 0o400));
        assert_eq!((all[1].uid, all[1].mode), (0, 0o444));
        assert_eq!(Reference::all(&json!(null)), Ok(Vec::new()));
    }

    #[test]
    fn each_wrong_reference_is_said() {
        let id = AssetId(7).to_string();
        let file = json!({"Name": "x"});
        for (container, says) in [
            (json!({"Secrets": [{"SecretName": "a", "File": file}]}), "malformed secret reference"),
            (json!({"Secrets": [{"SecretID": id}]}), "has no File"),
            (json!({"Secrets": [{"SecretID": id, "File": {"Name": ""}}]}), "no target"),
            (json!({"Secrets": [{"SecretID": id, "File": {"Name": "../x"}}]}), "invalid target"),
            (
                json!({"Configs": [{"ConfigID": id, "File": {"Name": "x", "UID": "root"}}]}),
                "'root' is not a number",
            ),
            (
                json!({"Configs": [{"ConfigID": id, "File": {"Name": "x", "Mode": -1}}]}),
                "not a file mode",
            ),
            (json!({"Configs": [{"ConfigID": id, "Runtime": {}}]}), "not supported"),
            (
                json!({"Configs": [
                    {"ConfigID": id, "ConfigName": "a", "File": {"Name": "/x"}},
                    {"ConfigID": id, "ConfigName": "b", "File": file}]}),
                "config references 'a' and 'b' have a conflicting target: 'x'",
            ),
        ] {
            let error = Reference::all(&template(container)).unwrap_err().to_string();
            assert!(error.contains(says), "{error}");
        }
    }

    #[test]
    fn the_config_of_a_credential_spec_is_no_file() {
        let container = json!({
            "Privileges": {"CredentialSpec": {"Config": "a"}},
            "Configs": [{"ConfigID": "a", "Runtime": {}}],
        });
        assert!(Reference::all(&json!({ "ContainerSpec": container })).unwrap().is_empty());
    }
}
