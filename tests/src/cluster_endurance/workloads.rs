//! The cluster under test: its workloads, their clients, and the conditions under which it counts as healthy.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::alerts::{self, Notice};
use super::group::Group;
use super::schedule::LIBRARY;
use super::{ALL_MEMBERS, CLIENT, LONG_LIVED, MEMBERS, TIMEOUT, library};
use crate::engine_proxy::EngineProxy;
use crate::host::Power;
use crate::kubernetes::Workstation;
use crate::load::{self, Load};
use crate::loaded_database::{LoadedDatabase, read_times};
use crate::receiver::Receiver;
use crate::wait::{require, secs, wait_for};
use crate::watch::now;
use crate::{Options, Testbed, postgres, sqlite, worker};

/// The web application's published port and HTTP route, and the port of the chart's Service.
const PORTS: [u16; 3] = [8080, worker::PORT, 80];
/// The stateless services, which have two replicas each.
const SERVERS: [&str; 2] = ["shop_web", "default_demo-sample"];
/// The transactions per second of each database client.
const RATE: u32 = 3;

const COMPOSE: &str = r#"
name: shop
services:
  web:
    build: .
    init: true
    command: ${PROGRAM} -f -h /www
    ports: ["8080:80"]
    deploy:
      replicas: 2
      labels:
        traefik.enable: "true"
        traefik.http.routers.web.rule: PathPrefix(`/`)
        traefik.http.services.web.loadbalancer.server.port: "80"
"#;

/// The chart of `helm create`, a job for every minute, and backups every five minutes.
const SET_UP: &str = r#"
$ sh import-nginx
$ helm create sample; helm install demo ./sample --wait --set replicaCount=2,service.type=LoadBalancer,livenessProbe.timeoutSeconds=10,readinessProbe.timeoutSeconds=10
$ mkdir ../job; touch ../job/runs; docker service create --detach --name job --mode replicated-job --label 'shoal.schedule=* * * * *' --label shoal.backup=none --mount type=bind,source=$(realpath ../job),target=/job shoal/busybox:1 sh -c 'date +%s >>/job/runs'
$ mkdir ../backups; shoal backup target add nas $(realpath ../backups) --schedule '*/5 * * * *' --keep 2
"#;

#[derive(Debug)]
pub(super) struct Cluster {
    pub bed: Testbed,
    pub workstation: Workstation,
    /// That of the library is added by its adoption.
    pub databases: Vec<LoadedDatabase>,
    pub group: Option<Group>,
    /// Between shoal and the engine of the long-lived host.
    pub proxy: EngineProxy,
    /// The floating address, through which all requests go.
    pub address: IpAddr,
    /// The number of the web application's latest build, and of the one that should be serving.
    pub built: usize,
    pub serving: usize,
    receiver: Receiver,
}

impl Cluster {
    pub(super) fn start(binary: &Path) -> Result<Self> {
        let shoal = Some(binary.to_owned());
        let options = Options {
            shoal,
            engines_in_memory: true,
            power_cuts: true,
            ..Options::hosts(MEMBERS + 1)
        };
        let mut bed = Testbed::with(options)?;
        let proxy = EngineProxy::install(bed.host_mut(LONG_LIVED))?;
        let workstation = Workstation::set_up_on(&mut bed, MEMBERS)?;
        let databases = vec![
            LoadedDatabase::new(&bed, &postgres::POSTGRES, "postgres-")?,
            LoadedDatabase::new(&bed, &sqlite::SQLITE, "sqlite-")?,
        ];
        for (loaded, flags) in databases.iter().zip(["--label shoal.copies.size=1g", ""]) {
            (loaded.dbms.load_image)(&bed)?;
            loaded.create_service(&bed, RATE, flags)?;
        }
        (library::MARIADB.load_image)(&bed)?;
        for loaded in &databases {
            loaded.database(&bed).fill(2)?;
        }
        let subnet = bed.host(0).address().rsplit_once('.').context("no address")?.0;
        let address = format!("{subnet}.200");
        bed.host(0).shoal(["address", "add", "--detach", &address])?;
        workstation.play(&bed, SET_UP)?;
        let receiver = Receiver::start(bed.host(CLIENT), bed.host(0))?;
        let address = address.parse()?;
        let mut cluster = Self {
            bed,
            workstation,
            databases,
            group: None,
            proxy,
            address,
            built: 0,
            serving: 0,
            receiver,
        };
        cluster.release()?;
        cluster.wait_healthy()?;
        wait_for("the job to run", TIMEOUT, || require(!cluster.job_runs()?.is_empty(), "no run"))?;
        Ok(cluster)
    }

    pub(super) fn play(&self, script: &str) -> Result<()> {
        self.workstation.play(&self.bed, script)
    }

