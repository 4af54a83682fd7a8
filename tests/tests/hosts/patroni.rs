//! The database guide's recipe for Patroni and etcd loses no commit in random faults and planned work, and is restored from its backup.
//! The guide's procedures for maintenance work too.
//!
//! The client runs on h0, and the members on four other hosts. `SHOAL_STEPS` sets the number of steps, and `SHOAL_SEED` their order
//! and their hosts.
#![expect(clippy::print_stdout, reason = "the pauses are the test's measurements")]

use std::fs;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rand::SeedableRng;
use rand::seq::SliceRandom;
use rand_chacha::ChaCha8Rng;
use serde_json::Value;
use tests::commit_log::{self, CommitLog};
use tests::recipe_image::{self, IMAGE};
use tests::{Options, Testbed, require, secs, wait_for, words};

use crate::tutorial::shell_setup;

const GUIDE: &str = include_str!("../../../docs/guides/database.md");
const COMPOSE: &str = include_str!("../../../docs/examples/patroni/compose.yaml");
const PATRONI: &str = include_str!("../../../docs/examples/patroni/patroni.yml");
const UPGRADE: &str = include_str!("../../../docs/examples/patroni/upgrade.sh");

const PASSWORD: &str = "correct-horse";
const MEMBER_HOSTS: [usize; 4] = [1, 2, 3, 4];
const TIMEOUT: Duration = secs(240);
const MAX_PLANNED_PAUSE_SECONDS: f64 = 10.0;
const ALL_IDS: &str = "select id from commits";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Deploy,
    Crash,
    Partition,
    Drain,
    RebootsInTurn,
    Replacement,
}

#[derive(Clone, Copy, Debug)]
struct Step {
    kind: Kind,
    /// The step takes the first of these hosts that suit it.
    hosts: [usize; 4],
    prefers_primary: bool,
}

/// Every kind occurs once, and most of the other steps are of the quick kinds. A deploy comes first, as in the guide.
fn draw_steps(count: usize, seed: u64) -> Vec<Step> {
    use Kind::{Crash, Deploy, Drain, Partition, RebootsInTurn, Replacement};
    let each = [Deploy, Crash, Partition, Drain, RebootsInTurn, Replacement];
    let mut further = [Crash, Partition, Drain].repeat(7);
    further.extend([Deploy, Crash, Partition, Drain, RebootsInTurn, Replacement]);
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let mut steps = Vec::new();
    for kind in each.into_iter().chain(further.into_iter().cycle()).take(count) {
        let mut hosts = MEMBER_HOSTS;
        hosts.shuffle(&mut random);
        steps.push(Step { kind, hosts, prefers_primary: steps.len() < each.len() });
    }
    if let Some((_, rest)) = steps.split_first_mut() {
        rest.shuffle(&mut random);
    }
    steps
}

#[test]
fn no_acknowledged_commit_is_lost_and_planned_work_pauses_writes_briefly() -> Result<()> {
    let setting =
        |name: &str, default: &str| std::env::var(name).unwrap_or_else(|_| default.into());
    let count: usize = setting("SHOAL_STEPS", "30").parse().context("SHOAL_STEPS")?;
    let seed: u64 = setting("SHOAL_SEED", "1").parse().context("SHOAL_SEED")?;
    println!("{count} steps with the seed {seed}");
    let mut run = Run::start()?;
    let mut steps = draw_steps(count, seed).into_iter().enumerate();
    let result = steps.try_for_each(|(index, step)| run.take(index + 1, step));
    run.print_crash_pauses();
    if let Err(error) = result.and_then(|()| run.back_up_and_restore()) {
        run.report(format!("the run could not go on: {error:#}"));
    }
    ensure!(run.violations.is_empty(), "{}", run.violations.join("\n"));
    run.bed.done()
}

