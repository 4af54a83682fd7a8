//! A release, installed from a laptop on two virtual machines with their own kernels. The second is arm64.
//!
//! It covers what namespaces on one kernel cannot: WireGuard, limits under systemd's cgroups, a real shutdown, and a lost page cache.
//! A run is slow, so it goes on after a failed check where it can, and fails at the end.

use std::collections::BTreeSet;
use std::time::{SystemTime, UNIX_EPOCH};
use std::{env, fs};

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use tests::machines::{Architecture, Machines};
use tests::require;

const BOTH: [usize; 2] = [0, 1];
/// The service that runs on each machine. Only that machine has its image.
const SERVICES: [&str; 2] = ["near", "far"];
const FILE_BYTES: u64 = 512 * 1024;

/// No registry listens on port 1, so lookups of these names fail at once.
const COMPOSE: &str = r#"
name: shop
services:
  near:
    image: localhost:1/h0:1
    command: sleep 1000000
    stop_signal: SIGKILL
    deploy:
      placement: { constraints: [NEAR] }
      resources: { limits: { memory: 32M, cpus: "0.5" } }
  far:
    image: localhost:1/h1:1
    command: sh -c 'cd /tmp; dd if=/dev/urandom of=file bs=1k count=512; sha256sum <file >sum; exec httpd -f -p 80'
    stop_signal: SIGKILL
    deploy:
      mode: global
      placement: { constraints: [FAR] }
      resources: { limits: { memory: 32M, cpus: "0.5" } }
"#;

const EXCEED_LIMITS: &str = "cd /sys/fs/cgroup; cat memory.max cpu.max
    dd if=/dev/zero of=/dev/null bs=64M count=1; echo exit=$?
    timeout 10 sh -c 'while :; do :; done'; cat cpu.stat";

/// Appends `NUMBER HOST TIME` to a log on its volume, and serves that. Each synced line is repeated in a file on the host.
const COUNTER: &str = r#"httpd -p 80 -h /data; host=$(hostname); number=$(tail -n 1 /data/log | cut -d ' ' -f 1)
    while :; do
        number=$((number + 1)); line="$number $host $(date +%s)"
        echo "$line" >>/data/log && sync /data/log /data && echo "$line" >>/host/synced && sync /host/synced || exit
        sleep 2
    done"#;

#[test]
fn a_release_runs_on_virtual_machines_through_a_reboot_and_a_power_cut() -> Result<()> {
    let release = env::var("SHOAL_RELEASE")
        .context("SHOAL_RELEASE must name the directory of a release; `tests/run --long machines` builds one")?;
    let release = fs::canonicalize(&release).with_context(|| release.clone())?;
    let is_mixed = env::var_os("SHOAL_ONLY_AMD64").is_none();
    let is_kept = env::var_os("SHOAL_KEEP_MACHINES").is_some();
    let second = if is_mixed { Architecture::Arm64 } else { Architecture::Amd64 };
    let machines = Machines::start(&[Architecture::Amd64, second], is_kept.then_some("machines"))?;
    std::os::unix::fs::symlink(release, machines.home().join("dist"))?;

    let mut run = Run { machines, is_mixed, failures: Vec::new() };
    let result = run.install_and_fail_over();
    run.record("the run", result);
    let Run { machines, failures, .. } = run;
    if failures.is_empty() {
        return machines.done();
    }
    let saved = machines.save_logs();
    if is_kept {
        machines.keep()?;
    } else {
        machines.done()?;
    }
    saved.with_context(|| failures.join("\n"))?;
    bail!("{}", failures.join("\n"))
}

struct Run {
    machines: Machines,
    is_mixed: bool,
    failures: Vec<String>,
}

impl Run {
    fn install_and_fail_over(&mut self) -> Result<()> {
        self.install()?;
        let plan = self.deploy()?;
        self.record("placement", self.check_placement(&plan));
        self.record("WireGuard", self.check_wireguard());
        for index in BOTH {
            self.record(&format!("the limits on h{index}"), self.check_limits(index));
        }
        self.start_counter()?;
        self.reboot_writer()?;
        self.cut_power()?;
        self.record("WireGuard after the power cut", self.check_wireguard());
        Ok(())
    }

