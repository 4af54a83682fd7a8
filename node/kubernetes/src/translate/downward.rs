//! The downward API: a pod's own fields as variables and files. They must equal those in [`crate::view`].

use std::collections::BTreeMap;

use shoal_model::spec::lifecycle::{Source, TaskField};

use super::pod::{Pod, hostname_stem};
use crate::admit::JOB_NAME;
use crate::json::{Json, plain};
use crate::manifest::{Kind, OrderedMap};
use crate::names::{COMPLETION_INDEX, POD_INDEX, POD_NAME};

/// The labels or annotations that a controller would add to those of the template, each with the parts of its value.
type Generated = BTreeMap<&'static str, Vec<Source>>;

fn text(text: impl Into<String>) -> Source {
    Source::Literal(text.into())
}

/// Returns the simplest source with the same text. The form is part of the template id, so another one would restart pods.
fn join(parts: Vec<Source>) -> Source {
    let literals = parts.iter().map(|part| match part {
        Source::Literal(text) => Some(text.as_str()),
        _ => None,
    });
    match (literals.collect::<Option<String>>(), parts.as_slice()) {
        (Some(whole), _) => Source::Literal(whole),
        (None, [only]) => only.clone(),
        (None, _) => Source::Joined(parts),
    }
}

/// One value, or without a key all entries as sorted lines.
fn select(listed: &OrderedMap, mut generated: Generated, key: &str) -> Source {
    if !key.is_empty() {
        return generated.remove(key).map_or_else(|| text(plain(&listed[key])), join);
    }
    let quoted = listed.entries().map(|(key, value)| (key.as_str(), vec![text(value.to_string())]));
    let mut entries = BTreeMap::from_iter(quoted);
    for (key, value) in generated {
        entries.insert(key, [vec![text("\"")], value, vec![text("\"")]].concat());
    }
    let lines =
        entries.into_iter().map(|(key, value)| [vec![text(format!("{key}="))], value].concat());
    join(Vec::from_iter(lines).join(&text("\n")))
}

impl Pod<'_> {
    /// Returns `None` if the downward API has no such field.
    pub(super) fn field(&self, path: &str) -> Option<Source> {
        let metadata = &self.workload.template.metadata;
        let subscript = path.strip_suffix("']").and_then(|path| path.split_once("['"));
        let uid =
            if self.workload.kind == Kind::Pod { TaskField::ServiceUid } else { TaskField::Uid };
        Some(match subscript.unwrap_or((path, "")) {
            ("metadata.name", "") => join(self.name()),
            ("metadata.namespace", "") => text(self.namespace),
            ("metadata.uid", "") => Source::Joined(vec![Source::Task(uid)]),
            ("metadata.labels", key) => select(&metadata.labels, self.generated_labels(), key),
            ("metadata.annotations", key) => {
                select(&metadata.annotations, self.completion_index(), key)
            }
            ("spec.nodeName", "") => Source::Task(TaskField::Node),
            ("spec.serviceAccountName", "") => text(self.account().name),
            ("status.podIP" | "status.podIPs", "") => Source::Task(TaskField::Address),
            ("status.hostIP" | "status.hostIPs", "") => Source::Task(TaskField::NodeAddress),
            _ => return None,
        })
    }

    fn name(&self) -> Vec<Source> {
        let (kind, name) = (self.workload.kind, &self.workload.metadata.name);
        let stem = || vec![text(hostname_stem(kind, name, self.hash))];
        let (stem, number) = match kind {
            Kind::Pod => return vec![text(name)],
            Kind::CronJob => (self.run_name(), TaskField::Slot),
            _ if self.other_hostname().is_none() => return vec![Source::Task(TaskField::Hostname)],
            Kind::StatefulSet => (stem(), TaskField::Index),
            Kind::DaemonSet => (stem(), TaskField::ShortSlot),
            _ => (stem(), TaskField::Slot),
        };
        [stem, vec![text("-"), Source::Task(number)]].concat()
    }

    /// The name of the Job for one run of a CronJob.
    fn run_name(&self) -> Vec<Source> {
        vec![
            text(format!("{}-", self.workload.metadata.name)),
            Source::Task(TaskField::ExecutionMinute),
        ]
    }

    fn completion_index(&self) -> Generated {
        let mut generated = Generated::new();
        if self.workload.job.completion_mode == "Indexed" {
            generated.insert(COMPLETION_INDEX, vec![Source::Task(TaskField::Slot)]);
        }
        generated
    }

    fn generated_labels(&self) -> Generated {
        let mut labels = self.completion_index();
        let revision = format!("{}-{}", self.workload.metadata.name, self.hash);
        labels.extend(match self.workload.kind {
            Kind::Deployment => vec![("pod-template-hash", vec![text(self.hash)])],
            Kind::DaemonSet => vec![("controller-revision-hash", vec![text(self.hash)])],
            Kind::StatefulSet => vec![
                ("controller-revision-hash", vec![text(revision)]),
                (POD_NAME, self.name()),
                (POD_INDEX, vec![Source::Task(TaskField::Index)]),
            ],
            Kind::CronJob => vec![(JOB_NAME, self.run_name()), ("job-name", self.run_name())],
            _ => Vec::new(),
        });
        labels
    }
}