#[test]
fn a_standby_that_cannot_stream_is_not_ready_and_the_guides_maintenance_works() -> Result<()> {
    let mut run = Run::start()?;
    let result = run
        .return_too_late()
        .and_then(|()| run.deploy_unknown_password())
        .and_then(|()| run.upgrade())
        .and_then(|()| run.change_password());
    if let Err(error) = result {
        run.report(format!("{error:#}"));
    }
    ensure!(run.violations.is_empty(), "{}", run.violations.join("\n"));
    run.bed.done()
}

/// Runs a script on h0 to its successful end, and returns its standard output.
pub(crate) fn shell(bed: &Testbed, script: &str) -> Result<String> {
    let host = bed.host(0);
    let line = format!("{}; export SHOAL_HOST=$DOCKER_HOST; {script}", shell_setup(bed, host)?);
    let output = host.run(&["sh", "-ec", &line], TIMEOUT)?;
    ensure!(output.status.success(), "`{script}` has failed:\n{}{}", output.stdout, output.stderr);
    Ok(output.stdout)
}

/// Returns a command that the guide must show.
fn from_guide(command: &str) -> Result<&str> {
    ensure!(GUIDE.contains(&format!("$ {command}\n")), "the guide lacks `{command}`");
    Ok(command)
}

/// Writes the recipe's files. Each revision changes both services.
fn write_project(bed: &Testbed, revision: usize) -> Result<()> {
    let compose = COMPOSE
        .replace("build: .", &format!("image: {IMAGE}"))
        .replace(
            "replicas: 3\n",
            "replicas: 3\n      placement: { constraints: [node.hostname!=h0] }\n",
        )
        .replace("environment:\n", &format!("environment:\n      REVISION: r{revision}\n"));
    let directory = bed.directory().join("ha");
    fs::create_dir_all(&directory)?;
    fs::write(directory.join("compose.yaml"), compose)?;
    fs::write(directory.join("patroni.yml"), PATRONI)?;
    fs::write(directory.join("upgrade.sh"), UPGRADE)?;
    fs::write(directory.join("db-password"), format!("{PASSWORD}\n"))?;
    Ok(())
}

struct Run {
    bed: Testbed,
    log: CommitLog,
    /// The pause after each crash in seconds, and whether the host had the primary.
    crash_pauses: Vec<(f64, bool)>,
    lost_commits: usize,
    violations: Vec<String>,
}

impl Run {
    fn start() -> Result<Self> {
        let bed = Testbed::cluster_with(Options { power_cuts: true, ..Options::hosts(5) })?;
        recipe_image::load(&bed)?;
        write_project(&bed, 0)?;
        shell(&bed, "mkdir backups; shoal backup target add nas \"$PWD/backups\" >backup.key")?;
        println!("{}", shell(&bed, "cd ha; export ETCD_STATE=new; shoal deploy -y 2>&1")?);
        let log = CommitLog::start(&bed, "ha_default", "primary.pg", PASSWORD)?;
        Ok(Self { bed, log, crash_pauses: Vec::new(), lost_commits: 0, violations: Vec::new() })
    }

