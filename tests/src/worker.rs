//! A service whose requests each take processor time, and whose replicas follow that.

use anyhow::{Context, Result};
use serde_json::Value;

use crate::image::BUSYBOX;
use crate::{Host, Testbed};

/// Where every host takes its requests, as a flag of `shoal up`, and the path at which they take time.
pub const ENTRY: &str = "--http=0.0.0.0:8000";
pub const PORT: u16 = 8000;
pub const PATH: &str = "/cgi-bin/work";

/// Each request counts to so much, which takes some hundredths of a core's second.
const SERVER: &str = "mkdir -p /www/cgi-bin; printf '#!/bin/sh\\nprintf \"Content-type: text/plain\\\\r\\\\n\\\\r\\\\n\"\\ni=0; while [ $i -lt 10000 ]; do i=$((i+1)); done\\nhostname\\n' >/www/cgi-bin/work; chmod +x /www/cgi-bin/work; exec httpd -f -p 81 -h /www";

/// Creates it as `web`, with so many replicas at least and at most, as in `1..6`.
pub fn create(host: &Host, replicas: &str) -> Result<()> {
    let scale = format!("shoal.scale={replicas}");
    let mut words =
        vec!["service", "create", "--detach", "--name", "web", "--stop-signal", "SIGKILL"];
    // So little that a busy machine has it for each of them: replicas at their limit are how a load shows.
    words.extend(["--limit-cpu", "0.1"]);
    for label in [
        scale.as_str(),
        "shoal.scale.calm=1m",
        "shoal.scale.warmup=30s",
        "traefik.enable=true",
        "traefik.http.routers.web.rule=PathPrefix(`/`)",
        "traefik.http.services.web.loadbalancer.server.port=81",
    ] {
        words.extend(["--label", label]);
    }
    words.extend([BUSYBOX, "sh", "-c", SERVER]);
    host.docker_by_shoal_with(&words).map(drop)
}

/// How many replicas are wanted, as one host says it.
pub fn wanted(bed: &Testbed, at: usize) -> Result<u64> {
    let said = bed.host(at).docker_by_shoal(["service", "inspect", "web"])?;
    let found: Value = serde_json::from_str(&said)?;
    found[0]["Spec"]["Mode"]["Replicated"]["Replicas"].as_u64().context("no number of replicas")
}
