//! The field `TaskTemplate.Composition`: settings for each container of a task, and the files and variables that they get from
//! [documents](super::document).
//!
//! The [lifecycle](super::lifecycle) labels still name the containers and their probes. This is a field instead of more labels
//! because it can hold passwords, which viewers must not see, and because an older runtime refuses a field that it does not know.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::lifecycle::{Reference, Source, TaskField, Variable};
use super::{SpecError, invalid};
use crate::spec::process_limits::MAX_STRING_BYTES;

/// The name of the field in a `TaskTemplate`.
pub const FIELD: &str = "Composition";
/// The directory in a container for the volumes that it must have, but that its processes do not use under that path.
pub const HIDDEN: &str = "/.shoal";
/// Linux's usual limit on all arguments and variables together.
const MAX_ENVIRONMENT_BYTES: usize = 2 * 1024 * 1024;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Composition {
    /// Follows the hostname in the fully qualified name.
    pub domain: String,
    /// All containers have the same process namespace.
    pub shares_processes: bool,
    /// All containers are in the process namespace of their host. Stored only if set, so that other templates keep their ids.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub joins_host_processes: bool,
    /// Further documents without which the task does not start.
    pub requires: Vec<String>,
    pub directories: Vec<Directory>,
    pub main: Container,
    /// The init containers and sidecars, by name. They inherit only the network from the main container.
    pub others: BTreeMap<String, Container>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Container {
    /// For all but the main container: a `TaskTemplate` with its `ContainerSpec` and `Resources`.
    pub template: Value,
    /// A later variable overrides an earlier one. `$(NAME)` in the command and its arguments is replaced.
    pub variables: Vec<Variable>,
    pub mounts: Vec<Mount>,
    /// The task fails if this container would run as root.
    pub refuses_root: bool,
    /// Its standard input ends when the first attached client's does.
    pub closes_stdin: bool,
}

/// Read-only files in memory. They change together when one of their documents does.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Directory {
    pub entries: Vec<Entry>,
    pub gid: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Entry {
    /// One file for each key.
    All {
        document: Reference,
        mode: u32,
    },
    One {
        path: String,
        source: Source,
        mode: u32,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Mount {
    pub source: MountSource,
    pub target: String,
    /// A path below the source, with variables as in [`Source::Expanded`].
    pub subpath: String,
    pub read_only: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MountSource {
    /// The volume that the main container's spec mounts at this path.
    Volume(String),
    /// An index into [`Composition::directories`].
    Directory(usize),
}

/// The keys of the documents that exist.
pub type Documents = BTreeMap<String, BTreeMap<String, Vec<u8>>>;

impl Composition {
    /// # Errors
    /// The field is malformed.
    pub(super) fn parse(task: &Value) -> Result<Option<Self>, SpecError> {
        Option::deserialize(&task[FIELD]).map_err(|error| invalid(format!("{FIELD}: {error}")))
    }

    fn variables(&self) -> impl Iterator<Item = &Variable> {
        self.others.values().chain([&self.main]).flat_map(|container| &container.variables)
    }

    fn mounted_documents(&self) -> impl Iterator<Item = &Reference> {
        let entries = self.directories.iter().flat_map(|directory| &directory.entries);
        entries.filter_map(|entry| match entry {
            Entry::All { document, .. }
            | Entry::One { source: Source::Key { document, .. }, .. } => Some(document),
            Entry::One { .. } => None,
        })
    }

    /// The documents that a container reads whenever it starts.
    pub fn variable_documents(&self) -> impl Iterator<Item = &Reference> {
        self.variables().filter_map(|variable| match variable {
            Variable::All { document, .. }
            | Variable::One { source: Source::Key { document, .. }, .. } => Some(document),
            Variable::One { .. } => None,
        })
    }

    /// The documents whose changes reach a running task.
    pub fn watched_documents(&self) -> impl Iterator<Item = &Reference> {
        self.mounted_documents().chain(self.variable_documents())
    }

    /// The name of each document that it uses, and whether that is optional.
    pub fn documents(&self) -> impl Iterator<Item = (&str, bool)> {
        let all = self.watched_documents();
        all.map(|document| (document.name.as_str(), document.is_optional))
            .chain(self.requires.iter().map(|name| (name.as_str(), false)))
    }

    /// Replaces each [`Source::Task`] with its value.
    pub fn resolved(&self, value: impl Fn(TaskField) -> String) -> Self {
        let mut resolved = self.clone();
        let containers = resolved.others.values_mut().chain([&mut resolved.main]);
        let variables = containers.flat_map(|container| &mut container.variables);
        let variables = variables.filter_map(|variable| match variable {
            Variable::One { source, .. } => Some(source),
            Variable::All { .. } => None,
        });
        let entries = resolved.directories.iter_mut().flat_map(|directory| &mut directory.entries);
        let entries = entries.filter_map(|entry| match entry {
            Entry::One { source, .. } => Some(source),
            Entry::All { .. } => None,
        });
        for source in variables.chain(entries) {
            if let Some(text) = source.resolve(&value) {
                *source = Source::Literal(text);
            }
        }
        resolved
    }
}

impl Source {
    /// `None` if an optional document or key is missing.
    fn read(&self, documents: &Documents, env: &Environment) -> Result<Option<Vec<u8>>, String> {
        Ok(Some(match self {
            Self::Literal(text) => text.clone().into_bytes(),
            Self::Expanded(text) => env.expand(text)?.into_bytes(),
            Self::Task(_) | Self::Joined(_) | Self::Asset { .. } => Vec::new(),
            Self::Key { document, key } => {
                match documents.get(&document.name).and_then(|keys| keys.get(key)) {
                    Some(value) => value.clone(),
                    None if document.is_optional => return Ok(None),
                    None => {
                        return Err(format!("{} has no key {}", document.name, key.escape_debug()));
                    }
                }
            }
        }))
    }
}

/// The variables of one container.
#[derive(Default)]
pub struct Environment {
    values: BTreeMap<String, String>,
    bytes: usize,
}

impl std::fmt::Debug for Environment {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.values.keys()).finish()
    }
}

impl Environment {
    /// # Errors
    /// A key is missing, or a value cannot be a variable. The message never quotes a value.
    pub fn of(container: &Container, documents: &Documents) -> Result<Self, String> {
        let mut env = Self::default();
        for variable in &container.variables {
            match variable {
                Variable::All { document, prefix } => {
                    for (key, value) in documents.get(&document.name).into_iter().flatten() {
                        env.set(format!("{prefix}{key}"), value.clone())?;
                    }
                }
                Variable::One { name, source } => {
                    if let Some(value) = source.read(documents, &env)? {
                        env.set(name.clone(), value)?;
                    }
                }
            }
        }
        Ok(env)
    }

    fn set(&mut self, name: String, value: Vec<u8>) -> Result<(), String> {
        self.bytes += name.len() + value.len();
        if name.len() + "=".len() + value.len() > MAX_STRING_BYTES
            || self.bytes > MAX_ENVIRONMENT_BYTES
        {
            return Err(format!(
                "variable {} exceeds the kernel's size limit",
                name.escape_debug()
            ));
        }
        // The engine quotes an invalid variable in its error, which would publish a secret.
        let is_name = !name.is_empty() && !name.contains(['=', '\0']);
        let text = match String::from_utf8(value) {
            Ok(text) if is_name && !text.contains('\0') => text,
            _ => {
                let name = name.escape_debug();
                return Err(format!("variable {name} has an invalid name, or a binary value"));
            }
        };
        self.values.insert(name, text);
        Ok(())
    }

    /// Each variable as `NAME=VALUE`.
    pub fn assignments(&self) -> impl Iterator<Item = String> {
        self.values.iter().map(|(name, value)| format!("{name}={value}"))
    }

    /// Replaces `$(NAME)` and `$$`. An unknown name stays as it is.
    ///
    /// # Errors
    /// The result is too long for an argument or a variable.
    pub fn expand(&self, text: &str) -> Result<String, String> {
        let mut out = String::new();
        let mut rest = text;
        while out.len() + rest.len() <= MAX_STRING_BYTES {
            let Some((before, after)) = rest.split_once('$') else { return Ok(out + rest) };
            out.push_str(before);
            let reference = after.strip_prefix('(').and_then(|inner| inner.split_once(')'));
            rest = match reference {
                Some((name, after)) => {
                    match self.values.get(name) {
                        Some(value) => out.push_str(value),
                        None => out.extend(["$(", name, ")"]),
                    }
                    after
                }
                None => {
                    out.push('$');
                    after.strip_prefix('$').unwrap_or(after)
                }
            };
        }
        Err(format!("a variable or an argument is longer than {MAX_STRING_BYTES} bytes"))
    }
}

impl Directory {
    /// The content and the mode of each file, by relative path.
    ///
    /// # Errors
    /// A key is missing, or a path is invalid.
    pub fn files(&self, documents: &Documents) -> Result<BTreeMap<String, (Vec<u8>, u32)>, String> {
        let mut files = BTreeMap::new();
        for entry in &self.entries {
            match entry {
                Entry::All { document, mode } => {
                    let keys = documents.get(&document.name).into_iter().flatten();
                    files.extend(keys.map(|(key, value)| (key.clone(), (value.clone(), *mode))));
                }
                Entry::One { path, source, mode } => {
                    let value = source.read(documents, &Environment::default())?;
                    files.extend(value.map(|value| (path.clone(), (value, *mode))));
                }
            }
        }
        // Set-user-id files would be owned by root.
        files.values_mut().for_each(|(_, mode)| *mode &= 0o777);
        let parents: BTreeSet<&str> = files
            .keys()
            .flat_map(|path| path.match_indices('/').map(|(at, _)| &path[..at]))
            .collect();
        let is_invalid = |path: &&String| {
            !is_relative(path) || path.starts_with("..") || parents.contains(path.as_str())
        };
        match files.keys().find(is_invalid) {
            Some(path) => Err(format!("{} cannot be the path of a file", path.escape_debug())),
            None => Ok(files),
        }
    }
}

/// Whether a path names something below its starting point, in the only possible spelling.
pub fn is_relative(path: &str) -> bool {
    path.split('/').all(|part| !matches!(part, "" | "." | "..") && !part.contains('\0'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reference(name: &str, is_optional: bool) -> Reference {
        Reference { name: name.to_owned(), is_optional }
    }

    fn one(name: &str, source: Source) -> Variable {
        Variable::One { name: name.to_owned(), source }
    }

    fn documents() -> Documents {
        let keys = [("USER", &b"$(app)"[..]), ("blob", b"hunter2\0")];
        [("db".to_owned(), keys.map(|(key, value)| (key.to_owned(), value.to_vec())).into())].into()
    }

    fn environment(variables: Vec<Variable>) -> Result<Vec<String>, String> {
        let container = Container { variables, ..Container::default() };
        Ok(Environment::of(&container, &documents())?.assignments().collect())
    }

    fn key(document: Reference, key: &str) -> Source {
        Source::Key { document, key: key.to_owned() }
    }

    #[test]
    fn variables_see_only_earlier_ones_and_values_are_not_expanded_again() {
        let text = "$(U) $(LATER) $$(U) $5 $$$(U) $(U";
        let found = environment(vec![
            one("app", Source::Literal("x".to_owned())),
            one("U", key(reference("db", false), "USER")),
            one("A", Source::Expanded(text.to_owned())),
            one("LATER", key(reference("absent", true), "USER")),
        ]);
        assert_eq!(found.unwrap(), ["A=$(app) $(LATER) $(U) $5 $$(app) $(U", "U=$(app)", "app=x"]);
    }

    #[test]
    fn errors_name_the_variable_but_not_its_value() {
        let missing = environment(vec![one("A", key(reference("db", false), "nope"))]);
        assert_eq!(missing.unwrap_err(), "db has no key nope");
        let all = Variable::All { document: reference("db", false), prefix: "DB_".to_owned() };
        let binary = environment(vec![all]).unwrap_err();
        assert!(binary.contains("DB_blob") && !binary.contains("hunter2"), "{binary}");
    }

    #[test]
    fn doubling_variables_hit_the_size_limit() {
        let mut variables = vec![one("A", Source::Literal("x".to_owned()))];
        variables.resize(64, one("A", Source::Expanded("$(A)$(A)".to_owned())));
        assert!(environment(variables).unwrap_err().contains("longer than"));
    }

    #[test]
    fn files_stay_inside_their_directory() {
        let files = |paths: &[&str]| {
            let entry = |path: &&str| Entry::One {
                path: (*path).to_owned(),
                source: Source::Literal(String::new()),
                mode: 0o4755,
            };
            Directory { entries: paths.iter().map(entry).collect(), gid: 0 }.files(&documents())
        };
        assert_eq!(files(&["a/b", "c"]).unwrap()["a/b"].1, 0o755);
        for paths in [&["../a"][..], &["/a"], &["a/../../b"], &["..data"], &["a", "a/b"], &[""]] {
            assert!(files(paths).is_err(), "{paths:?}");
        }
    }
}
