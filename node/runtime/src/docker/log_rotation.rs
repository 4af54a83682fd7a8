//! Limits the size of a container's log if neither its service nor the engine does.
//!
//! The limits go into the create request and not into the task's template, so they never cause a restart. Options in a request
//! override the engine's `log-opts`, which its API reports only as part of a container. They are therefore read from a container
//! that is created and removed again, once for each connection to the engine.

use std::sync::{Arc, Mutex};

use bollard::Docker;
use bollard::models::{ContainerCreateBody, HostConfigLogConfig as LogConfig};
use bollard::query_parameters::CreateContainerOptionsBuilder;
use shoal_engine::{CallError, WRITE_TIMEOUT};
use shoal_system::lock::locked;
use tokio::sync::OnceCell;

use super::{RuntimeState, stop};

/// The engine's default driver, and the only one that writes files without a limit.
const UNLIMITED_DRIVER: &str = "json-file";
/// The defaults of Docker's `local` driver.
const LIMITS: [(&str, &str); 2] = [("max-size", "20m"), ("max-file", "5")];

#[derive(Debug, Default)]
pub(super) struct LogRotation {
    engine_defaults: Mutex<Arc<OnceCell<LogConfig>>>,
}

impl LogRotation {
    /// Forgets the engine's defaults, which change only when it restarts.
    pub(super) fn reset(&self) {
        *locked(&self.engine_defaults) = Arc::default();
    }

    /// # Errors
    /// Fails as the request itself would, if the engine is unavailable or lacks the image.
    pub(super) async fn apply(
        &self,
        shared: &RuntimeState,
        body: &mut ContainerCreateBody,
    ) -> Result<(), CallError> {
        let cached = Arc::clone(&locked(&self.engine_defaults));
        let image = body.image.clone();
        match cached.get_or_try_init(|| read_defaults(shared, image)).await {
            Ok(engine) => {
                let host = body.host_config.get_or_insert_default();
                add_limits(host.log_config.get_or_insert_default(), engine);
            }
            // An authorization plugin may refuse the probe and still allow the task.
            Err(error @ CallError::Refused { .. }) if !error.is_image_missing() => {
                tracing::warn!(%error, "cannot read the engine's log options, so a container gets no default log limit");
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }
}

async fn read_defaults(
    shared: &RuntimeState,
    image: Option<String>,
) -> Result<LogConfig, CallError> {
    let name = format!("shoal-log-probe-{}", shared.owner.node);
    let name = name.as_str();
    // An interrupted probe leaves its container behind. If it cannot be removed, the next call reports the conflict.
    let _ = stop::force_remove(shared, name).await;
    let probe = |docker: Docker| async move {
        let options = CreateContainerOptionsBuilder::default().name(name).build();
        let cmd = Some(vec!["never-started".to_owned()]);
        let body = ContainerCreateBody { image, cmd, ..ContainerCreateBody::default() };
        docker.create_container(Some(options), body).await?;
        docker.inspect_container(name, None).await
    };
    let found = shared.engine.call("create a container", WRITE_TIMEOUT, probe).await?;
    if let Err(error) = stop::force_remove(shared, name).await {
        tracing::warn!(container = name, %error, "cannot remove a temporary container");
    }
    Ok(found.host_config.and_then(|host| host.log_config).unwrap_or_default())
}

fn add_limits(requested: &mut LogConfig, engine: &LogConfig) {
    let driver = requested.typ.as_deref().filter(|name| !name.is_empty()).or(engine.typ.as_deref());
    // The engine applies its options only to containers with its default driver.
    let inherited = if driver == engine.typ.as_deref() { engine.config.as_ref() } else { None };
    let is_set =
        |key: &str| requested.config.iter().chain(inherited).any(|all| all.contains_key(key));
    if driver != Some(UNLIMITED_DRIVER) || is_set("max-size") {
        return;
    }
    let missing = Vec::from_iter(LIMITS.into_iter().filter(|(key, _)| !is_set(key)));
    for (key, value) in missing {
        requested.config.get_or_insert_default().insert(key.to_owned(), value.to_owned());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `DRIVER KEY=VALUE...`, where the driver may be empty.
    fn config(text: &str) -> LogConfig {
        let mut words = text.split(' ');
        let typ = words.next().map(str::to_owned);
        let options = words.filter_map(|word| word.split_once('='));
        let config = Some(options.map(|(key, value)| (key.into(), value.into())).collect());
        LogConfig { typ, config }
    }

    #[test]
    fn only_an_unlimited_log_file_gets_limits() {
        for (service, engine, added) in [
            ("", "json-file", " max-size=20m max-file=5"),
            ("json-file tag=web", "json-file", " max-size=20m max-file=5"),
            ("json-file", "local max-size=1g", " max-size=20m max-file=5"),
            ("", "json-file max-file=9", " max-size=20m"),
            ("", "json-file max-size=1g", ""),
            ("json-file", "json-file max-size=1g", ""),
            (" max-size=1m", "json-file", ""),
            ("syslog", "json-file", ""),
            ("", "journald", ""),
        ] {
            let mut requested = config(service);
            add_limits(&mut requested, &config(engine));
            assert_eq!(requested, config(&format!("{service}{added}")), "{service:?} on {engine}");
        }
    }
}
