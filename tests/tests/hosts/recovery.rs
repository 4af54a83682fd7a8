//! Takes the tutorial's database through the restore drill of docs/guides/database.md, each scenario of
//! docs/operations/recovery.md, and the replacement of a host in docs/operations/hosts.md.
//!
//! The commands come from the pages' `console` blocks. A command without documented output must succeed at once. One
//! with output is repeated until it prints that, where `...` stands for any text. `shoal node add` needs systemd and is
//! covered by `added`, so the test erases and joins a host in its place.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tests::{Options, Power, Testbed, postgres, require, secs, shoal, wait_for};

use crate::example::wait_replicated;
use crate::tutorial::{blocks, replace_web_service, section, shell_setup};

const GUIDE: &str = include_str!("../../../docs/guides/database.md");
const RECOVERY: &str = include_str!("../../../docs/operations/recovery.md");
const HOST_GUIDE: &str = include_str!("../../../docs/operations/hosts.md");
const TIMEOUT: Duration = secs(120);
const HOSTS: usize = 4;
/// The pages' bucket, for which a directory stands in, and their time shortly before the table was dropped.
const TARGET: &str =
    "s3://backups/shop --endpoint https://s3.example.com --credentials-file s3.env";
const TIME: &str = "2026-12-31T09:30:00Z";

#[test]
fn a_database_is_recovered_from_each_loss_as_documented() -> Result<()> {
    let mut site = Site::start()?;
    site.shell(0, "shoal deploy --yes")?;
    wait_replicated(&site.bed)?;
    site.wait_query("shop_db", "select 1", "1")?;
    site.query("shop_db", "create table orders as select 1 as id")?;
    site.shell(0, "shoal backup target add offsite $PWD/backups --keep 48 >backup.key")?;
    site.shell(0, "shoal backup run")?;
    drill(&mut site)?;
    drop_the_table(&mut site)?;
    fill_the_writers_disk(&mut site)?;

    let [writer, _, third] = site.add_order()?;
    site.follow(HOST_GUIDE, "Replacing hosts", third)?;
    site.destroy(&[writer])?;
    site.wait_orders(3)?;

    let [writer, _, third] = site.add_order()?;
    wait_replicated(&site.bed)?;
    site.destroy(&[writer])?;
    site.follow(RECOVERY, "A host is gone for good", third)?;
    site.wait_orders(4)?;
    promote_the_copy(&mut site)?;

    let [writer, standby, third] = site.add_order()?;
    wait_replicated(&site.bed)?;
    site.destroy(&[writer, third])?;
    site.follow(RECOVERY, "Most hosts are gone", standby)?;
    site.wait_orders(6)?;

    // The latest backup has only the first order.
    let [writer, standby, third] = site.add_order()?;
    site.destroy(&[writer, standby])?;
    site.follow(RECOVERY, "No copy is left", third)?;
    site.wait_orders(1)?;

    site.destroy(&[third])?;
    let host = site.install(None)?;
    site.follow(RECOVERY, "All hosts are gone", host)?;
    site.wait_orders(1)?;
    rename_the_stack(&mut site, host)?;
    site.bed.done()
}

fn drill(site: &mut Site) -> Result<()> {
    let spare = site.install(None)?;
    site.follow(GUIDE, "Restore drill", spare)?;
    let orders = site.shell(spare, "shoal exec shop_db psql -U postgres -Atc 'table orders'")?;
    ensure!(orders.trim() == "1", "{orders}");
    site.destroy(&[spare])
}

fn drop_the_table(site: &mut Site) -> Result<()> {
    site.time = site.shell(0, "date -u +%FT%T.%3NZ")?.trim().to_owned();
    site.query("shop_db", "drop table orders")?;
    // The latest backup lacks the table too.
    site.shell(0, "shoal backup run")?;
    site.follow(RECOVERY, "Data was deleted or damaged", 0)?;
    // Later scenarios expect this backup to be the latest, also if the test runs across a full hour.
    site.shell(0, "shoal backup target pause offsite")?;
    site.wait_orders(1)
}

fn fill_the_writers_disk(site: &mut Site) -> Result<()> {
    let [writer, _, third] = site.add_order()?;
    let mut steps = site.steps(RECOVERY, "A disk is full")?;
    let activation = steps.pop();
    site.bed.host(writer).fill_disk()?;
    site.run(steps, third)?;
    ensure!(site.bed.wait_host_of("shop_db", TIMEOUT)? != writer, "the database has not moved");
    site.bed.host(writer).free_disk()?;
    site.run(activation, third)?;
    site.wait_orders(2)
}

