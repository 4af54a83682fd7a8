//! A Compose project on h0 whose application writes all the time, and the checks of its data.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use anyhow::{Result, bail, ensure};
use tests::engine::block_on;
use tests::run::Output;
use tests::{Options, Testbed, require, secs, wait_for};

use super::proxy::{EXPORTED_BYTES, Fault, Proxy, Step, Trace};

const SERVICE: &str = "shop_web";
const VOLUMES: [&str; 2] = ["shop_dir-data", "shop_named"];
const COMPOSE_UP: &str =
    "if docker compose version; then docker compose up -d; else docker-compose up -d; fi";
/// Waits until the background command is suspended, or has ended.
const AWAIT_STOP: &str = "while grep -qs '^State:.[RSD]' /proc/$!/status; do sleep 0.1; done";
/// Continues the background command, and ends with the status of the preceding one.
const RESUME: &str = "status=$?; kill -CONT $!; wait; exit $status";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Command {
    Adoption,
    /// The stack runs on the host with this index.
    WayBack {
        writer: usize,
    },
}

impl Command {
    fn arguments(self) -> &'static str {
        match self {
            Self::Adoption => "deploy --adopt --yes",
            Self::WayBack { .. } => "down --to-compose --yes",
        }
    }
}

pub(super) struct Project {
    pub(super) bed: Testbed,
    /// The engine's directory of volumes on h0.
    volumes: PathBuf,
    /// It is on the disk of the volumes, so that `./data` is renamed, and a power cut loses its unsynced changes.
    directory: PathBuf,
    journal: PathBuf,
}

impl Project {
    /// Starts two hosts, and the project under Compose.
    pub(super) fn start() -> Result<Self> {
        let bed = Testbed::cluster_with(Options { power_cuts: true, ..Options::hosts(2) })?;
        let (host, journal) = (bed.host(0), bed.directory().join("journal"));
        fs::create_dir(&journal)?;
        for file in ["acknowledged", "violations"] {
            fs::write(journal.join(file), "")?;
        }
        let file = bed.directory().join("compose.yaml");
        let text = include_str!("compose.yaml").replace("${JOURNAL}", &journal.to_string_lossy());
        fs::write(&file, text)?;
        host.docker(["volume", "create", "home"])?;
        let volumes = host.directory().join("docker/volumes");
        let project = Self { directory: volumes.join("home/_data"), volumes, journal, bed };
        let ballast = format!("head -c {} /dev/urandom", 4 * EXPORTED_BYTES);
        let create = format!("cp '{}' . && mkdir data && {ballast} >data/ballast", file.display());
        project.succeed(&format!("{create} && {COMPOSE_UP}"))?;
        let named = project.volumes.join("shop_named/_data");
        project.succeed(&format!("cp data/ballast '{}' && sync -f .", named.display()))?;
        project.check_rows()?;
        Ok(project)
    }

    /// Runs a script in the project's directory, with the engine as `DOCKER_HOST`.
    fn run(&self, script: &str) -> Result<Output> {
        let host = self.bed.host(0);
        let (directory, engine) = (self.directory.display(), host.engine().url());
        let line =
            format!("exec 2>&1; export DOCKER_HOST='{engine}'; cd '{directory}' && {script}");
        host.run(&["sh", "-c", &line], secs(180))
    }

    fn succeed(&self, script: &str) -> Result<String> {
        let output = self.run(script)?;
        ensure!(output.status.success(), "{script}:\n{}", output.stdout);
        Ok(output.stdout)
    }

    /// Runs the command once, through a proxy.
    pub(super) fn attempt(
        &self,
        command: Command,
        target: Option<(Fault, Step)>,
    ) -> Result<(Output, Trace)> {
        let host = self.bed.host(0);
        let is_takeover = matches!(target, Some((Fault::Takeover, _)));
        let proxy = Proxy::start(self.bed.directory(), host.shoal_api().socket(), target)?;
        let line = format!("'{}' {}", host.shoal_up_argv()?[0], command.arguments());
        let (pid_file, socket) = (proxy.pid_file.display(), proxy.socket.display());
        let first = format!("DOCKER_HOST='unix://{socket}' exec {line}");
        let output = self.run(&if is_takeover {
            let second =
                format!("DOCKER_HOST='unix://{}' {line}", host.shoal_api().socket().display());
            format!("{{ ({first}) & echo $! >'{pid_file}'; {AWAIT_STOP}; {second}; {RESUME}; }}")
        } else {
            format!("echo $$ >'{pid_file}' && {first}")
        })?;
        Ok((output, proxy.stop()?))
    }

