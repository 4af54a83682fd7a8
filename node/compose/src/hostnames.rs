//! Gives a task the names that its container would have under Compose.
//!
//! Compose restarts a container with its host name, after which RabbitMQ and others name their data. A task is a new container each
//! time. Under Compose, a service's name also leads to a container that is not healthy yet, so a health check may call it.

use serde_json::{Value, json};
use shoal_model::spec::networks::OWN_NAME_LABEL;
use shoal_model::spec::scale::SCALE_LABEL;
use shoal_model::spec::schema::SubmittedSpec;

use crate::Service;
use crate::data::written_mounts;
use crate::json::{items, text};

const CONTAINER: &str = "TaskTemplate.ContainerSpec";
const CONTAINER_LABELS: &str = "TaskTemplate.ContainerSpec.Labels";
const HOSTNAME: &str = "Hostname";
/// The service label with the host name of the container that was adopted.
const ADOPTED_LABEL: &str = "x-shoal.hostname";
/// The kernel allows 64 bytes, of which a slot's number takes a few.
const MAX_NAME_CHARS: usize = 56;

/// Must follow the decisions about the service's volumes.
pub(crate) fn apply(service: &mut Service) {
    let fields = service.fields();
    if let Some(name) = find_checked_name(service) {
        service.add_field(CONTAINER_LABELS, OWN_NAME_LABEL, json!(name), None);
    }
    let is_on_host = fields.task_template.networks.iter().any(|network| network.target == "host");
    if is_on_host || service.network_provider().is_some() || !fields.container().hostname.is_empty()
    {
        return;
    }
    // An engine resolves host names itself, also between stacks, so this must not be a name by which the service is called.
    let name = service.name.replace(['_', '.'], "-");
    let name = String::from_iter(name.chars().take(MAX_NAME_CHARS));
    let is_single =
        fields.mode.count().is_some_and(|count| count <= 1) && fields.label(SCALE_LABEL).is_none();
    if written_mounts(&fields).any(|mount| mount.source.contains(".Task.Slot")) {
        service.add_field(CONTAINER, HOSTNAME, json!(format!("{name}-{{{{.Task.Slot}}}}")), None);
    } else if is_single && written_mounts(&fields).next().is_some() {
        service.add_field(CONTAINER, HOSTNAME, json!(format!("{name}-1")), None);
    }
}

/// The name of the service that its health check uses as a host.
fn find_checked_name(service: &Service) -> Option<String> {
    let command = service.fields().container().healthcheck.as_ref()?.test.join(" ");
    let networks = items(&service.spec["TaskTemplate"]["Networks"]);
    let mut names = networks.flat_map(|network| items(&network["Aliases"])).map(text);
    names.find(|name| is_used_as_host(&command, name)).map(str::to_owned)
}

/// A service is often named like its program or its user, so the name alone means nothing.
fn is_used_as_host(command: &str, name: &str) -> bool {
    let is_in_name = |letter: char| letter.is_alphanumeric() || "-_.".contains(letter);
    command.match_indices(name).any(|(start, _)| {
        let (before, after) = (&command[..start], &command[start + name.len()..]);
        let has_port = after.strip_prefix([':', ' ']).is_some_and(|rest| {
            let tail = rest.trim_start_matches(char::is_numeric);
            tail.len() < rest.len() && !tail.starts_with('>')
        });
        let before_quote = before.trim_end_matches(['"', '\'']);
        let follows_marker = ["//", "@", "/dev/tcp/", " -h ", " -H ", "host ", "host="]
            .iter()
            .any(|marker| before_quote.ends_with(marker));
        // In a URL, a user's name follows the slashes too.
        let is_user = after.split(['/', ' ']).next().is_some_and(|rest| rest.contains('@'));
        !before.ends_with(is_in_name)
            && !after.starts_with(is_in_name)
            && !is_user
            && (has_port || follows_marker)
    })
}

impl Service {
    /// Keeps the host name of the only Compose container whose data the service takes over, unless the file names one.
    pub fn adopt_hostname(&mut self, name: &str) {
        if name.is_empty() || !self.has_added(CONTAINER, HOSTNAME) {
            return;
        }
        self.container()[HOSTNAME] = json!(name);
        self.set_label(ADOPTED_LABEL, name);
        let note = format!(
            "keeps the host name {name}. To keep it after `shoal down` too, add `hostname: {name}`"
        );
        if !self.notes.contains(&note) {
            self.notes.push(note);
        }
    }

    pub(crate) fn keep_adopted_hostname(&mut self, stored: &Value) {
        if let Some(name) = SubmittedSpec::of(stored).label(ADOPTED_LABEL) {
            self.adopt_hostname(name);
        }
    }
}
