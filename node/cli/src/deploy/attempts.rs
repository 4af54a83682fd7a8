//! Remembers something about earlier deploys: where they came from, or the last commit or image that a scheduled command has rolled
//! out, so that it does not repeat one that was rolled back.
//!
//! The value is a label of a config. It cannot be in the service's spec, which a rollback replaces.

use serde_json::json;
use shoal_model::spec::files::AssetKind;
use shoal_model::spec::schema::STACK_LABEL;
use shoal_secrets::credentials;

use crate::client::docker::Asset;
use crate::client::{Client, Filters};
use crate::exit::{Failure, Outcome};

/// Secret and config label: Set by `shoal deploy --if-new` and `shoal service pull`: the commit or image of their last
/// rollout.
pub(super) const LABEL: &str = "shoal.last-attempt";

const MAX_NAME_LENGTH: usize = 64;

pub(super) struct LastAttempt {
    name: String,
    stack: Option<String>,
    config: Option<Asset>,
}

impl LastAttempt {
    /// With a `stack`, the config is removed along with that stack.
    pub(super) async fn read(
        client: &Client,
        owner: &str,
        suffix: &str,
        stack: Option<&str>,
    ) -> Result<Self, Failure> {
        let name = format!("{owner:.50}_{suffix}");
        let configs =
            client.assets(AssetKind::Config, Some(&Filters::by("names", [&name]))).await?;
        let config = configs.into_iter().find(|config| config.name() == name);
        Ok(Self { name, stack: stack.map(str::to_owned), config })
    }

    /// Like [`Self::read`], for a record of a stack that no other stack may share. A long name is cut off, and those of previews
    /// may differ only at their ends.
    pub(super) async fn read_unique(
        client: &Client,
        stack: &str,
        suffix: &str,
    ) -> Result<Self, Failure> {
        let room = (MAX_NAME_LENGTH - 1 - suffix.len()).min(50);
        let owner = if stack.len() < room {
            stack.to_owned()
        } else {
            format!(
                "{stack:.start$}-{:.8}",
                credentials::hash(stack.as_bytes()).0,
                start = room - 9
            )
        };
        Self::read(client, &owner, suffix, Some(stack)).await
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn is(&self, value: &str) -> bool {
        self.value().is_some_and(|last| last == value)
    }

    pub(super) fn value(&self) -> Option<String> {
        self.config.as_ref()?.fields().labels.remove(LABEL)
    }

    pub(super) async fn remove(self, client: &Client) -> Outcome {
        if let Some(config) = &self.config {
            client.delete(&format!("/configs/{}", config.id)).await?;
        }
        Ok(())
    }

    pub(super) async fn replace(&self, client: &Client, value: &str) -> Outcome {
        let mut labels = json!({LABEL: value});
        if let Some(stack) = &self.stack {
            labels[STACK_LABEL] = json!(stack);
        }
        let path = match &self.config {
            Some(config) => {
                format!("/configs/{}/update?version={}", config.id, config.version.index)
            }
            None => "/configs/create".to_owned(),
        };
        // A config cannot be empty, so it has a line break.
        client.post(&path, &json!({"Name": self.name, "Labels": labels, "Data": "Cg=="})).await?;
        Ok(())
    }
}
