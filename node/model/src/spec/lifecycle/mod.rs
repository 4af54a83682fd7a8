//! The parts of a task beyond its main container: probes, hooks, init containers, sidecars, variables and a group for
//! volumes. They are stored as container labels, so a change replaces the tasks. A stack file sets the labels itself.

mod probe;
#[cfg(test)]
mod tests;
mod variables;

use std::collections::BTreeMap;
use std::sync::Arc;

use membership::id::TaskId;
use serde_json::json;

pub use probe::{Action, Probe};
pub use variables::{AssetRef, Reference, Source, TaskField, Variable};

use super::schema::StringMap;
use super::{SpecError, invalid};

/// The labels with fixed names.
pub const LABELS: [&str; 8] =
    [STARTUP, READINESS, LIVENESS, PRIMARY, POST_START, PRE_STOP, GROUP, ENV_FROM];
/// Container label: The action of the startup [probe](docs/guides/updates.md#probes).
pub const STARTUP: &str = "shoal.probe.start";
/// The container label in which `shoal deploy` lists the ports that may pass the startup probe instead of its own, as JSON.
pub const OTHER_PORTS: &str = "x-shoal.other-ports";
/// Container label: The action of the readiness probe.
const READINESS: &str = "shoal.probe.ready";
/// Container label: The action of the liveness probe.
const LIVENESS: &str = "shoal.probe.live";
/// Container label: The action of the probe that finds [the primary](docs/guides/networking.md#the-primary).
pub const PRIMARY: &str = "shoal.probe.primary";
/// Container label: The action of the post-start [hook](docs/guides/updates.md#hooks).
const POST_START: &str = "shoal.hook.started";
/// Container label: The action of the pre-stop hook.
const PRE_STOP: &str = "shoal.hook.stop";
/// Container label: The id of a group that [may write the volumes](docs/guides/jobs.md#shared-files).
const GROUP: &str = "shoal.group";
/// Container label: Secrets and configs whose keys become
/// [variables](docs/reference/compose.md#variables-from-secrets).
const ENV_FROM: &str = "shoal.env-from";
/// Container label `shoal.env.NAME`: A [variable](docs/reference/compose.md#variables-from-secrets) from a secret, a
/// config or the task.
pub(super) const ENV_PREFIX: &str = "shoal.env.";
/// Container label `shoal.init.NAME.*`: An [init container](docs/guides/jobs.md#init-containers-and-sidecars).
const INIT: &str = "shoal.init.";
/// Container label `shoal.sidecar.NAME.*`: A [sidecar](docs/guides/jobs.md#init-containers-and-sidecars).
const SIDECAR: &str = "shoal.sidecar.";
/// The first component of each family of labels, after `shoal.`.
pub(super) const FAMILIES: [&str; 7] =
    ["probe", "hook", "init", "sidecar", "env", "env-from", "group"];
/// Maximum number of init containers and sidecars of a task, together.
const MAX_AUXILIARIES: usize = 16;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lifecycle {
    /// Must pass once before the other probes begin.
    pub startup: Option<Probe>,
    /// Decides whether the task gets traffic.
    pub readiness: Option<Probe>,
    /// Decides whether the task is replaced.
    pub liveness: Option<Probe>,
    /// Decides whether `primary.SERVICE` leads to the task, and nothing else.
    pub primary: Option<Probe>,
    pub post_start: Option<Action>,
    pub pre_stop: Option<Action>,
    /// Run one after another, in the order of their names, before the main container.
    pub init: Vec<Auxiliary>,
    pub sidecars: Vec<Auxiliary>,
    /// Secrets and configs whose keys all become variables.
    pub env_from: Vec<AssetRef>,
    pub variables: Vec<Variable>,
    /// Owns the task's writable volumes, and is a supplementary group of its processes.
    pub group: Option<u32>,
}

