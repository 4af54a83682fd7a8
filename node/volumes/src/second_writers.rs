//! Tells the containers that may write the volumes of services from those that are second writers.

use shoal_model::io::runtime::label;
use shoal_replication::{Writer, WriterKind};

use crate::ANCHOR_LABEL;
use crate::engine::{Container, Engine};

/// With the value `true`, declares that a container is meant to write the volumes of services.
pub(crate) const SHARES_VOLUMES: &str = "shoal.shares-volumes";

/// Classifies a container by its labels.
pub fn writer_kind<'a>(label_value: impl Fn(&str) -> Option<&'a str>) -> WriterKind {
    if label_value(label::NODE).or(label_value(ANCHOR_LABEL)).is_some() {
        WriterKind::Managed
    } else if label_value(SHARES_VOLUMES) == Some("true") {
        WriterKind::Declared
    } else {
        WriterKind::Undeclared
    }
}

/// Picks a container's own name from those that the engine lists. The others, such as `/web/db`, are those of links.
pub fn container_name<'a>(names: &'a [String], id: &'a str) -> &'a str {
    let mut names = names.iter().map(|name| name.trim_start_matches('/'));
    names.find(|name| !name.contains('/')).unwrap_or(id)
}

impl Engine {
    pub(crate) async fn classify_writers(&self, volume: &str) -> Result<Vec<Writer>, String> {
        let classify = |found: &Container| Writer {
            volume: volume.to_owned(),
            container: container_name(found.names.as_deref().unwrap_or_default(), &found.id)
                .to_owned(),
            kind: writer_kind(|key| found.labels.as_ref()?.get(key).map(String::as_str)),
        };
        Ok(self.writers(volume).await?.iter().map(classify).collect())
    }

    pub(crate) async fn has_only_declared_writers(
        &self,
        volumes: &[String],
    ) -> Result<bool, String> {
        let mut writers = Vec::new();
        for volume in volumes {
            writers.extend(self.classify_writers(volume).await?);
        }
        Ok(writers.iter().all(|writer| writer.kind == WriterKind::Declared))
    }
}