    fn take(
        &mut self,
        number: usize,
        Step { kind, mut hosts, prefers_primary }: Step,
    ) -> Result<()> {
        let (start, commits_before) = (Instant::now(), self.log.count());
        let primary = self.wait_healthy()?;
        if prefers_primary {
            hosts.sort_by_key(|host| *host != primary);
        }
        if kind == Kind::Replacement {
            // With three members each on four hosts, two hosts or more have a member of both groups.
            hosts.sort_by_cached_key(|host| self.members_on(*host).is_none());
        }
        let [host, second, ..] = hosts;
        let title = match kind {
            Kind::Deploy => format!("step {number}, {kind:?}"),
            Kind::RebootsInTurn => format!("step {number}, {kind:?} of h{host} and h{second}"),
            _ => format!("step {number}, {kind:?} of h{host}"),
        };
        println!("{title}; the primary is on h{primary}");
        let result = match kind {
            Kind::Deploy => self.deploy(number),
            Kind::Crash => self.crash(host),
            Kind::Partition => self.isolate(host),
            Kind::Drain => self.drain(host),
            Kind::RebootsInTurn => self.reboot_in_turn([host, second]),
            Kind::Replacement => self.replace_members(host),
        };
        result.and_then(|()| self.wait_healthy()).with_context(|| title.clone())?;
        self.log.wait_for_commit()?;

        let pause = self.log.longest_pause_after(commits_before);
        let (took, commits) = (start.elapsed().as_secs(), self.log.count());
        println!("    paused writes for {pause:.1} s, and took {took} s; {commits} commits so far");
        match kind {
            Kind::Crash | Kind::Replacement => self.crash_pauses.push((pause, host == primary)),
            Kind::Deploy | Kind::Drain | Kind::RebootsInTurn
                if pause > MAX_PLANNED_PAUSE_SECONDS =>
            {
                self.report(format!("{title}: writes paused for {pause:.1} s"));
            }
            _ => {}
        }
        let stored = wait_for("the stored commits", TIMEOUT, || self.log.query(ALL_IDS))?;
        let lost = self.log.missing_from(&stored).len();
        if lost > self.lost_commits {
            self.report(format!("{title}: {lost} acknowledged commits are missing"));
            self.lost_commits = lost;
        }
        Ok(())
    }

    fn deploy(&self, revision: usize) -> Result<()> {
        write_project(&self.bed, revision)?;
        let old = &self.bed.running("ha_pg").ids() | &self.bed.running("ha_etcd").ids();
        shell(&self.bed, "cd ha; shoal deploy -y")?;
        let new = &self.bed.running("ha_pg").ids() | &self.bed.running("ha_etcd").ids();
        require(new.is_disjoint(&old), "the deploy has not replaced every member")
    }

    /// Writes must resume without the host.
    fn crash(&mut self, host: usize) -> Result<()> {
        self.bed.crash(host)?;
        self.log.wait_for_commit()?;
        self.bed.restart(host)
    }

    fn isolate(&mut self, host: usize) -> Result<()> {
        let mut others = self.bed.running_hosts();
        others.retain(|other| *other != host);
        self.bed.partition(&[&[host], &others])?;
        self.bed.wait_state(0, host, "down", TIMEOUT)?;
        self.log.wait_for_commit()?;
        self.bed.heal()
    }

    fn drain(&self, host: usize) -> Result<()> {
        shell(&self.bed, &format!("shoal node drain --wait --timeout 3m h{host}"))?;
        for service in ["ha_pg", "ha_etcd"] {
            let running = self.bed.running(service);
            ensure!(running.on(host) == 0, "a member has not moved to the free host: {running}");
        }
        shell(&self.bed, &format!("shoal node update --availability active h{host}")).map(drop)
    }

    /// Both hosts ask for their turn at once, and each reboots as soon as its command has ended.
    fn reboot_in_turn(&mut self, hosts: [usize; 2]) -> Result<()> {
        let (sender, drained) = mpsc::channel();
        for index in hosts {
            let (host, sender) = (self.bed.host(index).clone(), sender.clone());
            std::thread::spawn(move || {
                let drain = words("node drain --in-turn --wait --timeout 3m self", &[]);
                // Nobody receives this if the other host's turn has failed.
                let _ = sender.send((index, host.shoal_try(&drain, TIMEOUT)));
            });
        }
        drop(sender);
        for (index, output) in drained {
            let output = output?;
            ensure!(output.status.success(), "h{index}: {}{}", output.stdout, output.stderr);
            self.bed.host_mut(index).stop_shoal()?;
            self.bed.crash(index)?;
            self.bed.boot(index)?;
            self.bed.host_mut(index).start_shoal()?;
            wait_for(&format!("h{index} to end its turn"), TIMEOUT, || {
                self.bed.host(index).shoal(["node", "update", "--availability", "active", "self"])
            })?;
        }
        Ok(())
    }