    fn record(&mut self, subject: &str, result: Result<()>) {
        match result {
            Ok(()) => self.machines.report(&format!("checked {subject}")),
            Err(error) => {
                let failure = format!("FAILED: {subject}: {error:#}");
                self.machines.report(&failure);
                self.failures.push(failure);
            }
        }
    }

    /// Runs a command on the laptop, and shows it with its output.
    fn show(&self, command: &str) -> Result<String> {
        self.machines.report(&format!("$ {command}"));
        let output = self.machines.on_laptop(&format!("{command} 2>&1"))?;
        self.machines.report(&output);
        Ok(output)
    }

    fn install(&mut self) -> Result<()> {
        self.show("sh dist/install.sh --client ~/.local/bin dist")?;
        for index in BOTH {
            self.machines.wait_booted(index)?;
            let import = format!(
                "docker import /opt/busybox.tar localhost:1/h{index}:1; docker tag localhost:1/h{index}:1 localhost:1/counter:1; uname -srm"
            );
            self.machines.report(&self.machines.on(index, &import)?);
        }
        // With the default profile, emulated machines would take each other for lost.
        fs::write(self.machines.home().join("shoal.toml"), "profile = \"wan\"\n")?;
        let add = "shoal node add --from dist --config shoal.toml admin@h0 admin@h1";
        if let Err(error) = self.show(add) {
            self.record("the first `shoal node add`", Err(error));
            self.show(add)?;
        }
        Ok(())
    }

    /// Returns the output of the deploy.
    fn deploy(&self) -> Result<String> {
        // In a mixed cluster, nothing but its image keeps a service on its machine.
        let [near, far] = BOTH.map(|index| {
            if self.is_mixed { String::new() } else { format!("node.hostname==h{index}") }
        });
        let compose = COMPOSE.replace("NEAR", &near).replace("FAR", &far);
        fs::write(self.machines.home().join("compose.yaml"), compose)?;
        let output = self.show("shoal deploy --yes")?;
        self.show("shoal ps")?;
        Ok(output)
    }

    fn check_placement(&self, plan: &str) -> Result<()> {
        for index in BOTH {
            let names = self.machines.on(index, "docker ps --all --format '{{.Names}}'")?;
            let has = |service: &str| names.contains(&format!("shop_{service}."));
            ensure!(has(SERVICES[index]) && !has(SERVICES[1 - index]), "h{index} has {names}");
        }
        let plan = Vec::from_iter(plan.split_whitespace()).join(" ");
        let warns = plan.contains("cannot fail over: only h0 can run its image");
        require(warns == self.is_mixed, format!("the plan was: {plan}"))
    }

    /// Runs a script in the container of a machine's service.
    fn exec(&self, index: usize, script: &str) -> Result<String> {
        let (service, script) = (SERVICES[index], shell_words::quote(script));
        let container = format!("$(docker ps --quiet --filter name=shop_{service})");
        self.machines.on(index, &format!("docker exec {container} sh -c {script}"))
    }

    fn check_wireguard(&self) -> Result<()> {
        let received = || -> Result<u64> {
            let script = "grep -qx DEVTYPE=wireguard /sys/class/net/shoal1/uevent; cat /sys/class/net/shoal1/statistics/rx_bytes";
            Ok(self.machines.on(0, script)?.trim().parse()?)
        };
        let download = r#"sum=$(wget -qO- http://far/sum) && test "$(wget -qO- http://far/file | sha256sum)" = "$sum""#;
        // Until the first handshake, a download succeeds through shoal's own tunnel.
        self.machines.wait_for("a download from the container on h1 through WireGuard", || {
            let before = received().context("h0 has no WireGuard device")?;
            self.exec(0, download)?;
            let bytes = received()?.saturating_sub(before);
            require(bytes >= FILE_BYTES, format!("WireGuard has carried only {bytes} bytes"))
        })
    }

    fn check_limits(&self, index: usize) -> Result<()> {
        let output = self.exec(index, EXCEED_LIMITS)?;
        let is_set = output.starts_with("33554432\n50000 100000\n");
        let throttled = output.lines().find_map(|line| line.strip_prefix("nr_throttled "));
        let is_enforced =
            output.contains("exit=137") && throttled.is_some_and(|count| count != "0");
        require(is_set && is_enforced, &output)
    }

