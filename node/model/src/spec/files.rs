//! The files that a task gets from secrets and configs: the references in its spec, and the files passed to the
//! runtime.
//!
//! As in Swarm, a relative target is resolved against `/run/secrets` for a secret and against `/` for a config. A
//! secret's content stays encrypted until the runtime of the node that starts the task decrypts it.

use membership::record::Kind;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use membership::id::AssetId;
use serde_json::Value;

use crate::spec::account::TaskAccount;
use crate::spec::composition::Composition;
use crate::spec::document::StoredContent;
use crate::spec::lifecycle::{label_error, quoted};
use crate::spec::objects::AssetSpec;
use crate::spec::schema::{ContainerSpec, EndpointSpec, FileTarget, StringMap, TaskTemplate};
use crate::spec::{SpecError, invalid};

/// Exclusive upper bound on the size of a secret, in bytes. The same as Swarm's.
pub const SECRET_LIMIT: usize = 500 * 1024;
/// Exclusive upper bound on the size of a config, in bytes. The same as Swarm's.
pub const CONFIG_LIMIT: usize = 1000 * 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum AssetKind {
    Secret,
    Config,
}

impl AssetKind {
    /// Returns the kind's name in Docker's API.
    pub fn name(self) -> &'static str {
        match self {
            Self::Secret => "secret",
            Self::Config => "config",
        }
    }

    pub fn record(self) -> Kind {
        match self {
            Self::Secret => Kind::Secret,
            Self::Config => Kind::Config,
        }
    }

    /// Returns the exclusive upper bound on the content size, in bytes.
    pub fn limit(self) -> usize {
        match self {
            Self::Secret => SECRET_LIMIT,
            Self::Config => CONFIG_LIMIT,
        }
    }
}

/// Bytes that are redacted in `Debug` output.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct RedactedBytes(Arc<[u8]>);

impl RedactedBytes {
    pub fn new(bytes: impl Into<Arc<[u8]>>) -> Self {
        Self(bytes.into())
    }