/// An init container or a sidecar. Unset fields are inherited from the main container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Auxiliary {
    pub name: String,
    pub image: Option<String>,
    /// Replaces the image's entrypoint and command.
    pub command: Option<Vec<String>>,
    pub user: Option<String>,
    /// Additional variables, as `NAME=VALUE`.
    pub env: Vec<String>,
    /// A sidecar's own probes and hooks.
    pub probes: Option<Arc<Lifecycle>>,
}

/// Whether a container label is part of a task's lifecycle.
pub fn is_label(name: &str) -> bool {
    let family = name.strip_prefix("shoal.").and_then(|rest| rest.split('.').next());
    family.is_some_and(|family| FAMILIES.contains(&family))
}

/// Internal label `shoal.lifecycle.TASK`: A task's probes, hooks and other containers, for later shoal processes.
///
/// The engine adds an image's labels to those of its containers, so the name contains the task id, which no image can
/// know.
pub fn stored_label(task: TaskId) -> String {
    format!("shoal.lifecycle.{task}")
}

impl Lifecycle {
    /// Parses a container spec's labels. Returns `None` if it has none of this kind.
    ///
    /// # Errors
    /// Names the invalid label and the expected form.
    pub fn parse(labels: &StringMap) -> Result<Option<Self>, SpecError> {
        let mut unread = Labels(
            labels
                .iter()
                .filter(|(name, _)| is_label(name))
                .map(|(name, value)| (name.as_str(), value.as_str()))
                .collect(),
        );
        if unread.0.is_empty() {
            return Ok(None);
        }
        let mut startup = Probe::take(&mut unread, STARTUP)?;
        if let (Some(probe), Some(ports)) = (&mut startup, labels.get(OTHER_PORTS)) {
            probe.accept_other_ports(ports);
        }
        let parsed = Self {
            startup,
            readiness: Probe::take(&mut unread, READINESS)?,
            liveness: Probe::take(&mut unread, LIVENESS)?,
            primary: Probe::take(&mut unread, PRIMARY)?,
            post_start: Action::take_hook(&mut unread, POST_START)?,
            pre_stop: Action::take_hook(&mut unread, PRE_STOP)?,
            init: Auxiliary::take_all(&mut unread, INIT)?,
            sidecars: Auxiliary::take_all(&mut unread, SIDECAR)?,
            env_from: unread.take(ENV_FROM, AssetRef::parse_list)?.unwrap_or_default(),
            variables: Variable::take_all(&mut unread)?,
            group: unread.take(GROUP, |text| parse_number(text, 0..=i32::MAX as u32))?,
        };
        if parsed.init.len() + parsed.sidecars.len() > MAX_AUXILIARIES {
            return Err(invalid(format!(
                "a task can have at most {MAX_AUXILIARIES} init containers and sidecars"
            )));
        }
        match unread.0.keys().next() {
            Some(name) => Err(label_error(name, expected_labels(name))),
            None => Ok(Some(parsed)),
        }
    }

    /// Parses the value of a container's [`stored_label`].
    pub fn from_stored(value: &str) -> Option<Self> {
        Self::parse(&serde_json::from_str(value).ok()?).ok()?
    }

    /// The labels that [`Self::parse`] reads back. Their spelling is part of the template id. Variables are not
    /// written, because a [composition](super::composition) stores those of a translated workload.
    pub fn to_labels(&self) -> StringMap {
        debug_assert!(self.variables.is_empty() && self.env_from.is_empty());
        let mut labels = StringMap::new();
        let probes = [
            (STARTUP, &self.startup),
            (READINESS, &self.readiness),
            (LIVENESS, &self.liveness),
            (PRIMARY, &self.primary),
        ];
        for (name, probe) in probes {
            labels.extend(probe.iter().flat_map(|probe| probe.to_labels(name)));
        }
        for (name, hook) in [(POST_START, &self.post_start), (PRE_STOP, &self.pre_stop)] {
            labels.extend(hook.iter().flat_map(|action| action.to_labels(name)));
        }
        labels.extend(self.init.iter().flat_map(|container| container.to_labels(INIT)));
        labels.extend(self.sidecars.iter().flat_map(|container| container.to_labels(SIDECAR)));
        labels.extend(self.group.map(|group| (GROUP.to_owned(), group.to_string())));
        labels
    }

