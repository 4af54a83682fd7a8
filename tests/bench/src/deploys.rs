//! `bench deploys`: a one-line change, deployed with `shoal deploy` and with `docker compose up --build --wait`.
//!
//! Both build and replace one container of the same project on the same host, in alternating order. The time is that of the whole
//! command. Needs Docker Compose 2 or later.

use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Parser;
use tests::image::BUSYBOX;
use tests::{Testbed, require, secs, wait_for};

use crate::support::{Setup, median};

const TIMEOUT: Duration = secs(180);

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
}

/// A copy of the project, and the command that deploys it.
struct Project {
    name: &'static str,
    port: u16,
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
            command: format!("DOCKER_HOST={engine} {compose} up --build --wait"),
        },
        Project {
            name: "by-shoal",
            port: 8082,
            command: format!("DOCKER_HOST={node} '{binary}' deploy --yes"),
        },
    ];
    for project in &projects {
        project.create(&bed, arguments.health_check)?;
        project.deploy(&bed, 0)?;
    }
    let mut rounds = Vec::new();
    for round in 1..=arguments.rounds {
        let mut seconds = [0.0; 2];
        for index in [round % 2, 1 - round % 2] {
            seconds[index] = projects[index].deploy(&bed, round)?.as_secs_f64();
        }
        println!("round {round}: Compose {:.2} s, shoal {:.2} s", seconds[0], seconds[1]);
        rounds.push(seconds);
    }
    println!(
        "medians: Compose {:.2} s, shoal {:.2} s, shoal beyond Compose {:.2} s",
        median(rounds.iter().map(|[compose, _]| *compose)),
        median(rounds.iter().map(|[_, shoal]| *shoal)),
        median(rounds.iter().map(|[compose, shoal]| shoal - compose))
    );
    bed.done()
}

impl Project {
    fn create(&self, bed: &Testbed, has_health_check: bool) -> Result<()> {
        let directory = bed.directory().join(self.name);
        fs::create_dir(&directory)?;
        let file = COMPOSE.replace("PORT", &self.port.to_string());
        let check = if has_health_check { HEALTH_CHECK } else { "" };
        fs::write(directory.join("compose.yaml"), file + check)?;
        fs::write(directory.join("Dockerfile"), format!("FROM {BUSYBOX}\nCOPY version /www/\n"))?;
        Ok(())
    }

    /// Returns how long the command took, once the new version is served.
    fn deploy(&self, bed: &Testbed, round: usize) -> Result<Duration> {
        let (host, directory) = (bed.host(0), bed.directory().join(self.name));
        // With the project's name in it, neither build finds the other's layer in the cache.
        let version = format!("{} {round}", self.name);
        fs::write(directory.join("version"), &version)?;
        // BuildKit is not installed everywhere.
        let line = format!("cd '{}' && DOCKER_BUILDKIT=0 {}", directory.display(), self.command);
        let output = host.run(&["sh", "-c", &line], TIMEOUT)?;
        ensure!(output.status.success(), "{line}: {}", output.error_text());
        let url = format!("http://127.0.0.1:{}/version", self.port);
        wait_for(&format!("the response {version}"), TIMEOUT, || {
            let body = host.tool(&["curl", "-fsS", "-m5", &url])?;
            require(body == version, body)
        })?;
        // The cleanup after one deploy must not slow down the next.
        std::thread::sleep(secs(2));
        Ok(output.took)
    }
}
