//! Keeps the host labels that describe the engine up to date: its plugins, its hardware and its generic resources.

use std::sync::Arc;
use std::time::{Duration, Instant};

use shoal_engine::{generic, hardware, plugins};
use shoal_handle::CoreHandle;
use shoal_model::io::runtime::RuntimeEvent;
use shoal_runtime::Runtime;

/// Poll interval. Plugins can be installed while the engine runs.
const POLL_INTERVAL: Duration = Duration::from_secs(30);
/// Polls of `/info` take at most 1/`INFO_SHARE` of the time. The engine spawns processes for each, which takes seconds on a slow host.
const INFO_SHARE: u32 = 50;
const MAX_PAUSE: Duration = Duration::from_secs(300);

/// The pause after a request for `/info` that `took` this long, whether it succeeded or not.
pub(super) fn pause_after_info(took: Duration, interval: Duration) -> Duration {
    (took * INFO_SHARE).clamp(interval, MAX_PAUSE)
}

/// Polls the engine and reports changes of its plugins and hardware to the core. With `with_resources` it also reports generic resources,
/// which change when the engine restarts; the flag is off if the node's settings define them.
pub(super) async fn watch_engine(
    runtime: Arc<dyn Runtime>,
    core: CoreHandle,
    with_resources: bool,
) {
    let (mut known, mut pause) = (None, POLL_INTERVAL);
    loop {
        tokio::time::sleep(pause).await;
        let started = Instant::now();
        let host = runtime.host().await;
        pause = pause_after_info(started.elapsed(), POLL_INTERVAL);
        let Ok(mut host) = host else { continue };
        let Some(plugins) = host.labels.remove(plugins::LABEL) else { return };
        let resources = host.labels.remove(generic::LABEL).unwrap_or_default();
        let hardware = host.labels.remove(hardware::LABEL).unwrap_or_default();
        let current = (plugins.clone(), resources.clone(), hardware.clone());
        if known.replace(current.clone()) == Some(current) {
            continue;
        }
        let resources = with_resources.then_some(RuntimeEvent::Resources(resources));
        let others = [RuntimeEvent::Plugins(plugins), RuntimeEvent::Hardware(hardware)];
        for event in resources.into_iter().chain(others) {
            if !core.report(event).await {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_engine_is_polled_less_often() {
        let pause = |took| pause_after_info(Duration::from_millis(took), POLL_INTERVAL).as_secs();
        assert_eq!([30, 4_800, 60_000].map(pause), [30, 240, 300]);
    }
}
