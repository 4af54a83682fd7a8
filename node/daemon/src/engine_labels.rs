//! Keeps the host labels that describe the engine up to date: its plugins and its generic resources.

use std::sync::Arc;
use std::time::Duration;

use shoal_engine::{generic, plugins};
use shoal_handle::CoreHandle;
use shoal_model::io::runtime::RuntimeEvent;
use shoal_runtime::Runtime;

/// Poll interval. Plugins can be installed while the engine runs.
const POLL_INTERVAL: Duration = Duration::from_secs(30);

/// Polls the engine and reports plugin changes to the core. With `with_resources` it also reports generic resources,
/// which change when the engine restarts; the flag is off if the node's settings define them.
pub(super) async fn watch_engine(
    runtime: Arc<dyn Runtime>,
    core: CoreHandle,
    with_resources: bool,
) {
    let mut known = None;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Ok(mut host) = runtime.host().await else { continue };
        let Some(plugins) = host.labels.remove(plugins::LABEL) else { return };
        let resources = host.labels.remove(generic::LABEL).unwrap_or_default();
        let current = (plugins.clone(), resources.clone());
        if known.replace(current.clone()) == Some(current) {
            continue;
        }
        let resources = with_resources.then_some(RuntimeEvent::Resources(resources));
        for event in resources.into_iter().chain([RuntimeEvent::Plugins(plugins)]) {
            if !core.report(event).await {
                return;
            }
        }
    }
}