    /// Follows the guide for a lost host, which afterwards returns with its old data.
    fn replace_members(&mut self, host: usize) -> Result<()> {
        let (pg, etcd) = self.members_on(host).context("no host has a member of both groups")?;
        self.bed.crash(host)?;
        self.log.wait_for_commit()?;
        self.bed.wait_state(0, host, "down", TIMEOUT)?;
        let etcdctl = |arguments: &str| {
            shell(&self.bed, &format!("shoal exec ha_etcd.{} etcdctl {arguments}", etcd % 3 + 1))
        };
        let (name, url) = (format!("etcd{etcd}"), format!("http://{etcd}.etcd:2380"));
        // A command that times out may have taken effect, so each attempt begins with the list.
        wait_for(&format!("etcd to admit {name} again"), TIMEOUT, || {
            let list = etcdctl("member list")?;
            let entry = list.lines().find(|line| line.contains(&url));
            let arguments = match entry.and_then(|line| line.split_once(", ")) {
                Some((_, rest)) if rest.starts_with("unstarted") => return Ok(()),
                Some((id, _)) => format!("member remove {id}"),
                None => format!("member add {name} --peer-urls {url}"),
            };
            bail!("{list}{}", etcdctl(&arguments)?)
        })?;
        for member in [format!("ha_etcd.{etcd}"), format!("ha_pg.{pg}")] {
            shell(&self.bed, &format!("shoal service replace -y {member}"))?;
        }
        self.wait_healthy()?;
        self.bed.restart(host)
    }

    /// The numbers of the host's members of PostgreSQL and etcd, if it has both.
    fn members_on(&self, host: usize) -> Option<(u64, u64)> {
        let member = |service: &str| {
            let running = self.bed.running_on(&[host], service);
            running.first().ok().and_then(|(_, container)| container.slot)
        };
        member("ha_pg").zip(member("ha_etcd"))
    }

    /// Waits until both groups can lose any member again, and returns the host of the primary.
    fn wait_healthy(&self) -> Result<usize> {
        const ETCD_HEALTH: &str = "for member in 1 2 3; do timeout 3 wget -qO- http://$member.etcd:2379/health || exit; done";
        // The primary goes on listing a standby that has crashed.
        const STANDBYS: &str = "select sync_state from pg_stat_replication \
            where state = 'streaming' and reply_time > now() - interval '1 s' order by 1";
        self.bed.wait_members(&self.bed.running_hosts(), TIMEOUT)?;
        wait_for("all members to be healthy", TIMEOUT, || {
            let running = self.bed.running("ha_pg");
            running.is_exactly(3)?;
            self.bed.running("ha_etcd").is_exactly(3)?;
            let standbys = self.log.query(STANDBYS)?;
            ensure!(standbys.lines().eq(["async", "sync"]), "the standbys are {standbys:?}");
            self.log.exec(ETCD_HEALTH)?;
            let cluster = self.log.exec("timeout 3 wget -qO- http://primary.pg:8008/cluster")?;
            let cluster: Value = serde_json::from_str(&cluster)?;
            let with_role = |role: &str| -> Option<u64> {
                let members = cluster["members"].as_array()?;
                let member = members.iter().find(|member| member["role"] == role)?;
                member["name"].as_str()?.strip_prefix("pg")?.parse().ok()
            };
            let (Some(leader), Some(_)) = (with_role("leader"), with_role("sync_standby")) else {
                bail!("Patroni reports {cluster}");
            };
            let primary =
                running.containers().find(|(_, container)| container.slot == Some(leader));
            primary.map(|(host, _)| host).with_context(|| running.to_string())
        })
    }

    /// The number of the primary's member.
    fn find_primary(&self) -> Result<u64> {
        let running = self.bed.running_on(&[self.wait_healthy()?], "ha_pg");
        running.first()?.1.slot.context("the primary has no slot")
    }

