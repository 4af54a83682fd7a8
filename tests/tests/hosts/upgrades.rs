//! A cluster of an earlier release is upgraded with its stack: host by host from the previous release, and with all nodes stopped
//! from an older one. `tests/run --long upgrades` provides their binaries.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tests::{Options, Testbed, load, require, secs, shoal, wait_for};

use crate::deploy::run_in_project;

const TIMEOUT: Duration = secs(120);
const HOSTS: [usize; 3] = [0, 1, 2];
/// The services with data, and their volumes.
const WRITERS: [(&str, &str); 2] = [("shop_db", "shop_rows"), ("shop_web", "shop_uploads")];

/// The data is on h0 and h1, so each move has a known direction. `front` is on h2, so no move affects it.
const COMPOSE: &str = r#"
x-writer: &writer
  image: shoal/busybox:1
  command: sleep 1d
  stop_signal: SIGKILL
  restart: always
  deploy:
    labels: { shoal.partition: fenced }
    placement: { constraints: ["node.hostname != h2"] }
services:
  db: { <<: *writer, volumes: ["rows:/data"] }
  web: { <<: *writer, volumes: ["uploads:/data"] }
  front:
    image: shoal/busybox:1
    command: [sh, -c, 'mkdir -p /www; echo $$(cat /run/secrets/word) ${VERSION} >/www/index.html; exec httpd -f -h /www']
    stop_signal: SIGKILL
    restart: always
    secrets: [word]
    ports: ["8080:80"]
    deploy:
      replicas: 2
      placement: { constraints: ["node.hostname == h2"] }
secrets:
  word: { file: word }
volumes:
  rows:
  uploads:
"#;

#[test]
fn the_previous_release_is_upgraded_host_by_host() -> Result<()> {
    let mut shop = Shop::start("SHOAL_OLD_BIN")?;
    let old = shop.bed.wait_host_of("shop_db", TIMEOUT)?;
    let new = 1 - old;
    shop.upgrade(&[new])?;
    shop.wait_status(|_, _| false)?;
    shop.move_to(new)?;
    shop.move_to(old)?;
    shop.deploy_change(new)?;
    shop.deploy_change(old)?;
    shop.wait_status(|_, _| false)?;

    shop.fail_over_to(new)?;
    shop.fail_over_to(old)?;
    shop.upgrade(&[old])?;
    shop.upgrade(&[2])?;
    // Until its restart, the third host has reported the crashes that it saw.
    shop.wait_status(|kind, _| matches!(kind, "conflict" | "data-loss"))?;
    shop.deploy_change(2)?;
    shop.bed.done()
}

#[test]
fn an_older_release_is_upgraded_with_all_nodes_stopped() -> Result<()> {
    let mut shop = Shop::start("SHOAL_OLDER_BIN")?;
    shop.upgrade(&HOSTS)?;
    // The stack has the defaults of its release, which may deserve warnings.
    shop.wait_status(|_, level| level == "warning")?;
    shop.deploy_change(0)?;
    let standby = 1 - shop.bed.wait_host_of("shop_db", TIMEOUT)?;
    shop.move_to(standby)?;
    shop.bed.done()
}

struct Shop {
    bed: Testbed,
    /// What `front` serves.
    version: u32,
    /// Each volume has the files `row-1` to `row-N`.
    rows: u32,
}

impl Shop {
    /// Deploys the stack on a cluster of the binary that this variable names.
    fn start(variable: &str) -> Result<Self> {
        let binary = std::env::var_os(variable).map(PathBuf::from);
        let binary = binary.with_context(|| {
            format!(
                "{variable} is not set: use `tests/run --long upgrades`, which builds that binary"
            )
        })?;
        let bed =
            Testbed::cluster_with(Options { shoal: Some(binary), ..Options::hosts(HOSTS.len()) })?;
        let project = bed.directory().join("shop");
        fs::create_dir(&project)?;
        fs::write(project.join("compose.yaml"), COMPOSE)?;
        fs::write(project.join("word"), "hunter2")?;
        let mut shop = Self { bed, version: 0, rows: 0 };
        shop.deploy(0)?;
        shop.write_row()?;
        Ok(shop)
    }

    /// Deploys the next version of `front`, with the client and the node of this host.
    fn deploy(&mut self, host: usize) -> Result<()> {
        self.version += 1;
        let script = format!("export VERSION={}; shoal deploy -p shop -y", self.version);
        run_in_project(&self.bed, self.bed.host(host), &script, 0, "")?;
        self.bed.wait_running("shop_front", 2, TIMEOUT)?;
        self.bed.wait_settled()?;
        self.wait_served()
    }

