//! Deploys that succeed, fail, are interrupted and overlap, and rollbacks, under continuous load.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tests::load::{self, Load};
use tests::{Testbed, require, secs, wait_for};

use crate::tutorial::shell_setup;

/// Nothing in it is specific to shoal. `api` has a health check, and `web` has only its port.
const COMPOSE: &str = r#"
services:
  migrate:
    image: shoal/busybox:1
    command: sh -c 'exit ${CODE:-0}'
  api:
    image: shoal/busybox:1
    init: true
    command: sh -c 'echo ${VERSION} >/tmp/index.html; exec httpd -f -h /tmp'
    healthcheck: { test: "wget -qO- http://127.0.0.1/", interval: 1s }
    ports: ["8081:80"]
    depends_on: { migrate: { condition: service_completed_successfully } }
  web:
    image: shoal/busybox:1
    init: true
    command: sh -c '${FIRST:-sleep 0.5}; echo ${VERSION} >/tmp/index.html; exec httpd -f -h /tmp'
    ports: ["8080:80"]
    depends_on: [api]
    deploy: { replicas: 2 }
"#;
const PORTS: [(&str, u16); 2] = [("shop_api", 8081), ("shop_web", 8080)];

#[derive(Clone, Copy, Debug)]
enum Step {
    Good,
    Crashes,
    NeverReady,
    Interrupted,
    FailingMigration,
    TwoAtOnce,
    Rollback,
}

const EACH_STEP: [Step; 7] = [
    Step::Crashes,
    Step::NeverReady,
    Step::Interrupted,
    Step::TwoAtOnce,
    Step::Rollback,
    Step::FailingMigration,
    Step::Good,
];

/// Each step once. A long run continues with random ones, up to 30.
fn draw_steps() -> Vec<Step> {
    let (mut steps, mut state) = (EACH_STEP.to_vec(), 88_u32);
    while tests::is_long_run() && steps.len() < 30 {
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        steps.push(EACH_STEP[(state >> 16) as usize % EACH_STEP.len()]);
    }
    steps
}

struct Shop {
    bed: Testbed,
    versions: usize,
}

impl Shop {
    /// Returns a command that deploys a new version through the next host. Its directory, and so its origin, ends with the version.
    fn deploy(&mut self, variables: &str) -> Result<String> {
        self.versions += 1;
        let (version, host) = (format!("v{}", self.versions), self.bed.host(self.versions % 3));
        let directory = self.bed.directory().join(&version);
        fs::create_dir(&directory)?;
        fs::write(directory.join("compose.yaml"), COMPOSE)?;
        fs::write(directory.join(".env"), format!("VERSION={version}\n{variables}\n"))?;
        let (binary, node) = (&host.shoal_up_argv()?[0], host.shoal_api().url());
        Ok(format!("'{binary}' -H {node} deploy -y -p shop -f {version}/compose.yaml"))
    }

    fn run(&self, script: &str, code: u8, text: &str) -> Result<()> {
        let host = self.bed.host(0);
        let line = format!("{}; ({script}) 2>&1; echo exit=$?", shell_setup(&self.bed, host)?);
        let output = host.run(&["sh", "-c", &line], secs(180))?.stdout;
        let has_code = output.trim_end().ends_with(&format!("exit={code}"));
        ensure!(
            has_code && output.contains(text) && output.contains("Serving now"),
            "{script}:\n{output}"
        );
        Ok(())
    }

    fn take(&mut self, step: Step) -> Result<()> {
        let (script, code, text) = match step {
            Step::Good => (self.deploy("")?, 0, "deployed stack shop"),
            Step::Crashes => (self.deploy("FIRST='echo no settings; exit 1'")?, 3, "\nno settings"),
            Step::NeverReady => {
                (self.deploy("FIRST='sleep 1d'")? + " --timeout 10s", 3, "is not ready")
            }
            Step::Interrupted => {
                let deploy = self.deploy("FIRST='sleep 1d'")?;
                let wait = "while kill -0 $! && ! grep -q 'shop_web: 0 of' log; do sleep 0.1; done";
                let script = format!(
                    ": >log; {deploy} >log 2>&1 & {wait}; kill -INT $!; wait $!; code=$?; cat log; exit $code"
                );
                (script, 3, "has failed: interrupted")
            }
            Step::FailingMigration => {
                (self.deploy("CODE=1")?, 3, "Not deployed: shop_api, shop_web")
            }
            Step::TwoAtOnce => {
                let script = format!("{} & {} && wait $!", self.deploy("")?, self.deploy("")?);
                (script, 0, "deployed stack shop")
            }
            Step::Rollback if self.history()?["rollback_target"].is_null() => return Ok(()),
            Step::Rollback => ("shoal rollback -y -p shop".to_owned(), 0, "rolled back stack shop"),
        };
        self.run(&script, code, text)
    }

