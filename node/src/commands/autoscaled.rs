//! The replica count of an autoscaled service when an operator creates, updates or rolls it back.

use serde_json::Value;

use crate::io::command::CommandError;
use crate::node::Node;
use crate::spec::ServiceSpec;
use crate::spec::scale::{Metric, SCALE_LABEL, SINCE_METRICS};

impl Node {
    /// Sets the count that is stored, and returns a warning. An update can raise the count that the autoscaler chose, or stop the
    /// service with 0, but not lower it otherwise: a deploy would undo the autoscaler's work.
    ///
    /// # Errors
    /// An older member would ignore the metric, or start a stopped service again.
    pub(super) fn accept_count(
        &self,
        parsed: &mut ServiceSpec,
        old: Option<&ServiceSpec>,
        spec: &Value,
    ) -> Result<Option<String>, CommandError> {
        let (asked, present) = (parsed.replicas, old.map_or(0, |old| old.replicas));
        let Some(range) = parsed.scale else {
            return Ok(old.and_then(|old| old.scale).map(|range| {
                format!(
                    "service '{}' is no longer autoscaled and has {asked} replicas: the new spec lacks the label {SCALE_LABEL}={}..{}",
                    parsed.name, range.least, range.most
                )
            }));
        };
        if range.metric != Metric::Cpu {
            self.check_all_know(SINCE_METRICS, "autoscaling by a metric other than CPU")?;
        }
        if asked == 0 {
            return self
                .check_all_know(SINCE_METRICS, "stopping an autoscaled service")
                .map(|()| None);
        }
        parsed.replicas = range.within(asked.max(present));
        let is_explicit = spec["Mode"]["Replicated"]["Replicas"].is_u64();
        Ok((is_explicit && old.is_some() && asked < parsed.replicas && asked != present).then(|| {
            format!(
                "service '{}' is autoscaled, and keeps {} replicas until its load allows fewer. To have fewer now, lower the maximum ({}); to stop it, scale it to 0",
                parsed.name, parsed.replicas, range.most
            )
        }))
    }
}

/// A rollback does not stop an autoscaled service, although its previous spec may date from a time when it was stopped.
pub(super) fn keep_count(previous: &mut ServiceSpec, current: Option<&ServiceSpec>) {
    let count = previous.replicas.max(current.map_or(0, |spec| spec.replicas));
    if let Some(range) = previous.scale.filter(|_| count > 0) {
        previous.replicas = range.within(count);
    }
}