    fn wait_for_warning(&self, text: &str) -> Result<()> {
        wait_for(&format!("the warning `{text}`"), TIMEOUT, || {
            let status = shell(&self.bed, "shoal status 2>&1 || true")?;
            require(status.contains(text), status)
        })
    }

    fn return_too_late(&mut self) -> Result<()> {
        let member = self.find_primary()? % 3 + 1;
        println!("ha_pg.{member} returns after its WAL has been removed");
        let running = self.bed.running("ha_pg");
        let found = running.containers().find(|(_, container)| container.slot == Some(member));
        let (host, _) = found.with_context(|| running.to_string())?;
        let patronictl = "shoal exec ha_pg patronictl -c /patroni.yml";
        let settings = "--set member_slots_ttl=0 --pg wal_keep_size=16MB";
        shell(&self.bed, &format!("{patronictl} edit-config --force {settings}"))?;
        self.bed.crash(host)?;
        wait_for("the end of its replication slot", TIMEOUT, || {
            let slots = self.log.query("select slot_name from pg_replication_slots")?;
            require(!slots.contains(&format!("pg{member}")), slots)
        })?;
        for _ in 0..5 {
            self.log.wait_for_commit()?;
            self.log.query("select pg_switch_wal(); checkpoint")?;
        }
        self.bed.restart(host)?;
        wait_for("its attempts to stream", TIMEOUT, || {
            let id = self.bed.running_on(&[host], "ha_pg").first()?.1.id.clone();
            let url = self.bed.host(host).engine().url();
            let logs = shell(&self.bed, &format!("docker -H {url} logs {id} 2>&1"))?;
            require(logs.matches("has already been removed").count() >= 20, logs)
        })?;
        let status = shell(&self.bed, "shoal status 2>&1 || true")?;
        ensure!(status.contains(&format!("ha_pg.{member} is down or not ready")), "{status}");

        let reinit = format!("{patronictl} reinit pg pg2 --force");
        shell(&self.bed, &from_guide(&reinit)?.replace("pg2", &format!("pg{member}")))?;
        self.wait_healthy().map(drop)
    }

    fn deploy_unknown_password(&mut self) -> Result<()> {
        println!("deploying a password that the database does not have");
        let deploy = "cd ha; echo unknown >db-password; shoal deploy -y --timeout 45s 2>&1";
        let output = shell(&self.bed, &format!("{deploy} || echo refused"))?;
        ensure!(output.ends_with("refused\n"), "the deploy has succeeded:\n{output}");
        self.wait_for_warning("its update is waiting for ha_pg.")?;
        self.log.wait_for_commit()?;
        shell(&self.bed, "cd ha; shoal rollback -y")?;
        write_project(&self.bed, 0)?;
        self.wait_healthy().map(drop)
    }

    /// The image has one version of PostgreSQL, which `pg_upgrade` converts like an older one.
    fn upgrade(&mut self) -> Result<()> {
        const IDENTIFIER: &str = "select system_identifier from pg_control_system()";
        let (primary, before) = (self.find_primary()?, self.log.query(IDENTIFIER)?);
        println!("upgrading ha_pg.{primary}");
        self.log.wait_for_commit()?;
        shell(&self.bed, from_guide("shoal service scale ha_pg=0")?)?;
        wait_for("the members to stop", TIMEOUT, || self.bed.running("ha_pg").is_exactly(0))?;
        for (offset, command) in (0..).zip([
            "shoal run ha_pg.1 sh -s 18 < upgrade.sh",
            "shoal run ha_pg.2 mv /data/pg /data/old",
            "shoal run ha_pg.3 mv /data/pg /data/old",
        ]) {
            let member = format!("ha_pg.{}", (primary - 1 + offset) % 3 + 1);
            let command = from_guide(command)?.replace(&format!("ha_pg.{}", offset + 1), &member);
            shell(&self.bed, &format!("cd ha; {}", command.replace("18", "17")))?;
        }
        write_project(&self.bed, 1)?;
        let stop = "sed -i '/^  pg:/,$s/replicas: 3/replicas: 0/' compose.yaml";
        shell(&self.bed, &format!("cd ha; {stop}; shoal deploy -y"))?;
        write_project(&self.bed, 1)?;
        shell(&self.bed, "cd ha; shoal deploy -y")?;
        let analyze = "shoal exec ha_pg vacuumdb -h primary.pg --all --analyze-in-stages";
        shell(&self.bed, from_guide(analyze)?)?;
        self.wait_healthy()?;
        ensure!(self.log.query(IDENTIFIER)? != before, "the data has not been converted");
        self.log.wait_for_commit()?;
        let lost = self.log.missing_from(&self.log.query(ALL_IDS)?).len();
        require(lost == 0, format!("{lost} commits are missing after the upgrade"))
    }