    fn history(&self) -> Result<Value> {
        let output = self.bed.host(0).shoal(["releases", "-p", "shop", "--format", "json"])?;
        Ok(serde_json::from_str(&output)?)
    }

    fn address(&self, host: usize, port: u16) -> SocketAddr {
        SocketAddr::new(
            self.bed.host(host).address().parse().expect("a host has an IP address"),
            port,
        )
    }

    /// Waits until each service answers only with the version of the release that is named for it, and returns that version.
    fn wait_for_named_releases(&self, versions: &mut BTreeMap<u64, String>) -> Result<Vec<String>> {
        wait_for("the services to run the releases that are named", secs(60), || {
            let history = self.history()?;
            for release in history["releases"].as_array().context("no releases")? {
                ensure!(release["state"] != "running" && release["kind"] != "found", "{history}");
                let version = match release["returns_to"].as_u64() {
                    Some(target) => versions.get(&target).cloned(),
                    None => release["origin"]
                        .as_str()
                        .and_then(|text| text.rsplit('/').next())
                        .map(str::to_owned),
                };
                versions.extend(release["number"].as_u64().zip(version));
            }
            let mut serving = Vec::new();
            for (index, (name, port)) in PORTS.into_iter().enumerate() {
                let service = &history["services"][index];
                let numbers = Vec::from_iter(service["replicas"].as_object().context(name)?.keys());
                require(numbers.len() == 1, history.to_string())?;
                let version =
                    versions.get(&numbers[0].parse()?).with_context(|| history.to_string())?;
                let responses =
                    load::requests(self.bed.host(0).engine_pid()?, self.address(1, port), 8)?
                        .responses;
                let is_named = responses.keys().map(|body| body.trim()).eq([version.as_str()]);
                require(is_named, format!("{name} answers {responses:?}: {history}"))?;
                serving.push(version.clone());
            }
            Ok(serving)
        })
    }
}

#[test]
fn no_release_fails_a_request_and_each_ends_on_the_version_that_is_named() -> Result<()> {
    let mut shop = Shop { bed: Testbed::cluster(3)?, versions: 0 };
    let mut versions = BTreeMap::new();
    shop.take(Step::Good)?;
    let mut before = shop.wait_for_named_releases(&mut versions)?;
    let targets =
        [(0, 8080), (1, 8081), (2, 8080), (0, 8081)].map(|(host, port)| shop.address(host, port));
    for target in targets {
        wait_for("every host to serve", secs(60), || {
            load::get(shop.bed.host(0).engine_pid()?, target, "shop", "/")
        })?;
    }
    // A slow machine delays a request, but must not lose it.
    let load = Load::with_timeout(shop.bed.host(0).engine_pid()?, &targets, 1, secs(20))?;
    let mut has_failed_migration = false;
    for step in draw_steps() {
        shop.take(step).with_context(|| format!("{step:?}"))?;
        let after = shop.wait_for_named_releases(&mut versions)?;
        let is_expected = match step {
            Step::Good => after.iter().all(|version| *version == format!("v{}", shop.versions)),
            Step::TwoAtOnce => after[0] == after[1] && after[1] != before[1],
            Step::Rollback => after[0] == after[1],
            // The repaired migration has run, so `api` does not go back by itself.
            _ if has_failed_migration => after[1] == before[1],
            _ => after == before,
        };
        ensure!(is_expected, "{step:?} has led from {before:?} to {after:?}");
        has_failed_migration = matches!(step, Step::FailingMigration)
            || has_failed_migration && matches!(step, Step::Rollback);
        before = after;
    }
    let report = load.stop()?;
    ensure!(
        report.errors.is_empty(),
        "of {} requests, these failed: {:?}",
        report.requests(),
        report.errors
    );
    shop.bed.done()
}