    /// Cuts the power of h0, and restarts it. A failover may lose the last rows, so h1 goes down too unless it is the writer.
    pub(super) fn cut_power(&mut self, command: Command) -> Result<()> {
        let hosts: &[usize] =
            if command == (Command::WayBack { writer: 1 }) { &[0] } else { &[0, 1] };
        self.bed.crash_together(hosts)?;
        hosts.iter().try_for_each(|&host| self.bed.restart(host))?;
        self.bed.wait_members(&[0, 1], secs(60))
    }

    /// Waits for the standby copies, and then moves the stack to `writer`. The other host keeps copies that lag behind.
    pub(super) fn move_to(&self, writer: usize) -> Result<()> {
        let current = self.bed.wait_host_of(SERVICE, secs(60))?;
        let wait_for_standby = |writer| {
            VOLUMES
                .iter()
                .try_for_each(|name| self.bed.wait_standby(name, writer, secs(90)).map(drop))
        };
        wait_for_standby(current)?;
        if current != writer {
            let (host, name) = (self.bed.host(0), self.bed.host(current).name());
            host.shoal(["node", "drain", "--wait", &name])?;
            host.shoal(["node", "update", "--availability", "active", &name])?;
            wait_for_standby(writer)?;
        }
        Ok(())
    }

    pub(super) fn start_compose(&self) -> Result<()> {
        self.succeed(COMPOSE_UP).map(drop)
    }

    /// Fails if the command has left anything undone.
    pub(super) fn check_complete(&self, command: Command) -> Result<()> {
        let host = self.bed.host(0);
        let services = host.shoal_api().list("/services")?;
        if command == Command::Adoption {
            let containers = block_on(host.engine().containers("com.docker.compose.oneoff", true))?;
            ensure!(containers.is_empty(), "Compose still has {containers:?}");
            let [service] = &services[..] else { bail!("the services are {services:?}") };
            let placement = service["Spec"]["TaskTemplate"]["Placement"].to_string();
            ensure!(!placement.contains("node.hostname"), "the service is pinned: {placement}");
        } else {
            ensure!(services.is_empty(), "the stack still has {services:?}");
            let volumes = host.shoal(["volume", "ls"])?;
            ensure!(!volumes.contains("shop_"), "the cluster still has volumes:\n{volumes}");
            // A repeated command keeps the copy that an earlier run has exported, and says so.
            let files = self.succeed("ls -Ap --ignore='data.before-shoal-*'")?;
            ensure!(files == "compose.yaml\ndata/\n", "the project has these files:\n{files}");
        }
        let status = host.shoal_try(&["status"], secs(60))?.stdout;
        let warnings = ["is unfinished", "is in progress", "was interrupted"];
        require(!warnings.iter().any(|warning| status.contains(warning)), status)
    }

    /// Unless a file in the place of `./data` prevents it, `docker compose up` must find all rows, and no task.
    pub(super) fn check_compose_is_safe(&self) -> Result<()> {
        if self.run("test -f data")?.status.success() {
            return Ok(());
        }
        self.bed.running(SERVICE).is_exactly(0)?;
        let named = self.volumes.join("shop_named/_data");
        self.check_files(&named.to_string_lossy(), "data", |script| self.succeed(script))
    }

    /// Waits for one more row, and checks that the application has all rows and has seen no violation.
    pub(super) fn check_rows(&self) -> Result<()> {
        let before = self.read_journal("acknowledged")?;
        wait_for("another row", secs(90), || {
            require(self.read_journal("acknowledged")? != before, "nothing is written")
        })?;
        let violations = self.read_journal("violations")?;
        ensure!(violations.is_empty(), "{violations}");
        let tasks = self.bed.running(SERVICE);
        let (host, container) =
            tasks.first().map_or((0, "shop-web-1"), |(host, task)| (host, &task.id));
        self.check_files("/named", "/data", |script| self.bed.host(host).exec(container, script))
    }

    fn check_files(
        &self,
        named: &str,
        data: &str,
        run: impl Fn(&str) -> Result<String>,
    ) -> Result<()> {
        let acknowledged = self.read_journal("acknowledged")?;
        for directory in [named, data] {
            let rows = run(&format!("cat '{directory}/rows'"))?;
            let rows: BTreeSet<&str> = rows.lines().collect();
            let lost: Vec<&str> = acknowledged.lines().filter(|row| !rows.contains(row)).collect();
            ensure!(lost.is_empty(), "{directory} lacks the rows {lost:?}");
        }
        run(&format!("cmp '{named}/ballast' '{data}/ballast'")).map(drop)
    }

    fn read_journal(&self, file: &str) -> Result<String> {
        Ok(fs::read_to_string(self.journal.join(file))?)
    }
}