    /// The client keeps the old password, so this comes last.
    fn change_password(&self) -> Result<()> {
        println!("changing the password");
        let psql = "shoal exec ha_pg psql -h primary.pg";
        let alter = format!(r"{psql} -c '\password postgres' -c '\password replicator'");
        shell(&self.bed, &format!("yes second | head -n 4 | {}", from_guide(&alter)?))?;
        shell(&self.bed, "cd ha; echo second >db-password; shoal deploy -y")?;
        shell(&self.bed, &format!("{psql} -c 'insert into commits default values'")).map(drop)
    }

    fn back_up_and_restore(&mut self) -> Result<()> {
        println!("backing up");
        self.log.wait_for_commit()?;
        let bed = &self.bed;
        shell(bed, "shoal backup run")?;
        shell(bed, from_guide("shoal backup fetch --dump ha_pg.1 -o db.sql")?)?;
        bed.host(0).docker_by_shoal(["service", "rm", commit_log::SERVICE, "ha_pg", "ha_etcd"])?;

        println!("restoring");
        shell(bed, "cd ha; export ETCD_STATE=new; shoal deploy -y -p restored")?;
        let query = |sql: &str| {
            shell(bed, &format!("shoal exec restored_pg psql -h primary.pg -XAtc '{sql}'"))
        };
        wait_for("the new primary", TIMEOUT, || query("select 1"))?;
        shell(bed, from_guide("shoal exec restored_pg psql -h primary.pg < db.sql")?)?;
        let missing = self.log.missing_from(&query(ALL_IDS)?).len();
        ensure!(missing == self.lost_commits, "{missing} commits are missing after the restore");
        println!("restored {} commits", self.log.count() - missing);
        Ok(())
    }

    fn print_crash_pauses(&self) {
        for (subject, of_primary) in [("the primary's host", true), ("another host", false)] {
            let crashes = self.crash_pauses.iter().filter(|crash| crash.1 == of_primary);
            let mut pauses = Vec::from_iter(crashes.map(|(pause, _)| *pause));
            pauses.sort_by(f64::total_cmp);
            if let Some(longest) = pauses.last() {
                let (count, median) = (pauses.len(), pauses[pauses.len() / 2]);
                println!(
                    "{count} crashes of {subject}: median pause {median:.1} s, longest {longest:.1} s"
                );
            }
        }
    }

    /// Records a violation, and prints it with the cluster's status and the members' latest output.
    fn report(&mut self, violation: String) {
        println!("VIOLATION: {violation}");
        match shell(&self.bed, "shoal status 2>&1 || true") {
            Ok(status) => println!("{status}"),
            Err(error) => println!("{error:#}"),
        }
        for (service, lines) in [("ha_pg", 60), ("ha_etcd", 10), (commit_log::SERVICE, 20)] {
            for (index, container) in self.bed.running(service).containers() {
                let url = self.bed.host(index).engine().url();
                let logs = format!("docker -H {url} logs -t --tail {lines} {} 2>&1", container.id);
                let logs = shell(&self.bed, &logs).unwrap_or_else(|error| format!("{error:#}"));
                println!("{} on h{index}:\n{logs}", container.name);
            }
        }
        self.violations.push(violation);
    }
}
