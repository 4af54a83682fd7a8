//! One project runs with `docker compose up` and with `shoal deploy` on the same host, and its containers must see the same.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tests::image::BUSYBOX;
use tests::{Host, Testbed, holds_for, require, secs, wait_for};

use crate::tutorial::shell_setup;

const PROJECT: &str = include_str!("same_as_compose/compose.yaml");
const REPORT: &str = include_str!("same_as_compose/report.sh");
/// The settings that a container cannot see.
const INSPECTED: &str = "/Config/Tty /Config/OpenStdin /Config/Labels/team /Config/StopSignal /Config/StopTimeout \
    /Config/Healthcheck /HostConfig/NanoCpus /HostConfig/PidsLimit /HostConfig/Memory /HostConfig/MemorySwap \
    /HostConfig/MemoryReservation /HostConfig/MemorySwappiness /HostConfig/OomScoreAdj";

/// The settings of a service, its exit code, and the plan's text if only shoal restarts it.
fn exits() -> Vec<(Value, u8, Option<&'static str>)> {
    let mut cases = vec![
        (json!({}), 0, None),
        (json!({}), 1, Some("is restarted unless it exits with 0")),
        (json!({"expose": ["80"]}), 0, Some("is restarted whenever it exits")),
        (json!({"restart": "unless-stopped"}), 0, None),
        (
            json!({"deploy": {"restart_policy": {"condition": "on-failure", "max_attempts": 2}}}),
            1,
            None,
        ),
    ];
    for policy in ["no", "always", "on-failure"] {
        cases.extend([0, 1].map(|code| (json!({"restart": policy}), code, None)));
    }
    cases
}

/// The honoured keys that the project lacks, each group with its reason. An entry also covers the keys below it.
#[rustfmt::skip]
const WITHOUT_CASE: [(&str, &str); 6] = [
    ("Compose ignores or refuses them", "services.*.deploy.update_config services.*.deploy.rollback_config services.*.deploy.placement \
      x-shoal.cluster x-shoal.bundle x-shoal.per_host x-shoal.volumes_from_paths services.*.x-shoal \
      services.*.deploy.endpoint_mode services.*.deploy.labels services.*.deploy.restart_policy.delay services.*.deploy.restart_policy.window \
      services.*.deploy.resources.reservations.cpus services.*.deploy.resources.reservations.generic_resources \
      secrets.*.external secrets.*.content secrets.*.template_driver configs.*.external configs.*.template_driver"),
    ("no container can observe them", "networks.*.labels networks.*.attachable networks.*.external volumes.*.labels volumes.*.external \
      secrets.*.labels configs.*.labels"),
    ("they are options of different network drivers", "networks.*.driver_opts services.*.networks.*.driver_opts"),
    ("the oldest supported engine lacks them", "services.*.healthcheck.start_interval services.*.volumes.volume.subpath"),
    ("not every test machine has them", "services.*.privileged services.*.isolation services.*.volumes.bind.selinux"),
    ("the tests of hardware cover them", "services.*.gpus services.*.deploy.resources.reservations.devices services.*.runtime services.*.pid"),
];

fn has_key(value: &Value, path: &[&str]) -> bool {
    match (value, path) {
        (Value::Null, _) => false,
        (_, []) => true,
        (Value::Array(items), _) => items.iter().any(|item| has_key(item, path)),
        (Value::Object(all), ["*", rest @ ..]) => all.values().any(|inner| has_key(inner, rest)),
        (_, [key, rest @ ..]) => has_key(&value[*key], rest),
    }
}

fn check_coverage(model: &Value) -> Result<()> {
    let mut keys = shoal_compose::honoured_keys();
    keys.retain(|key| {
        let mut exempt = WITHOUT_CASE.iter().flat_map(|(_, keys)| keys.split_whitespace());
        !has_key(model, &Vec::from_iter(key.split('.')))
            && !exempt.any(|prefix| format!("{key}.").starts_with(&format!("{prefix}.")))
    });
    require(keys.is_empty(), format!("the project has no case for {keys:?}"))
}

