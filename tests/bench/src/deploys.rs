//! `bench deploys`: a one-line change, deployed with `shoal deploy` and with `docker compose up --build --wait`.
//!
//! Both build and replace the containers of the same project on the same host, in alternating order. The times are those until the
//! first response of the new version, and until the command ends. Needs Docker Compose 2 or later.

use std::fs;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use clap::Parser;
use tests::image::BUSYBOX;
use tests::{Testbed, secs};

use crate::support::{Setup, median};

const TIMEOUT: Duration = secs(180);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

const COMPOSE: &str = r#"
services:
  web:
    build: .
    init: true
    command: httpd -f -h /www
    ports: ["PORT:80"]
"#;
const HEALTH_CHECK: &str = r#"    healthcheck: { test: "wget -q -O /dev/null http://127.0.0.1/version", interval: 5s, start_period: 10m }
"#;

/// Compare the deploy of a one-line change with Docker Compose
#[derive(Parser)]
pub(crate) struct Arguments {
    /// Changes per tool; use an odd number for medians
    #[arg(long, default_value_t = 9)]
    rounds: usize,
    /// Give the service a health check with an interval of 5 s
    #[arg(long)]
    health_check: bool,
    /// Replicas under shoal; Compose runs one, because it cannot share a port between several
    #[arg(long, default_value_t = 1)]
    replicas: u32,
}

/// Seconds since the start of a command.
#[derive(Clone, Copy, Default)]
struct Timing {
    first_response: f64,
    end: f64,
}

/// A copy of the project, and the command that deploys it.
struct Project {
    name: &'static str,
    port: u16,
    replicas: u32,
    command: String,
}

pub(crate) fn run(arguments: Arguments, setup: &Setup) -> Result<()> {
    let bed = Testbed::cluster_with(setup.options(1))?;
    let host = bed.host(0);
    let has_plugin = host.run(&["docker", "compose", "version"], TIMEOUT)?.status.success();
    let compose = if has_plugin { "docker compose" } else { "docker-compose" };
    let (engine, node) = (host.engine().url(), host.shoal_api().url());
    let binary = &host.shoal_up_argv()?[0];
    let projects = [
        Project {
            name: "by-compose",
            port: 8081,
            replicas: 1,
            command: format!("DOCKER_HOST={engine} {compose} up --build --wait"),
        },
        Project {
            name: "by-shoal",
            port: 8082,
            replicas: arguments.replicas,
            command: format!("DOCKER_HOST={node} '{binary}' deploy --yes"),
        },
    ];
    for project in &projects {
        project.create(&bed, arguments.health_check)?;
        project.deploy(&bed, 0)?;
    }
    let mut rounds = Vec::new();
    for round in 1..=arguments.rounds {
        let mut timings = [Timing::default(); 2];
        for index in [round % 2, 1 - round % 2] {
            timings[index] = projects[index].deploy(&bed, round)?;
        }
        print_timings(&format!("round {round}"), timings);
        rounds.push(timings);
    }
    let medians = [0, 1].map(|index| Timing {
        first_response: median(rounds.iter().map(|timings| timings[index].first_response)),
        end: median(rounds.iter().map(|timings| timings[index].end)),
    });
    print_timings("medians", medians);
    bed.done()
}

fn print_timings(title: &str, [compose, shoal]: [Timing; 2]) {
    println!(
        "{title}: first response after {:.2} s with Compose and {:.2} s with shoal, end after {:.2} s and {:.2} s",
        compose.first_response, shoal.first_response, compose.end, shoal.end
    );
}

impl Project {
    fn create(&self, bed: &Testbed, has_health_check: bool) -> Result<()> {
        let directory = bed.directory().join(self.name);
        fs::create_dir(&directory)?;
        let file = COMPOSE.replace("PORT", &self.port.to_string());
        let deploy = format!("    deploy: {{ replicas: {} }}\n", self.replicas);
        let check = if has_health_check { HEALTH_CHECK } else { "" };
        fs::write(directory.join("compose.yaml"), format!("{file}{check}{deploy}"))?;
        fs::write(directory.join("Dockerfile"), format!("FROM {BUSYBOX}\nCOPY version /www/\n"))?;
        Ok(())
    }

    fn deploy(&self, bed: &Testbed, round: usize) -> Result<Timing> {
        let (host, directory) = (bed.host(0), bed.directory().join(self.name));
        // With the project's name in it, neither build finds the other's layer in the cache.
        let version = format!("{} {round}", self.name);
        fs::write(directory.join("version"), &version)?;
        // BuildKit is not installed everywhere.
        let line = format!("cd '{}' && DOCKER_BUILDKIT=0 {}", directory.display(), self.command);
        let url = format!("http://127.0.0.1:{}/version", self.port);
        let began = Instant::now();
        let (output, first_response) = thread::scope(|scope| {
            let command = scope.spawn(|| host.run(&["sh", "-c", &line], TIMEOUT));
            while host.tool(&["curl", "-fsS", "-m1", &url]).ok().as_ref() != Some(&version) {
                ensure!(began.elapsed() < TIMEOUT, "{line}: the new version does not respond");
                thread::sleep(POLL_INTERVAL);
            }
            let first_response = began.elapsed().as_secs_f64();
            Ok((command.join().map_err(|_| anyhow!("{line}: panicked"))??, first_response))
        })?;
        ensure!(output.status.success(), "{line}: {}", output.error_text());
        // The cleanup after one deploy must not slow down the next.
        thread::sleep(secs(2));
        Ok(Timing { first_response, end: output.took.as_secs_f64() })
    }
}
