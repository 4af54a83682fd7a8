//! Tells the core which ranges this host uses and how large its packets can be, so that new networks suit it.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use shoal_handle::CoreHandle;
use shoal_model::io::runtime::RuntimeEvent;
use shoal_network::read_host_subnets;
use shoal_system::problems::Problems;

const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// A router may have a million routes. The pause is this many times as long as the last reading took, up to a limit.
const PAUSE_FACTOR: u32 = 50;
const MAX_PAUSE: Duration = Duration::from_secs(300);
const READ_TIMEOUT: Duration = Duration::from_secs(60);
const COMPONENT: &str = "host subnets";

/// Polls the kernel and reports every change. After a failure, the last report stays in effect.
pub(super) async fn watch_subnets(advertised: IpAddr, core: CoreHandle, problems: Problems) {
    let mut reported = None;
    loop {
        let started = Instant::now();
        let read = match tokio::time::timeout(READ_TIMEOUT, read_host_subnets(advertised)).await {
            Ok(read) => read.map_err(|error| error.to_string()),
            Err(_) => Err("the kernel did not respond in time".to_owned()),
        };
        let pause = (started.elapsed() * PAUSE_FACTOR).clamp(POLL_INTERVAL, MAX_PAUSE);
        let problem = read.as_ref().err().map(|reason| {
            format!("cannot read this host's routes, so new networks may overlap them: {reason}; retrying")
        });
        problems.set(COMPONENT, problem);
        if let Ok(subnets) = read
            && reported.as_ref() != Some(&subnets)
        {
            reported = Some(subnets.clone());
            if !core.report(RuntimeEvent::Subnets(subnets)).await {
                return;
            }
        }
        tokio::time::sleep(pause).await;
    }
}