    /// A deploy would pin the image of one machine. This service runs each machine's own, so its volume moves between the architectures.
    fn start_counter(&self) -> Result<()> {
        fs::write(self.machines.home().join("counter.sh"), COUNTER)?;
        let options = "--detach --name counter --stop-signal SIGKILL --publish 8080:80 --hostname '{{.Node.Hostname}}' \
            --mount type=volume,source=count,target=/data,volume-label=shoal.copies=1 --mount type=bind,source=/var/tmp,target=/host";
        self.show(&format!(
            r#"shoal service create {options} localhost:1/counter:1 sh -c "$(cat counter.sh)""#
        ))?;
        Ok(())
    }

    fn read_log(&self, through: usize) -> Result<String> {
        let address = Machines::address(through);
        self.machines.on_laptop(&format!(
            "curl --fail --silent --show-error --max-time 60 http://{address}:8080/log"
        ))
    }

    /// Waits until the counter writes a new line, and returns its machine.
    fn wait_counting(&self, through: usize) -> Result<usize> {
        let since = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs();
        self.machines.wait_for(
            &format!("the counter to advance, as seen through h{through}"),
            || {
                let log = self.read_log(through)?;
                let last = log.lines().last().unwrap_or_default();
                let [_, host, time] = Vec::from_iter(last.split(' '))[..] else {
                    bail!("the last line is {last:?}");
                };
                ensure!(time.parse::<u64>()? > since, "the last line is {last:?}");
                Ok(host.trim_start_matches('h').parse()?)
            },
        )
    }

    fn wait_standby(&self, index: usize) -> Result<()> {
        self.machines.wait_for(&format!("a standby copy on h{index}"), || {
            let listed = self.machines.on_laptop("shoal volume ls --format json")?;
            let volumes: Value = serde_json::from_str(&listed).with_context(|| listed.clone())?;
            let copy = &volumes[0]["copies"][0];
            require(copy["host"] == format!("h{index}") && copy["behind_ms"].is_u64(), &listed)
        })
    }

    /// Fails if the log has a gap, or lacks a line that the counter has synced on this machine.
    fn check_log(&self, index: usize) -> Result<()> {
        let synced = self.machines.on(index, "cat /var/tmp/synced")?;
        let log = self.machines.wait_for("the counter's log", || self.read_log(index))?;
        for (line, number) in log.lines().zip(1_u64..) {
            ensure!(line.starts_with(&format!("{number} h")), "line {number} is {line:?}");
        }
        let lines = BTreeSet::from_iter(log.lines());
        let lost = Vec::from_iter(synced.lines().filter(|line| !lines.contains(line)));
        ensure!(
            !synced.is_empty() && lost.is_empty(),
            "of {} lines, these are lost: {lost:?}",
            synced.lines().count()
        );
        Ok(())
    }

    /// The shutdown must hand the volume over. A failover would lose the lines since the last round.
    fn reboot_writer(&mut self) -> Result<()> {
        let writer = self.wait_counting(0)?;
        self.wait_standby(1 - writer)?;
        self.machines.shut_down(writer)?;
        self.machines.power_on(writer)?;
        self.machines.wait_booted(writer)?;
        let next = self.wait_counting(writer)?;
        self.record("the handover", require(next != writer, format!("h{writer} still writes")));
        self.record(&format!("the log after a reboot of h{writer}"), self.check_log(writer));
        Ok(())
    }

    /// The writer boots first, so that the other machine has no reason to continue from its older copy.
    fn cut_power(&mut self) -> Result<()> {
        let writer = self.wait_counting(0)?;
        self.wait_standby(1 - writer)?;
        self.machines.report("cutting the power of both machines");
        self.machines.cut_power()?;
        for index in [writer, 1 - writer] {
            self.machines.power_on(index)?;
            self.machines.wait_booted(index)?;
        }
        self.wait_counting(1 - writer)?;
        self.record(&format!("the log after a power cut of h{writer}"), self.check_log(writer));
        Ok(())
    }
}