fn write_project(directory: &Path) -> Result<()> {
    let mut exiting = json!({});
    for (index, (mut service, code, _)) in exits().into_iter().enumerate() {
        // It exits once, when the test asks for that.
        let script = format!(
            "echo run >>/log/exit{index}; until rm /log/exit{index}.now 2>/dev/null; do sleep 0.5; done; exit {code}"
        );
        service["image"] = json!(BUSYBOX);
        service["command"] = json!(["sh", "-c", script]);
        service["volumes"] = json!(["${LOG}:/log"]);
        service["network_mode"] = json!("bridge");
        service["stop_signal"] = json!("SIGKILL");
        exiting["services"][format!("exit{index}")] = service;
    }
    let dockerfile = "FROM shoal/busybox:1\nRUN for name in sites data bare; do mkdir -p /case/$name; echo stock >/case/$name/stock; done\n";
    for (path, text, mode) in [
        ("compose.yaml", PROJECT, 0o644),
        ("compose.override.yaml", exiting.to_string().as_str(), 0o644),
        ("image/Dockerfile", dockerfile, 0o644),
        ("sites/shop.conf", "mine", 0o744),
        ("sites/bin/run", "true", 0o755),
        ("modules/empty", "", 0o644),
        ("modules/file", "text", 0o644),
        ("state/rows", "rows", 0o600),
        ("key", "private", 0o600),
    ] {
        let path = directory.join(path);
        fs::create_dir_all(path.parent().context("no directory")?)?;
        fs::write(&path, text)?;
        fs::set_permissions(&path, fs::Permissions::from_mode(mode))?;
    }
    std::os::unix::fs::chown(directory.join("key"), Some(7), Some(8))?;
    Ok(symlink("file", directory.join("modules/link"))?)
}

/// The project under one of the two tools.
struct Side<'a> {
    host: &'a Host,
    name: &'static str,
    /// A filter for the containers of a service, without the service's key.
    filter: &'static str,
    port: u16,
    log: PathBuf,
    setup: String,
}

impl<'a> Side<'a> {
    fn new(bed: &'a Testbed, name: &'static str, filter: &'static str, index: u16) -> Result<Self> {
        let (host, log, port) = (bed.host(0), bed.directory().join(name), 8080 + index);
        fs::create_dir(&log)?;
        let setup = format!(
            "{}; cd project; export SIDE={name} LOG='{}' PORT={port} SUBNET=10.213.{index}.0/24 TOKEN=token DOCKER_BUILDKIT=0; \
             compose() {{ export DOCKER_HOST='{}'; if docker compose version >/dev/null 2>&1; then docker compose \"$@\"; else docker-compose \"$@\"; fi; }}",
            shell_setup(bed, host)?,
            log.display(),
            host.engine().url(),
        );
        Ok(Self { host, name, filter, port, log, setup })
    }

    fn run(&self, script: &str) -> Result<String> {
        let line = format!("{}; ({script}) 2>&1; echo exit=$?", self.setup);
        let output = self.host.run(&["sh", "-c", &line], secs(240))?.stdout;
        let text = output.trim_end().strip_suffix("exit=0");
        text.map(str::to_owned).with_context(|| format!("{script}:\n{output}"))
    }

    fn container(&self, service: &str) -> Result<String> {
        let id = self.host.docker([
            "ps",
            "-q",
            "--filter",
            &format!("{}{service}", self.filter),
            "--filter",
            &format!("name=^{}", self.name),
        ])?;
        ensure!(id.lines().count() == 1, "the containers of {service} in {}: {id}", self.name);
        Ok(id.trim().to_owned())
    }

    fn report(&self, service: &str) -> Result<BTreeSet<String>> {
        let id = self.container(service)?;
        let mut lines =
            BTreeSet::from_iter(self.host.exec(&id, REPORT)?.lines().map(str::to_owned));
        // Compose leaves the host name to the engine, and shoal makes up a stable one for a service with data.
        if lines.remove(&format!("hostname {}-{service}-1", self.name)) {
            lines.insert("hostname ID".to_owned());
        }
        let inspected: Value = serde_json::from_str(&self.host.docker(["inspect", &id])?)?;
        // shoal rotates the logs of a service that has no `logging`.
        let logging =
            if service == "process" { "/HostConfig/LogConfig/Config/max-size" } else { "" };
        for pointer in INSPECTED.split_whitespace().chain(logging.split_whitespace()) {
            lines.insert(format!(
                "{pointer} {}",
                inspected[0].pointer(pointer).unwrap_or(&Value::Null)
            ));
        }
        Ok(lines)
    }