    /// The images of the init containers and sidecars that have their own, each after the name of its label.
    pub fn image_labels(&self) -> impl Iterator<Item = (String, &str)> {
        [(INIT, &self.init), (SIDECAR, &self.sidecars)].into_iter().flat_map(
            |(prefix, containers)| {
                containers.iter().filter_map(move |container| {
                    Some((format!("{prefix}{}.image", container.name), container.image.as_deref()?))
                })
            },
        )
    }

    /// Whether the main container or a sidecar has a pre-stop hook.
    pub fn has_stop_hook(&self) -> bool {
        let mut sidecars = self.sidecars.iter().filter_map(|sidecar| sidecar.probes.as_deref());
        self.pre_stop.is_some() || sidecars.any(Self::has_stop_hook)
    }

    pub fn has_auxiliaries(&self) -> bool {
        !self.init.is_empty() || !self.sidecars.is_empty()
    }
}

/// A misspelt probe would go unnoticed until it is needed, so it is refused.
fn expected_labels(name: &str) -> &'static str {
    match name.split('.').nth(1) {
        Some("probe") => {
            "expected shoal.probe.start, .ready, .live or .primary, and beside it .delay, .period, .timeout, .failures or .successes"
        }
        Some("hook") => "expected shoal.hook.started or shoal.hook.stop",
        Some("init" | "sidecar") => {
            "expected a container's name, then .image, .command, .user, .env.NAME, or the .probe or .hook of a sidecar"
        }
        Some("env") => "expected shoal.env.NAME",
        _ => "this version of shoal does not know it",
    }
}

impl Auxiliary {
    fn to_labels(&self, prefix: &str) -> StringMap {
        let label = |field: &str| format!("{prefix}{}.{field}", self.name);
        let mut labels = StringMap::new();
        labels.extend(self.image.clone().map(|image| (label("image"), image)));
        labels.extend(self.user.clone().map(|user| (label("user"), user)));
        labels
            .extend(self.command.as_ref().map(|argv| (label("command"), json!(argv).to_string())));
        for (name, value) in self.env.iter().filter_map(|entry| entry.split_once('=')) {
            labels.insert(label(&format!("env.{name}")), value.to_owned());
        }
        for (name, value) in self.probes.iter().flat_map(|probes| probes.to_labels()) {
            labels.insert(label(name.trim_start_matches("shoal.")), value);
        }
        labels
    }

    fn take_all(labels: &mut Labels<'_>, prefix: &str) -> Result<Vec<Self>, SpecError> {
        let mut all: BTreeMap<&str, Self> = BTreeMap::new();
        let mut probes: BTreeMap<&str, StringMap> = BTreeMap::new();
        for (label, rest, value) in labels.take_prefixed(prefix) {
            let (name, field) = rest.split_once('.').unwrap_or((rest, ""));
            check_short_name(name).map_err(|reason| label_error(label, &reason))?;
            let container = all
                .entry(name)
                .or_insert_with(|| Self { name: name.to_owned(), ..Self::default() });
            let word = || match value.split_whitespace().collect::<Vec<_>>()[..] {
                [word] => Ok(word.to_owned()),
                _ => Err(format!("expected one word, got {}", quoted(value))),
            };
            match (field, field.strip_prefix("env.")) {
                ("image", _) => word().map(|image| container.image = Some(image)),
                ("user", _) => word().map(|user| container.user = Some(user)),
                ("command", _) => {
                    parse_command(value).map(|command| container.command = Some(command))
                }
                (_, Some(variable)) => variables::check_name(variable)
                    .map(|()| container.env.push(format!("{variable}={value}"))),
                _ if prefix == SIDECAR
                    && (field.starts_with("probe.") || field.starts_with("hook.")) =>
                {
                    probes
                        .entry(name)
                        .or_default()
                        .insert(format!("shoal.{field}"), value.to_owned());
                    Ok(())
                }
                _ => Err(expected_labels(label).to_owned()),
            }
            .map_err(|reason| label_error(label, &reason))?;
        }
        for (name, container) in &mut all {
            let parsed = Lifecycle::parse(&probes.remove(name).unwrap_or_default());
            let parsed = parsed.map_err(|error| invalid(format!("sidecar {name}: {error}")))?;
            if parsed.as_ref().is_some_and(|probes| probes.primary.is_some()) {
                return Err(invalid(format!(
                    "sidecar {name}: a sidecar has no primary probe: use the label {PRIMARY}, whose requests also reach its ports"
                )));
            }
            container.probes = parsed.map(Arc::new);
        }
        match all
            .values()
            .find(|container| container.image.is_none() && container.command.is_none())
        {
            Some(Self { name, .. }) => Err(invalid(format!(
                "container {name} needs the label {prefix}{name}.image or {prefix}{name}.command"
            ))),
            None => Ok(all.into_values().collect()),
        }
    }
}