    fn deploy_change(&mut self, host: usize) -> Result<()> {
        let before = self.writer_containers();
        self.deploy(host)?;
        self.write_row()?;
        ensure!(self.writer_containers() == before, "the deploy on h{host} has restarted a writer");
        Ok(())
    }

    /// Stops shoal on these hosts, and then starts the binary under test there.
    fn upgrade(&mut self, hosts: &[usize]) -> Result<()> {
        let binary = std::path::absolute(shoal::find_binary().context("shoal is not built")?)?;
        let containers =
            |shop: &Self| (shop.writer_containers(), shop.bed.running("shop_front").ids());
        let before = containers(self);
        hosts.iter().try_for_each(|host| self.bed.host_mut(*host).stop_shoal())?;
        for host in hosts {
            let host = self.bed.host_mut(*host);
            host.shoal_settings().binary = Some(binary.clone());
            host.start_shoal()?;
        }
        self.wait_cluster()?;
        self.write_row()?;
        self.wait_served()?;
        ensure!(containers(self) == before, "the upgrade of {hosts:?} has restarted a task");
        Ok(())
    }

    fn move_to(&mut self, host: usize) -> Result<()> {
        let other = self.bed.host(1 - host).name();
        self.bed.host(host).shoal(["node", "update", "--availability", "drain", &other])?;
        self.wait_writers_on(host)?;
        self.bed.host(host).shoal(["node", "update", "--availability", "active", &other])?;
        self.write_row()
    }

    fn fail_over_to(&mut self, host: usize) -> Result<()> {
        self.bed.crash(1 - host)?;
        self.wait_writers_on(host)?;
        self.bed.restart(1 - host)?;
        self.wait_cluster()?;
        self.write_row()?;
        self.wait_served()
    }

    fn wait_cluster(&self) -> Result<()> {
        self.bed.wait_members(&HOSTS, TIMEOUT)?;
        self.bed.wait_initial_sync()?;
        self.bed.wait_settled()
    }

    fn wait_writers_on(&self, host: usize) -> Result<()> {
        WRITERS
            .iter()
            .try_for_each(|(service, _)| self.bed.wait_running_on(&[host], service, 1, TIMEOUT))
    }

    fn writer_containers(&self) -> BTreeSet<String> {
        WRITERS.iter().flat_map(|(service, _)| self.bed.running(service).ids()).collect()
    }

    /// Adds a row to each volume, and waits until the writer and the standby both have all rows.
    fn write_row(&mut self) -> Result<()> {
        self.rows += 1;
        for (service, volume) in WRITERS {
            // The container may be frozen.
            let writer = wait_for(&format!("a write in {service}"), TIMEOUT, || {
                let running = self.bed.running(service);
                let (host, container) = running.first()?;
                let script =
                    format!("echo {0} >/data/row-{0}; sync /data/row-{0} /data", self.rows);
                self.bed.host(host).exec(&container.id, &script).map(|_| host)
            })?;
            for host in [writer, 1 - writer] {
                wait_for(&format!("all rows of {volume} on h{host}"), TIMEOUT, || {
                    (1..=self.rows).try_for_each(|row| {
                        let text =
                            self.bed.host(host).read_volume_file(volume, &format!("row-{row}"))?;
                        require(text.trim() == row.to_string(), format!("row {row} is {text:?}"))
                    })
                })?;
            }
            self.bed.wait_standby(volume, writer, TIMEOUT)?;
        }
        Ok(())
    }

    /// Waits until the published port of each host serves the secret and the current version.
    fn wait_served(&self) -> Result<()> {
        for host in self.bed.hosts() {
            let address = SocketAddr::new(host.address().parse()?, 8080);
            wait_for(&format!("the published port of {}", host.name()), TIMEOUT, || {
                let (_, body) = load::get(self.bed.host(0).engine_pid()?, address, "shop", "/")?;
                require(body == format!("hunter2 {}", self.version), body)
            })?;
        }
        Ok(())
    }

    /// Waits until the status on each host has only the problems that `is_expected` accepts by their kind and level.
    fn wait_status(&self, is_expected: fn(&str, &str) -> bool) -> Result<()> {
        for host in self.bed.hosts() {
            wait_for(&format!("a clean status on {}", host.name()), TIMEOUT, || {
                let status = host.shoal_json(["status"])?;
                for problem in
                    status["problems"].as_array().context("the status lists no problems")?
                {
                    let text = |key: &str| problem[key].as_str().unwrap_or_default();
                    require(is_expected(text("kind"), text("level")), problem)?;
                }
                Ok(())
            })?;
        }
        Ok(())
    }
}