    pub fn bytes(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for RedactedBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

/// A container spec's reference to a secret or config file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileReference {
    pub kind: AssetKind,
    pub id: AssetId,
    /// The name of the secret or config, for messages.
    pub name: String,
    /// `File.Name` from the spec. Templated contents look the file up by this name.
    pub target: String,
    pub uid: u32,
    pub gid: u32,
    pub mode: u32,
}

/// World-readable, the default of Docker's clients.
const DEFAULT_MODE: u32 = 0o444;

impl FileReference {
    /// Parses all references of a container.
    ///
    /// # Errors
    /// Describes the first invalid reference, in Swarm's wording where possible.
    pub(crate) fn all(container: &ContainerSpec) -> Result<Vec<Self>, SpecError> {
        let mut all = Vec::new();
        let mut paths: BTreeMap<String, String> = BTreeMap::new();
        for (kind, list) in
            [(AssetKind::Secret, &container.secrets), (AssetKind::Config, &container.configs)]
        {
            for item in list {
                let (id, name) = match kind {
                    AssetKind::Secret => (&item.secret_id, &item.secret_name),
                    AssetKind::Config => (&item.config_id, &item.config_name),
                };
                if item.runtime.is_some() {
                    // The config of a credential spec is not a file, and shoal starts no task with one.
                    if container.privileges.credential_spec.config == *id {
                        continue;
                    }
                    return Err(SpecError::Unsupported(format!(
                        "{} {name}: a runtime target is not supported: it exists for credential specs on Windows hosts; give it a File target",
                        kind.name(),
                    )));
                }
                let reference = Self::read(kind, item.file.as_ref(), id, name).map_err(invalid)?;
                let path = reference.path();
                if let Some(other) = paths.insert(path, reference.name.clone()) {
                    return Err(invalid(format!(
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

    fn read(
        kind: AssetKind,
        file: Option<&FileTarget>,
        id: &str,
        name: &str,
    ) -> Result<Self, String> {
        let kind_name = kind.name();
        let id = id.parse().map_err(|_| {
            format!("malformed {kind_name} reference: {kind_name} '{name}' has no id")
        })?;
        let file =
            file.ok_or_else(|| format!("malformed {kind_name} reference: '{name}' has no File"))?;
        let target = file.name.clone();
        check_target(&target)
            .map_err(|reason| format!("malformed file {kind_name} reference: {reason}"))?;
        let owner = |field: &str, text: &str| match text {
            "" => Ok(0),
            _ => text
                .parse()
                .map_err(|_| format!("{kind_name} {name}: {field} '{text}' is not a number")),
        };
        let mode = match file.mode {
            None => DEFAULT_MODE,
            Some(mode @ 0..=0o7777) => mode as u32,
            Some(mode) => {
                return Err(format!("{kind_name} {name}: Mode {mode} is not a file mode"));
            }
        };
        let uid = owner("UID", &file.uid)?;
        let gid = owner("GID", &file.gid)?;
        Ok(Self { kind, id, name: name.to_owned(), target, uid, gid, mode })
    }

    /// Returns the absolute path in the container.
    pub fn path(&self) -> String {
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

/// Secret and config label: The content has [several keys](docs/reference/compose.md#several-keys), in the format `env`
/// or `json`.
pub const KEYS_LABEL: &str = "shoal.keys";

/// The format of a content with several keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyFormat {
    /// Lines of `KEY=VALUE`.
    Env,
    /// An object of strings.
    Json,
}

impl KeyFormat {
    /// Reads [`KEYS_LABEL`] from a secret's or a config's spec.
    ///
    /// # Errors
    /// The label has an unknown value.
    pub fn of(spec: &AssetSpec) -> Result<Option<Self>, SpecError> {
        match spec.labels.get(KEYS_LABEL).map_or("", String::as_str) {
            "" => Ok(None),
            "env" => Ok(Some(Self::Env)),
            "json" => Ok(Some(Self::Json)),
            other => Err(label_error(
                KEYS_LABEL,
                &format!("expected env or json, got {}", quoted(other)),
            )),
        }
    }
}

/// An engine plugin that provides a secret's content. The cluster does not store that content.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SecretDriver {
    pub plugin: String,
    /// The secret's labels, which tell the plugin where to find it.
    pub labels: StringMap,
}

impl SecretDriver {
    /// Returns the driver named in a secret's spec. Configs never have one.
    pub fn of(kind: AssetKind, spec: &AssetSpec) -> Option<Self> {
        (kind == AssetKind::Secret && !spec.driver.name.is_empty())
            .then(|| Self { plugin: spec.driver.name.clone(), labels: spec.labels.clone() })
    }

    /// Whether the plugin name is valid. It is used in file paths.
    pub fn has_valid_name(&self) -> bool {
        let inside = |c: char| c.is_ascii_alphanumeric() || "-_.:@".contains(c);
        let is_valid = |part: &str| {
            part.starts_with(|c: char| c.is_ascii_alphanumeric()) && part.chars().all(inside)
        };
        self.plugin.split('/').all(is_valid)
    }
}

/// One file of one task, with its content.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskFile {
    pub kind: AssetKind,
    pub id: AssetId,
    pub name: String,
    /// The name by which templated contents look the file up.
    pub target: String,
    /// The absolute path in the container.
    pub path: String,
    pub uid: u32,
    pub gid: u32,
    pub mode: u32,
    /// Encrypted for a secret.
    pub content: RedactedBytes,
    /// The plugin that provides the content, if the cluster does not store it.
    pub driver: Option<SecretDriver>,
    /// Whether the content is a template, to be expanded with [`TaskFiles::context`] and [`TaskFiles::env`].
    pub templated: bool,
    /// Set if the content has several keys. The path is then a directory with a file for each.
    pub keys: Option<KeyFormat>,
    /// The signal to send to the task when this content replaces an earlier one.
    pub signal: Option<String>,
}

/// All files of one task, and the values for expanding their templates.
#[derive(Clone, Debug, PartialEq, Default)]
pub struct TaskFiles {
    pub files: Vec<TaskFile>,
    pub context: Value,
    /// The task's own environment, `NAME=VALUE`, with its templates expanded.
    pub env: Vec<String>,
    /// The service's `EndpointSpec`, which is passed to secret drivers.
    pub endpoint: EndpointSpec,
    /// The runtime issues a token for this account.
    pub account: Option<TaskAccount>,
    /// The task's composition, with its own values filled in.
    pub composition: Option<Composition>,
    /// The templates of the composition's other containers, by name.
    pub other_templates: BTreeMap<String, Arc<TaskTemplate>>,
    /// The documents that the composition uses, as far as they exist.
    pub documents: BTreeMap<String, StoredContent>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::reader::read_lenient;
    use serde_json::json;

    #[test]
    fn references_are_read_with_swarms_defaults() {
        let id = AssetId(7).to_string();
        let all = FileReference::all(&read_lenient(&json!({
            "Secrets": [{"SecretID": id, "SecretName": "key", "File": {"Name": "key", "UID": "5", "GID": "", "Mode": 0o400}}],
            "Configs": [
                {"ConfigID": id, "ConfigName": "site", "File": {"Name": "etc//./site.conf"}},
                {"ConfigID": id, "ConfigName": "site", "File": {"Name": "/etc/other"}, "Runtime": null},
            ],
        })))
        .unwrap();
        let paths: Vec<String> = all.iter().map(FileReference::path).collect();
        assert_eq!(paths, ["/run/secrets/key", "/etc/site.conf", "/etc/other"]);
        assert_eq!((all[0].uid, all[0].gid, all[0].mode), (5, 0, 0o400));
        assert_eq!((all[1].uid, all[1].mode), (0, 0o444));
        assert_eq!(FileReference::all(&ContainerSpec::default()), Ok(Vec::new()));
    }

    #[test]
    fn invalid_references_are_reported() {
        let id = AssetId(7).to_string();
        let file = json!({"Name": "x"});
        for (container, expected) in [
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
            let error = FileReference::all(&read_lenient(&container)).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn credential_spec_config_is_not_a_file() {
        let container = json!({
            "Privileges": {"CredentialSpec": {"Config": "a"}},
            "Configs": [{"ConfigID": "a", "Runtime": {}}],
        });
        assert!(FileReference::all(&read_lenient(&container)).unwrap().is_empty());
    }
}
