//! A service with CPU-bound requests that autoscales on CPU usage.

use anyhow::{Context, Result};
use serde_json::Value;

use crate::image::BUSYBOX;
use crate::{Host, Testbed};

/// The `shoal up` flag that enables HTTP ingress on [`PORT`]. Requests to [`PATH`] consume CPU time.
pub const INGRESS_FLAG: &str = "--http=0.0.0.0:8000";
pub const PORT: u16 = 8000;
pub const PATH: &str = "/cgi-bin/work";

/// Each request runs a counting loop that takes some tens of milliseconds of CPU time.
const SERVER: &str = "mkdir -p /www/cgi-bin; printf '#!/bin/sh\\nprintf \"Content-type: text/plain\\\\r\\\\n\\\\r\\\\n\"\\ni=0; while [ $i -lt 10000 ]; do i=$((i+1)); done\\nhostname\\n' >/www/cgi-bin/work; chmod +x /www/cgi-bin/work; exec httpd -f -p 81 -h /www";

/// Creates the service `web` with a replica range such as `1..6`.
pub fn create(host: &Host, replicas: &str) -> Result<()> {
    let scale = format!("shoal.scale={replicas}");
    let mut args =
        vec!["service", "create", "--detach", "--name", "web", "--stop-signal", "SIGKILL"];
    // Low enough that even a busy machine lets every replica reach the limit, which is how the load becomes visible.
    args.extend(["--limit-cpu", "0.1"]);
    for label in [
        scale.as_str(),
        "shoal.scale.down-delay=1m",
        "shoal.scale.warmup=30s",
        "traefik.enable=true",
        "traefik.http.routers.web.rule=PathPrefix(`/`)",
        "traefik.http.services.web.loadbalancer.server.port=81",
    ] {
        args.extend(["--label", label]);
    }
    args.extend([BUSYBOX, "sh", "-c", SERVER]);
    host.docker_by_shoal_with(&args).map(drop)
}

/// Returns the desired replica count as reported by host `at`.
pub fn desired_replicas(bed: &Testbed, at: usize) -> Result<u64> {
    let output = bed.host(at).docker_by_shoal(["service", "inspect", "web"])?;
    let found: Value = serde_json::from_str(&output)?;
    found[0]["Spec"]["Mode"]["Replicated"]["Replicas"].as_u64().context("no number of replicas")
}
