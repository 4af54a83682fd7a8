//! Follows docs/production.md, and releases the stack of docs/examples/shop with a host crash at each stage.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use tests::acme_ca::AcmeCa;
use tests::image::BUSYBOX;
use tests::{Options, Testbed, load, postgres, require, secs, wait_for, worker};

use crate::tutorial::{blocks, replace_web_service, run_console, section, shell_setup};

const PAGE: &str = include_str!("../../../docs/production.md");
const STACK: &str = include_str!("../../../docs/examples/shop/compose.yaml");
const DB_ENV: &str = include_str!("../../../docs/examples/shop/db.env");
const TIMEOUT: Duration = secs(120);
const SHOP: &str = "shop.example.com";
const ADMIN: &str = "admin.example.com";
const OLD: &str = "1|tea";
const NEW: &str = "2|tea|3";

/// The reader's application. It serves a page once it has logged in to the database.
const DOCKERFILE: &str = r#"FROM postgres:18-alpine
STOPSIGNAL SIGKILL
ENTRYPOINT []
CMD until PGPASSWORD=$(cat $PASSWORD_FILE) psql -Atc "select 'welcome'" >/tmp/index.html; do sleep 1; done; httpd -f -p 3000 -h /tmp
"#;

/// Runs the page's `console` blocks. Its `sh` block needs systemd and ssh, and is covered by `laptop`.
#[test]
fn the_way_to_production_works_as_written() -> Result<()> {
    const SERVERS: usize = 3;
    let mut bed = Testbed::up(SERVERS + 1)?;
    let ca = AcmeCa::start(&bed, SERVERS)?;
    for index in 0..SERVERS {
        let ingress = ["--http=:80", "--https=:443", "--backup-images=false"].map(str::to_owned);
        bed.host_mut(index).shoal_settings().flags = [&ca.flags()[..], &ingress].concat();
    }
    bed.shoal_up(SERVERS)?;
    ca.set_dns(SHOP, &[0, 1, 2].map(|index| bed.host(index).address()))?;
    postgres::load_like_official(&bed, "postgres:18-alpine")?;
    let (project, deploy) = (bed.directory(), section(PAGE, "Deploy your application")?);
    let web = blocks(deploy, "yaml").next().context("the page has no service")?;
    fs::write(project.join("compose.yaml"), replace_web_service(web)?)?;
    fs::write(project.join("Dockerfile"), DOCKERFILE)?;
    fs::write(project.join(".dockerignore"), "*\n")?;

    run_console(&bed, 0, blocks(deploy, "console").next().context("the page has no commands")?)?;
    wait_for("the page over HTTPS", TIMEOUT, || {
        let response = ca.get(bed.host(1).address(), SHOP)?;
        require(response.text.trim_end().ends_with("welcome"), response.text)
    })?;
    bed.done()
}

#[test]
fn the_shop_is_released_through_a_crash_at_each_stage() -> Result<()> {
    // Compressing a backup of the database's image is expensive, and every host has the image.
    let flags = vec!["--backup-images=false".into(), worker::INGRESS_FLAG.into()];
    let mut bed = Testbed::with(Options { flags, ..Options::hosts(3) })?;
    for index in 0..3 {
        bed.host(index).docker(["tag", BUSYBOX, "busybox:1.37"])?;
    }
    bed.shoal_up_all()?;
    postgres::load_like_official(&bed, "postgres:18-alpine")?;
    fs::write(bed.directory().join("db.env"), DB_ENV)?;
    // The job runs every minute, and a migration waits for `release_migrations`, so that it can be interrupted.
    let stack = STACK
        .replace("0 3 * * *", "* * * * *")
        .replace("until pg_isready", "until test -e /tmp/go; do sleep 0.2; done; until pg_isready");

    deploy(&bed, &stack)?;
    bed.wait_output(1, &["explain", "shop_web.1"], "waiting for", TIMEOUT)?;
    wait_pages(&bed, SHOP, &[OLD])?;
    bed.wait_running("shop_web", 3, TIMEOUT)?;
    wait_replicated(&bed)?;

    let stack = stack.replace(r#""1", COLUMNS: "name""#, r#""2", COLUMNS: "name, price""#).replace(
        "create table if not exists products as select 'tea' as name",
        "alter table products add if not exists price int default 3",
    );
    deploy(&bed, &stack)?;
    let lost = crash_host_of(&mut bed, "shop_web.predeploy")?;
    wait_pages(&bed, SHOP, &[OLD, NEW])?;
    recover(&mut bed, lost)?;

    let lost = crash_host_of(&mut bed, "shop_web.canary")?;
    bed.wait_running("shop_web", 3, TIMEOUT)?;
    bed.wait_running("shop_web.canary", 1, TIMEOUT)?;
    wait_pages(&bed, SHOP, &[OLD, NEW])?;
    for (host, container) in bed.running("shop_web").containers() {
        let release =
            bed.host(host).docker(["inspect", "--format", "{{.Config.Env}}", &container.id])?;
        ensure!(
            release.contains("RELEASE=1"),
            "a replica failed over with the canary's version: {release}"
        );
    }
    recover(&mut bed, lost)?;

    bed.wait_output(lost, &["status"], "shoal service promote shop_web", TIMEOUT)?;
    bed.host(lost).shoal(["service", "promote", "--detach", "shop_web"])?;
    let lost = crash_host_of(&mut bed, "shop_db")?;
    bed.wait_running("shop_web.canary", 0, TIMEOUT)?;
    wait_pages(&bed, SHOP, &[NEW])?;
    recover(&mut bed, lost)?;

    ensure!(bed.running("shop_admin").total() == 0, "the tool runs without a request");
    ensure!(get(&bed, lost, ADMIN)? == "admin", "the first request was lost");
    crash_host_of(&mut bed, "shop_admin")?;
    wait_pages(&bed, ADMIN, &["admin"])?;

    bed.wait_running("shop_db", 1, TIMEOUT)?;
    wait_for("a report", TIMEOUT, || {
        let db = bed.running("shop_db");
        let (host, db) = db.first()?;
        let query = "psql -U postgres -Atc 'select count(*) > 0 from reports'";
        let found = bed.host(host).exec(&db.id, query)?;
        require(found.trim() == "t", found)
    })?;
    bed.done()
}