/// The labels that have not been read yet.
pub(super) struct Labels<'a>(pub(super) BTreeMap<&'a str, &'a str>);

impl<'a> Labels<'a> {
    /// Reads a label. An empty value is the same as no label.
    pub(super) fn take<T>(
        &mut self,
        name: &str,
        parse: impl FnOnce(&str) -> Result<T, String>,
    ) -> Result<Option<T>, SpecError> {
        let value = self.0.remove(name).map(str::trim).filter(|value| !value.is_empty());
        value.map(parse).transpose().map_err(|reason| label_error(name, &reason))
    }

    /// Returns the name, the rest of the name and the value of each label with this prefix.
    pub(super) fn take_prefixed(&mut self, prefix: &str) -> Vec<(&'a str, &'a str, &'a str)> {
        let found = self
            .0
            .iter()
            .filter_map(|(name, value)| Some((*name, name.strip_prefix(prefix)?, *value)));
        let found = found.collect();
        self.0.retain(|name, _| !name.starts_with(prefix));
        found
    }
}

pub(super) fn label_error(name: &str, reason: &str) -> SpecError {
    invalid(format!("label {:.120}: {reason}", name.escape_debug().to_string()))
}

/// Quotes the start of a user's text for a message.
pub(super) fn quoted(text: &str) -> String {
    format!("'{:.70}'", text.escape_debug().to_string())
}

/// Checks a name that is one component of a label and of a DNS name.
pub(super) fn check_short_name(name: &str) -> Result<(), String> {
    match super::check_name(name) {
        Ok(()) if !name.contains('.') => Ok(()),
        _ => Err(format!(
            "{} is not a name: use up to 63 letters, digits, '-' and '_'",
            quoted(name)
        )),
    }
}

pub(super) fn parse_number(
    text: &str,
    range: std::ops::RangeInclusive<u32>,
) -> Result<u32, String> {
    text.trim().parse().ok().filter(|number| range.contains(number)).ok_or_else(|| {
        format!("expected a number from {} to {}, got {}", range.start(), range.end(), quoted(text))
    })
}

/// Parses a command as a Dockerfile does: a JSON list runs directly, and any other text runs in `/bin/sh`.
pub(super) fn parse_command(text: &str) -> Result<Vec<String>, String> {
    let text = text.trim();
    // A shell's `[` is followed by a space.
    let is_list = text.starts_with("[\"") || text.starts_with("['");
    let argv = match serde_json::from_str::<Vec<String>>(text) {
        Ok(argv) => argv,
        Err(error) if is_list => {
            return Err(format!("the command is not a JSON list of strings: {error}"));
        }
        Err(_) => vec!["/bin/sh".to_owned(), "-c".to_owned(), text.to_owned()],
    };
    if text.is_empty() || argv.first().is_none_or(String::is_empty) {
        return Err("the command is empty".to_owned());
    }
    if argv.iter().any(|word| word.contains('\0')) {
        return Err("the command contains a NUL character".to_owned());
    }
    Ok(argv)
}