    fn events(&self, file: &str) -> Vec<String> {
        fs::read_to_string(self.log.join(file))
            .unwrap_or_default()
            .lines()
            .map(str::to_owned)
            .collect()
    }

    fn check_names(&self) -> Result<()> {
        let (app, web) = (self.container("app")?, self.container("web")?);
        let names =
            format!("for name in web www linked {}-front; do wget -qO- $name; done", self.name);
        let url = format!("http://127.0.0.1:{}/", self.port);
        wait_for(&format!("the names and the port in {}", self.name), secs(30), || {
            let pages = [
                self.host.exec(&app, &names)?,
                self.host.exec(&web, "wget -qO- hidden")?,
                self.host.tool(&["curl", "-fsS", "-m5", &url])?,
            ];
            require(pages.concat() == "web\nweb\nweb\nweb\nhidden\nweb\n", pages.concat())
        })
    }
}

fn compare_reports(compose: &Side<'_>, shoal: &Side<'_>) -> Result<()> {
    let mut differences = Vec::new();
    for service in ["process", "files", "copies", "web", "hidden", "db", "app"] {
        let (expected, found) = (compose.report(service)?, shoal.report(service)?);
        for line in expected.symmetric_difference(&found) {
            let side = if found.contains(line) { shoal.name } else { compose.name };
            differences.push(format!("{service}, only in {side}: {line}"));
        }
    }
    require(differences.is_empty(), differences.join("\n"))
}

fn compare_restarts(compose: &Side<'_>, shoal: &Side<'_>, plan: &str) -> Result<()> {
    let mut expected = Vec::new();
    for (index, (settings, code, note)) in exits().into_iter().enumerate() {
        ensure!(note.is_none_or(|note| plan.contains(note)), "the plan lacks {note:?}: {plan}");
        let policy = settings["deploy"]["restart_policy"]["condition"]
            .as_str()
            .or(settings["restart"].as_str());
        let restarts = matches!(
            (policy, code),
            (Some("always" | "unless-stopped"), _) | (Some("on-failure"), 1)
        );
        for (side, restarts) in [(compose, restarts), (shoal, restarts || note.is_some())] {
            fs::write(side.log.join(format!("exit{index}.now")), "")?;
            expected.push((side, format!("exit{index}"), 1 + usize::from(restarts)));
        }
    }
    let check = || {
        expected.iter().try_for_each(|(side, service, runs)| {
            ensure!(!side.log.join(format!("{service}.now")).exists(), "{service} has not exited");
            let found = side.events(service).len();
            require(
                found == *runs,
                format!("{service} in {} has run {found} times, not {runs}", side.name),
            )
        })
    };
    wait_for("the restarts", secs(60), check)?;
    holds_for("the number of runs", secs(3), check)
}

#[test]
fn a_project_means_the_same_as_under_compose() -> Result<()> {
    let mut bed = Testbed::up(1)?;
    bed.host_mut(0)
        .shoal_settings()
        .flags
        .extend(["--allow-privileged", "true"].map(str::to_owned));
    bed.shoal_up_all()?;
    write_project(&bed.directory().join("project"))?;
    let compose = Side::new(&bed, "plain", "label=com.docker.compose.service=", 0)?;
    let shoal = Side::new(&bed, "stack", "label=com.docker.swarm.service.name=stack_", 1)?;
    check_coverage(&serde_json::from_str(
        &compose.run("compose config --format json 2>/dev/null")?,
    )?)?;

    let plan = shoal.run("shoal deploy -y")?.split_whitespace().collect::<Vec<_>>().join(" ");
    ensure!(plan.contains("is ready when port 80 accepts connections"), "{plan}");
    shoal.run("shoal diff --no-build")?;
    compose.run("compose up -d")?;

    compare_reports(&compose, &shoal)?;
    compare_restarts(&compose, &shoal, &plan)?;
    for (side, stop) in
        [(&compose, "compose stop app"), (&shoal, "shoal service scale -d stack_app=0")]
    {
        side.check_names()?;
        ensure!(side.events("order") == ["migrate", "db", "app"], "{:?}", side.events("order"));
        side.run(stop)?;
        wait_for("the stop signal", secs(30), || {
            require(side.events("signal") == ["USR1"], side.name)
        })?;
    }
    bed.done()
}