fn deploy(bed: &Testbed, stack: &str) -> Result<()> {
    fs::write(bed.directory().join("compose.yaml"), stack)?;
    let script = format!("{}; shoal deploy --yes --detach", shell_setup(bed, bed.host(0))?);
    let output = bed.host(0).run(&["sh", "-c", &script], TIMEOUT)?;
    require(output.status.success(), output.stdout + &output.stderr)
}

fn crash_host_of(bed: &mut Testbed, service: &str) -> Result<usize> {
    let host = bed.wait_host_of(service, TIMEOUT)?;
    bed.crash(host)?;
    Ok(host)
}

/// Boots a host, and waits until the database can survive the next crash.
fn recover(bed: &mut Testbed, host: usize) -> Result<()> {
    bed.restart(host)?;
    bed.wait_members(&[0, 1, 2], TIMEOUT)?;
    wait_replicated(bed)
}

pub(crate) fn wait_replicated(bed: &Testbed) -> Result<()> {
    wait_volume_replicated(bed, "shop_db", "shop_data")
}

/// Waits until a standby copy has all writes so far. Replication is asynchronous, so an earlier crash can lose a migration.
pub(crate) fn wait_volume_replicated(bed: &Testbed, service: &str, volume: &str) -> Result<()> {
    let mark = format!("mark-{}", UNIX_EPOCH.elapsed()?.as_nanos());
    let run_on_mark = |command: &str, host: usize| -> Result<String> {
        let host = bed.host(host);
        let data = host.docker(["volume", "inspect", "--format", "{{.Mountpoint}}", volume])?;
        host.tool(&[command, &format!("{}/{mark}", data.trim())])
    };
    let writer = bed.wait_host_of(service, TIMEOUT)?;
    run_on_mark("touch", writer)?;
    wait_for("the standby copy to catch up", TIMEOUT, || {
        run_on_mark("ls", bed.wait_standby(volume, writer, TIMEOUT)?)
    })
    .map(drop)
}

fn get(bed: &Testbed, host: usize, name: &str) -> Result<String> {
    let pid = bed.host(host).engine_pid()?;
    let (status, body) = load::get(
        pid,
        SocketAddr::new(bed.host(host).address().parse()?, worker::PORT),
        name,
        "/",
    )?;
    ensure!(status.contains("200"), "{status}: {body}");
    Ok(body.trim().to_owned())
}

fn release_migrations(bed: &Testbed) -> Result<()> {
    for (host, container) in bed.running("shop_web.predeploy").containers() {
        bed.host(host).exec(&container.id, "touch /tmp/go")?;
    }
    Ok(())
}

/// Lets migrations run, and waits until twenty requests to each running host all succeed, with exactly these pages.
fn wait_pages(bed: &Testbed, name: &str, expected: &[&str]) -> Result<()> {
    wait_for(&format!("the pages {expected:?}"), TIMEOUT, || {
        release_migrations(bed)?;
        let requests = bed.running_hosts().repeat(20).into_iter().map(|host| get(bed, host, name));
        let pages: BTreeSet<String> = requests.collect::<Result<_>>()?;
        require(pages.iter().eq(expected), format!("{pages:?}"))
    })
}