    /// Writes a new version of the web application, and returns the command that builds and deploys it.
    pub(super) fn prepare_release(&mut self, program: &str) -> Result<String> {
        self.built += 1;
        let project = self.bed.directory().join("shop");
        fs::create_dir_all(&project)?;
        fs::write(project.join("compose.yaml"), COMPOSE)?;
        fs::write(project.join("Dockerfile"), "FROM shoal/busybox:1\nCOPY index.html /www/\n")?;
        fs::write(project.join("index.html"), self.built.to_string())?;
        Ok(format!("cd ../shop; export DOCKER_BUILDKIT=0 PROGRAM={program}; shoal deploy --yes"))
    }

    pub(super) fn release(&mut self) -> Result<()> {
        let deploy = self.prepare_release("httpd")?;
        self.play(&format!("$ {deploy}"))?;
        self.serving = self.built;
        Ok(())
    }

    /// Starts about three requests per second. A slow machine delays a request, but must not lose it.
    pub(super) fn start_load(&self) -> Result<Load> {
        let targets = PORTS.map(|port| SocketAddr::new(self.address, port));
        let pid = self.bed.host(CLIENT).engine_pid()?;
        Load::with_pause(pid, &targets, 1, secs(10), Duration::from_millis(300))
    }

    pub(super) fn notices(&self) -> Result<Vec<Notice>> {
        alerts::parse(&self.receiver.messages()?)
    }

    pub(super) fn job_runs(&self) -> Result<Vec<Duration>> {
        read_times(&self.bed.directory().join("job/runs"))
    }

    pub(super) fn status(&self) -> Result<Value> {
        self.bed.host(0).shoal_json(["status"])
    }

    /// Returns the only one of `hosts` that has the floating address.
    pub(super) fn holder_among(&self, hosts: &[usize]) -> Result<usize> {
        let mut holders = self.bed.holders_of(&self.address.to_string())?;
        holders.retain(|holder| hosts.contains(holder));
        ensure!(holders.len() == 1, "the address is held by {holders:?}");
        Ok(holders[0])
    }

    /// Waits until these hosts run all workloads, and the clients are served.
    pub(super) fn wait_served_by(&self, hosts: &[usize]) -> Result<()> {
        for loaded in &self.databases {
            self.bed.wait_running_on(hosts, &loaded.service, 1, TIMEOUT)?;
            loaded.wait_acknowledged(now())?;
        }
        for service in SERVERS {
            self.bed.wait_running_on(hosts, service, 2, TIMEOUT)?;
        }
        let (pid, version) = (self.bed.host(CLIENT).engine_pid()?, self.serving.to_string());
        wait_for(&format!("version {version} on the floating address"), TIMEOUT, || {
            self.holder_among(hosts)?;
            for (port, body) in PORTS.into_iter().zip([&version, &version, "welcome"]) {
                let report = load::requests(pid, SocketAddr::new(self.address, port), 4)?;
                ensure!(report.responses.get(body) == Some(&4), "port {port}: {report:?}");
            }
            Ok(())
        })
    }

    pub(super) fn wait_healthy(&self) -> Result<()> {
        self.bed.wait_members(&ALL_MEMBERS, TIMEOUT)?;
        self.wait_served_by(&ALL_MEMBERS)?;
        for loaded in &self.databases {
            let writer = self.bed.wait_host_of(&loaded.service, TIMEOUT)?;
            self.bed.wait_standby(&loaded.main_volume(), writer, TIMEOUT)?;
        }
        if let Some(group) = &self.group {
            group.wait_writing(&self.bed)?;
        }
        wait_for("a status without outages", TIMEOUT, || {
            let outages = &self.status()?["outages"];
            require(outages.as_array().is_some_and(Vec::is_empty), outages)
        })
    }

    /// Undoes whatever a failed step may have left, so that the run can go on.
    pub(super) fn repair(&mut self) -> Result<()> {
        self.bed.heal()?;
        self.proxy.set_faults(&[]);
        for index in ALL_MEMBERS {
            let host = self.bed.host(index);
            let is_on = host.power() == Power::On;
            if is_on && host.shoal_process().is_some() && host.engine().ping(secs(30)).is_ok() {
                continue;
            }
            if is_on {
                self.bed.crash(index)?;
            }
            self.bed.boot(index)?;
            self.bed.host_mut(index).start_shoal()?;
        }
        self.workstation.host = 0;
        for index in ALL_MEMBERS {
            self.set_availability(index, "active")?;
        }
        for loaded in &self.databases {
            self.bed.host(0).scale(&loaded.service, 1)?;
        }
        if self.databases.get(LIBRARY).is_some() {
            self.bed.host(0).scale(library::APPLICATION, 1)?;
        }
        self.release()?;
        self.wait_healthy()
    }

    pub(super) fn set_availability(&self, host: usize, availability: &str) -> Result<()> {
        let name = self.bed.host(host).name();
        self.bed.host(0).shoal(["node", "update", "--availability", availability, &name]).map(drop)
    }
}