/// Loses the writer of a volume that waits for its host.
fn promote_the_copy(site: &mut Site) -> Result<()> {
    let [writer, _, third] = site.add_order()?;
    site.shell(third, "shoal service update --label-add shoal.copies.failover=wait shop_db")?;
    wait_replicated(&site.bed)?;
    site.destroy(&[writer])?;
    site.follow(RECOVERY, "A database is not running", third)?;
    site.wait_orders(5)?;
    site.follow(RECOVERY, "A host is gone for good", third)?;
    site.shell(third, "shoal service update --label-rm shoal.copies.failover shop_db").map(drop)
}

fn rename_the_stack(site: &mut Site, host: usize) -> Result<()> {
    const HEADING: &str = "A stack was renamed";
    site.shell(host, "shoal down --yes && shoal deploy -p store --yes")?;
    site.wait_query("store_db", "select to_regclass('orders') is null", "t")?;
    let volumes = blocks(section(RECOVERY, HEADING)?, "yaml").next().context("no volumes")?;
    let file = site.bed.directory().join("compose.yaml");
    let stack = fs::read_to_string(&file)?;
    let (services, _) = stack.split_once("\nvolumes:").context("no volumes")?;
    fs::write(file, format!("{services}\n{volumes}"))?;
    site.follow(RECOVERY, HEADING, host)?;
    site.wait_query("store_db", "select count(*) from orders", "1")
}

struct Step {
    command: String,
    /// Excerpts of its output.
    output: Vec<String>,
}

struct Site {
    bed: Testbed,
    /// The hosts that run shoal.
    installed: BTreeSet<usize>,
    /// The hosts that the pages call h0, h1 and h2: the writer, the standby and the third member.
    roles: [usize; 3],
    /// Replaces [`TIME`].
    time: String,
}

impl Site {
    fn start() -> Result<Self> {
        // Each attempt to back up the image would briefly take space on these small disks, and free it after they are filled.
        let flags = ["--backup-images", "false"].map(str::to_owned).to_vec();
        let mut bed =
            Testbed::with(Options { flags, disk_mib: Some(64), ..Options::hosts(HOSTS) })?;
        postgres::load_like_official(&bed, "postgres:18-alpine")?;
        bed.shoal_up(3)?;
        fs::write(bed.directory().join("compose.yaml"), replace_web_service("")?)?;
        fs::write(bed.directory().join(".env"), "DB_PASSWORD=secret")?;
        fs::create_dir(bed.directory().join("backups"))?;
        Ok(Self { bed, installed: [0, 1, 2].into(), roles: [0, 1, 2], time: TIME.to_owned() })
    }

    fn destroy(&mut self, hosts: &[usize]) -> Result<()> {
        self.installed.retain(|host| !hosts.contains(host));
        self.bed.crash_together(hosts)
    }

    /// Starts shoal on an empty host, which joins `member` or else forms its own cluster.
    fn install(&mut self, member: Option<usize>) -> Result<usize> {
        let index =
            (0..HOSTS).find(|host| !self.installed.contains(host)).context("no spare host")?;
        if self.bed.host(index).power() != Power::On {
            self.erase(index)?;
        }
        let seed = member.map(|member| self.bed.host(member));
        let token = seed.map(|seed| seed.shoal(["token"])).transpose()?;
        let joins = Vec::from_iter(seed.map(|seed| format!("{}:{}", seed.address(), shoal::PORT)));
        let settings = self.bed.host_mut(index).shoal_settings();
        (settings.joins, settings.token) = (joins, token.map(|token| token.trim().to_owned()));
        self.bed.host_mut(index).start_shoal()?;
        self.installed.insert(index);
        Ok(index)
    }

    /// Boots a destroyed host without shoal, and deletes everything but its images.
    fn erase(&mut self, index: usize) -> Result<()> {
        self.bed.host_mut(index).stop_shoal()?;
        self.bed.restart(index)?;
        let host = self.bed.host(index);
        for container in host.docker(["ps", "--all", "--quiet"])?.lines() {
            host.docker(["rm", "--force", container])?;
        }
        for volume in host.docker(["volume", "ls", "--quiet"])?.lines() {
            host.docker(["volume", "rm", volume])?;
        }
        host.docker(["network", "prune", "--force"])?;
        let data = host.directory().join("shoal").display().to_string();
        host.tool(&["find", &data, "-mindepth", "1", "-delete"]).map(drop)
    }

    /// Commits a row, and determines the hosts' roles for the next procedure.
    fn add_order(&mut self) -> Result<[usize; 3]> {
        self.query("shop_db", "insert into orders select max(id) + 1 from orders")?;
        let writer = self.bed.wait_host_of("shop_db", TIMEOUT)?;
        let standby = self.bed.wait_standby("shop_data", writer, TIMEOUT)?;
        let third = self.installed.iter().find(|host| ![writer, standby].contains(host));
        self.roles = [writer, standby, *third.context("no third member")?];
        Ok(self.roles)
    }

