//! Resolves the environment variables that come from a task's secrets and configs.

use std::collections::BTreeMap;

use membership::id::TaskId;
use shoal_model::spec::files::{TaskFile, TaskFiles};
use shoal_model::spec::lifecycle::{AssetRef, Lifecycle, Source, Variable};

use super::keys::{self, content_error};
use super::{FilesError, MemoryFiles};

impl MemoryFiles {
    /// Returns the task's complete environment. The spec's own variables in `env` override those of `shoal.env-from`, and
    /// `shoal.env` overrides both.
    ///
    /// # Errors
    /// A key is missing, or a value cannot be a variable.
    pub(crate) fn environment(
        &self,
        task: TaskId,
        files: &TaskFiles,
        lifecycle: &Lifecycle,
        env: &[String],
    ) -> Result<Vec<String>, FilesError> {
        let read = |asset: &AssetRef| {
            let file =
                files.files.iter().find(|file| asset.matches(file.kind, &file.name, &file.target));
            let file = file.ok_or_else(|| FilesError::Content {
                kind: asset.kind.name(),
                name: asset.name.clone(),
                reason: "the service does not mount it".to_owned(),
            })?;
            Ok::<_, FilesError>((file, self.content(&self.dir(task)?, file, files)?))
        };
        let mut all = BTreeMap::new();
        for asset in &lifecycle.env_from {
            let (file, content) = read(asset)?;
            for (key, value) in keys::of(file, &content)? {
                all.insert(key.clone(), assignment(file, &key, value.as_bytes())?);
            }
        }
        let name = |entry: &String| entry.split('=').next().unwrap_or_default().to_owned();
        all.extend(env.iter().map(|entry| (name(entry), entry.clone())));
        for variable in &lifecycle.variables {
            let Variable::One { name, source: Source::Asset { asset, key } } = variable else {
                continue;
            };
            let (file, content) = read(asset)?;
            let entry = match key {
                // `echo` and editors end a file with a line break that is not part of the value.
                None => assignment(file, name, without_line_break(&content))?,
                Some(key) => {
                    let value = keys::of(file, &content)?.remove(key);
                    let value = value.ok_or_else(|| {
                        content_error(file, format!("it has no key {}", key.escape_debug()))
                    })?;
                    assignment(file, name, value.as_bytes())?
                }
            };
            all.insert(name.clone(), entry);
        }
        Ok(all.into_values().collect())
    }
}

fn without_line_break(content: &[u8]) -> &[u8] {
    content.strip_suffix(b"\r\n").or(content.strip_suffix(b"\n")).unwrap_or(content)
}

/// The engine quotes an invalid variable in its error, which would publish a secret in the task's status.
fn assignment(file: &TaskFile, name: &str, value: &[u8]) -> Result<String, FilesError> {
    let text = std::str::from_utf8(value).ok().filter(|text| !text.contains('\0'));
    let text = text.ok_or_else(|| {
        content_error(file, format!("variable {name} needs text, but the content is binary"))
    })?;
    Ok(format!("{name}={text}"))
}
