//! Translates secrets, configs, and the project's files that a service mounts read-only.

use serde_json::{Value, json};
use shoal_model::spec::files::{AssetKind, RedactedBytes};

use crate::json::{items, push, remove_nulls, text};
use crate::translator::Translator;
use crate::{Asset, Permissions, ProjectFile, Service};

/// The fields of a container spec: the list of references, and the name and the id in a reference.
pub(crate) fn reference_fields(kind: AssetKind) -> [&'static str; 3] {
    match kind {
        AssetKind::Secret => ["Secrets", "SecretName", "SecretID"],
        AssetKind::Config => ["Configs", "ConfigName", "ConfigID"],
    }
}

/// Reads a file mode, which is a number or an octal string.
pub(crate) fn parse_mode(mode: &Value) -> Option<u64> {
    mode.as_u64().or_else(|| u64::from_str_radix(text(mode), 8).ok())
}

/// Swarm's default owner and mode for a secret or config.
const SWARM_PERMISSIONS: Permissions = Permissions { uid: 0, gid: 0, mode: 0o444 };

impl Permissions {
    /// The permissions of a read-only copy. If everyone can read the file, its owner and the others' write bits change nothing, but
    /// differ between checkouts, which would restart the service.
    fn of_copy(self) -> Self {
        if self.mode & 0o044 == 0o044 {
            Self { mode: self.mode & 0o755, ..SWARM_PERMISSIONS }
        } else {
            Self { mode: self.mode & 0o777, ..self }
        }
    }
}

/// A secret cannot be empty, but its template can expand to nothing.
const EMPTY_TEMPLATE: &[u8] = br#"{{""}}"#;

impl Translator<'_> {
    /// Returns the refusals.
    pub(crate) fn attach_assets(&mut self, source: &Value, service: &mut Service) -> Vec<String> {
        let mut refusals = Vec::new();
        for (kind, section) in [(AssetKind::Secret, "secrets"), (AssetKind::Config, "configs")] {
            for reference in items(&source[section]) {
                let key = text(&reference["source"]);
                let definition = &self.project[section][key];
                let name = self.name_of(key, definition);
                if !self.has_asset(kind, &name) {
                    match self.read_content(kind, definition) {
                        Ok(content) => self.add_asset(kind, &name, definition, content),
                        Err(reason) => refusals.push(format!("{section}: {key}: {reason}")),
                    }
                }
                let mut target = reference["target"].as_str().unwrap_or(key);
                if kind == AssetKind::Secret {
                    target = target.strip_prefix("/run/secrets/").unwrap_or(target);
                }
                let permissions = [self.permissions_of(definition), SWARM_PERMISSIONS];
                add_reference(service, kind, &name, target, reference, permissions);
            }
        }
        refusals
    }

    /// Compose mounts the file of a secret or config itself, with its owner and mode.
    fn permissions_of(&self, definition: &Value) -> Permissions {
        let files = definition["file"]
            .as_str()
            .and_then(|path| self.environment.read_files(path, &[]).ok());
        files.iter().flatten().next().map_or(SWARM_PERMISSIONS, |file| file.permissions.of_copy())
    }

    fn read_content(
        &self,
        kind: AssetKind,
        definition: &Value,
    ) -> Result<Option<RedactedBytes>, String> {
        if definition["external"] == true {
            return Ok(None);
        }
        let content = if let Some(path) = definition["file"].as_str() {
            match self.environment.read_files(path, &[])?.pop() {
                Some(file) if file.path.is_empty() => file.content,
                _ => return Err(format!("{path} is a directory. Name one file")),
            }
        } else if let Some(variable) = definition["environment"].as_str() {
            RedactedBytes::new(self.environment.read_variable(variable)?.as_bytes())
        } else {
            RedactedBytes::new(text(&definition["content"]).as_bytes())
        };
        if !(1..kind.limit()).contains(&content.bytes().len()) {
            return Err(format!(
                "the content has {} bytes, and must have 1 to {}",
                content.bytes().len(),
                kind.limit() - 1
            ));
        }
        Ok(Some(content))
    }

    /// Stores a project file in the cluster. It becomes a secret, because such files include private keys.
    pub(crate) fn attach_file(
        &mut self,
        service: &mut Service,
        path: &str,
        target: &str,
        file: ProjectFile,
    ) {
        let relative = path.strip_prefix(self.environment.project_directory()).unwrap_or(path);
        // FNV-1a of the path tells files with the same name apart.
        let hash = crate::directories::hash(relative);
        let file_name = relative.rsplit('/').next().unwrap_or_default();
        let stem = format!("{}_{file_name}", self.stack.name)
            .replace(|letter: char| !letter.is_ascii_alphanumeric() && !"._".contains(letter), "-");
        let name = format!("{stem:.48}-{hash:08x}");
        let mode = if file.permissions.mode & 0o100 != 0 { 0o555 } else { 0o444 };
        let permissions = [file.permissions.of_copy(), Permissions { mode, ..SWARM_PERMISSIONS }];
        if !self.has_asset(AssetKind::Secret, &name) {
            let (definition, content) = if file.content.bytes().is_empty() {
                (json!({"template_driver": "golang"}), RedactedBytes::new(EMPTY_TEMPLATE))
            } else {
                (Value::Null, file.content)
            };
            self.add_asset(AssetKind::Secret, &name, &definition, Some(content));
        }
        add_reference(service, AssetKind::Secret, &name, target, &Value::Null, permissions);
    }

    fn has_asset(&self, kind: AssetKind, name: &str) -> bool {
        self.stack.assets.iter().any(|asset| asset.kind == kind && asset.name == name)
    }

    fn add_asset(
        &mut self,
        kind: AssetKind,
        name: &str,
        definition: &Value,
        content: Option<RedactedBytes>,
    ) {
        let templating =
            definition["template_driver"].as_str().map(|driver| json!({"Name": driver}));
        let mut spec = json!({"Name": name, "Labels": self.labels(&definition["labels"]), "Templating": templating});
        remove_nulls(&mut spec);
        self.stack.assets.push(Asset { kind, name: name.to_owned(), spec, content });
    }
}

/// The `options` override the permissions. The second of those is what the file has in a service of an earlier release.
fn add_reference(
    service: &mut Service,
    kind: AssetKind,
    name: &str,
    target: &str,
    options: &Value,
    permissions: [Permissions; 2],
) {
    let [list, name_field, _] = reference_fields(kind);
    let [file, earlier] = permissions.map(|Permissions { uid, gid, mode }| {
        json!({
            "Name": target,
            "UID": options["uid"].as_str().map_or_else(|| uid.to_string(), str::to_owned),
            "GID": options["gid"].as_str().map_or_else(|| gid.to_string(), str::to_owned),
            "Mode": parse_mode(&options["mode"]).unwrap_or(mode.into()),
        })
    });
    if file != earlier {
        service.note_earlier_file(kind, earlier);
    }
    let references = &mut service.container()[list];
    push(references, json!({"File": file, name_field: name}));
    if let Value::Array(references) = references {
        references.sort_by(|one, other| text(&one[name_field]).cmp(text(&other[name_field])));
    }
}