    fn query(&self, service: &str, sql: &str) -> Result<String> {
        let (host, _) = self.bed.running(service).first()?;
        self.bed.host(host).shoal(["exec", service, "psql", "-U", "postgres", "-Atc", sql])
    }

    fn wait_query(&self, service: &str, sql: &str, expected: &str) -> Result<()> {
        wait_for(&format!("`{sql}` to return {expected}"), TIMEOUT, || {
            let result = self.query(service, sql)?;
            require(result.trim() == expected, result)
        })
    }

    fn wait_orders(&self, count: usize) -> Result<()> {
        self.wait_query("shop_db", "select count(*) from orders", &count.to_string())
    }

    fn follow(&mut self, page: &str, heading: &str, host: usize) -> Result<()> {
        let steps = self.steps(page, heading)?;
        self.run(steps, host).with_context(|| format!("in the section '{heading}'"))
    }

    /// The commands of a section, with this testbed's names.
    fn steps(&self, page: &str, heading: &str) -> Result<Vec<Step>> {
        let mut text: String = blocks(section(page, heading)?, "console").collect();
        // The marker keeps a replaced name from being replaced again.
        for (role, host) in self.roles.iter().enumerate() {
            text = text.replace(&format!(" h{role}"), &format!(" h\0{host}"));
        }
        let target = self.bed.directory().join("backups").display().to_string();
        let text = text.replace('\0', "").replace(TARGET, &target).replace(TIME, &self.time);
        let mut steps: Vec<Step> = Vec::new();
        for line in text.lines().map(str::trim).filter(|line| !line.is_empty()) {
            match line.strip_prefix("$ ") {
                Some(command) => {
                    steps.push(Step { command: command.to_owned(), output: Vec::new() })
                }
                None => {
                    let excerpts = line.split("...").map(without_seconds);
                    let step = steps.last_mut().context("no command")?;
                    step.output.extend(excerpts.filter(|excerpt| !excerpt.is_empty()));
                }
            }
        }
        ensure!(!steps.is_empty(), "the section '{heading}' has no commands");
        Ok(steps)
    }

    #[expect(clippy::print_stdout, reason = "diagnostics for a failed test")]
    fn run(&mut self, steps: impl IntoIterator<Item = Step>, host: usize) -> Result<()> {
        for Step { mut command, output } in steps {
            if let Some(names) = command.strip_prefix("shoal node rm ") {
                self.wait_down(host, names)?;
                // A reader answers its question.
                command += " --yes";
            }
            if command.starts_with("shoal deploy") {
                command += " --yes";
            }
            if let Some(added) = command.strip_prefix("shoal node add ") {
                for _ in added.split(' ') {
                    self.install(Some(host))?;
                }
                self.bed.wait_members(&Vec::from_iter(self.installed.clone()), TIMEOUT)?;
                self.bed.wait_initial_sync()?;
            } else if let Some(remote) = command.strip_prefix("ssh h") {
                let (index, command) = remote.split_once(' ').context("no remote command")?;
                self.shell(index.parse()?, command)?;
            } else if output.is_empty() {
                let printed = self.shell(host, &command)?;
                println!("$ {command}\n{printed}");
            } else {
                let printed =
                    wait_for(&format!("`{command}` to print {output:?}"), TIMEOUT, || {
                        let printed = self.shell(host, &command)?;
                        let text = without_seconds(&printed);
                        ensure!(output.iter().all(|line| text.contains(line)), "{printed}");
                        Ok(printed)
                    })?;
                println!("$ {command}\n{printed}");
            }
        }
        Ok(())
    }

    /// Waits until `host` has noticed that these nodes are gone, which takes less time than a reader needs for the next step.
    fn wait_down(&self, host: usize, names: &str) -> Result<()> {
        wait_for(&format!("{names} to be down"), TIMEOUT, || {
            for node in self.bed.host(host).shoal_api().list("/nodes")? {
                let is_named = names.split(' ').any(|name| node["Description"]["Hostname"] == name);
                ensure!(!is_named || node["Status"]["State"] == "down", "{node}");
            }
            Ok(())
        })
    }

    fn shell(&self, host: usize, command: &str) -> Result<String> {
        let host = self.bed.host(host);
        let script = format!("{}\n{command}", shell_setup(&self.bed, host)?);
        let output = host.run(&["sh", "-c", &script], TIMEOUT)?;
        ensure!(output.status.success(), "`{command}` on {}: {}", host.name(), output.error_text());
        Ok(output.stdout)
    }
}

/// Removes the numbers of seconds, which vary, and normalises white space.
fn without_seconds(text: &str) -> String {
    let mut words = Vec::new();
    for word in text.split_whitespace() {
        if word == "s" {
            words.pop();
        }
        words.push(word);
    }
    words.join(" ")
}
