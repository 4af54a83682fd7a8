//! Follows docs/guides/recipes.md with the files in docs/examples: the web application, WordPress, two servers and staging.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tests::acme_ca::AcmeCa;
use tests::{
    Options, Testbed, postgres, recipe_image, require, run, secs, wait_for, wait_for_text,
};

use crate::example::wait_volume_replicated;
use crate::patroni::shell;
use crate::tutorial::{blocks, run_console, section};

pub(crate) const PAGE: &str = include_str!("../../../docs/guides/recipes.md");
pub(crate) const EXAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/examples");
const DOCKERFILE: &str = include_str!("../../../docs/examples/web/Dockerfile");

const TIMEOUT: Duration = secs(180);
const SERVERS: [usize; 3] = [0, 1, 2];
/// Compressing a backup of an image is expensive, and the servers have the large layers anyway.
const NO_IMAGE_BACKUPS: &str = "--backup-images=false";
const POSTGRES: &str = "postgres:18-alpine";
const SHOP: &str = "shop.example.com";
const STAGING: &str = "staging.example.com";
const BLOG: &str = "blog.example.com";

#[test]
fn the_web_application_migrates_and_keeps_its_orders_through_a_crash() -> Result<()> {
    let (mut bed, ca) = start_with_https(4, SERVERS.len())?;
    prepare_web_application(&bed, SERVERS.len())?;
    expect_no_warning(&follow(&bed, "A web application")?)?;
    wait_for_text("no orders", TIMEOUT, || Ok(ca.get(bed.host(1).address(), SHOP)?.text))?;
    post(&bed, SHOP, "/", "item=tea")?;
    wait_for_text("tea: shipped", TIMEOUT, || get(&bed, SHOP, "/"))?;

    let schema = fs::read_to_string(format!("{EXAMPLES}/web/schema.sql"))?;
    let path = bed.directory().join("project/schema.sql");
    let containers = || &bed.running("shop_web").ids() | &bed.running("shop_worker").ids();
    let before = containers();
    fs::write(&path, format!("{schema}select 1 / 0;"))?;
    in_project(&bed, "shoal deploy --yes || code=$?; test \"$code\" = 3")?;
    ensure!(containers() == before, "a container was replaced although the migration has failed");

    fs::write(&path, format!("{schema}update orders set item = upper(item);"))?;
    expect_no_warning(&in_project(&bed, "shoal deploy --yes")?)?;
    wait_for_text("TEA: shipped", TIMEOUT, || get(&bed, SHOP, "/"))?;
    wait_for("the new version to replace the old", TIMEOUT, || {
        require(containers().is_disjoint(&before), "an old container runs")
    })?;

    wait_volume_replicated(&bed, "shop_db", "shop_data")?;
    let writer = bed.wait_host_of("shop_db", TIMEOUT)?;
    bed.crash(writer)?;
    wait_for_text("TEA: shipped", TIMEOUT, || get(&bed, SHOP, "/"))?;
    wait_for("an order to be accepted", TIMEOUT, || post(&bed, SHOP, "/", "item=cake"))?;
    wait_for_text("cake: shipped", TIMEOUT, || get(&bed, SHOP, "/"))?;
    bed.done()
}

#[test]
fn wordpress_keeps_a_post_and_an_upload_through_crashes() -> Result<()> {
    const INSTALLATION: &str = "weblog_title=Recipes&user_name=admin&admin_email=admin@example.com\
        &admin_password=correct-horse&admin_password2=correct-horse";
    let (mut bed, ca) = start_with_https(4, SERVERS.len())?;
    let servers = &bed.hosts()[..SERVERS.len()];
    recipe_image::load_wordpress(&bed, servers, "wordpress:apache")?;
    recipe_image::load_mariadb(&bed, servers, "mariadb:10.11")?;
    copy_example(&bed, "wordpress")?;
    expect_no_warning(&follow(&bed, "WordPress")?)?;

    wait_for_text("weblog_title", TIMEOUT, || get(&bed, BLOG, "/wp-admin/install.php?step=1"))?;
    let page = post(&bed, BLOG, "/wp-admin/install.php?step=2", INSTALLATION)?;
    ensure!(page.contains("Success!"), "{page}");
    let article = [("post_status", "publish"), ("post_content", "Three servers")];
    let id = call_wordpress(&bed, "wp.newPost", &article, "<string>([0-9]+)</string>")?;
    let file = [("name", "menu.txt"), ("type", "text/plain"), ("bits", "Tea and cake")];
    // The scheme shows that WordPress knows about HTTPS.
    let upload = call_wordpress(&bed, "wp.uploadFile", &file, "https://[a-z.]+(/[^<]*menu.txt)")?;
    wait_for_text("Three servers", TIMEOUT, || Ok(ca.get(bed.host(1).address(), BLOG)?.text))?;

    for service in ["blog_db", "blog_wordpress"] {
        wait_volume_replicated(&bed, "blog_db", "blog_data")?;
        wait_volume_replicated(&bed, "blog_wordpress", "blog_files")?;
        let host = bed.wait_host_of(service, TIMEOUT)?;
        bed.crash(host)?;
        wait_for_text("Three servers", TIMEOUT, || get(&bed, BLOG, &format!("/?p={id}")))?;
        wait_for_text("Tea and cake", TIMEOUT, || get(&bed, BLOG, &upload))?;
        bed.restart(host)?;
        bed.wait_members(&SERVERS, TIMEOUT)?;
    }
    bed.done()
}

#[test]
fn with_two_servers_the_database_waits_for_its_host_or_for_the_command() -> Result<()> {
    let flags = vec![NO_IMAGE_BACKUPS.to_owned()];
    let mut bed = Testbed::cluster_with(Options { flags, ..Options::hosts(2) })?;
    postgres::load_like_official(&bed, POSTGRES)?;
    copy_example(&bed, "web")?;
    fs::write(bed.directory().join("project/.env"), format!("DOMAIN={SHOP}\nDB_PASSWORD=horse\n"))?;
    in_project(&bed, "shoal deploy --yes db")?;

    wait_volume_replicated(&bed, "shop_db", "shop_data")?;
    let writer = bed.wait_host_of("shop_db", TIMEOUT)?;
    let standby = 1 - writer;
    let expect_waiting = |bed: &Testbed| -> Result<()> {
        bed.wait_state(standby, writer, "down", TIMEOUT)?;
        let command = format!("shoal volume force-promote shop_data --node h{standby}");
        bed.wait_output(standby, &["status"], &command, TIMEOUT)?;
        bed.running_on(&[standby], "shop_db").is_exactly(0)
    };
    bed.partition(&[&[0], &[1]])?;
    expect_waiting(&bed)?;
    query(&bed, writer, "create table if not exists written_alone ()")?;
    bed.heal()?;
    bed.wait_members(&[0, 1], TIMEOUT)?;

    wait_volume_replicated(&bed, "shop_db", "shop_data")?;
    bed.crash(writer)?;
    expect_waiting(&bed)?;
    let console = String::from_iter(blocks(section(PAGE, "Two servers")?, "console"));
    run_console(&bed, standby, &console.replace("h1", &bed.host(standby).name()))?;
    query(&bed, standby, "select from written_alone")?;
    bed.done()
}

/// h0 and h1 are clusters of their own. The page selects one with a context, which needs ssh; `cluster_names` in the CLI's tests
/// covers that.
#[test]
fn staging_has_its_own_data_and_its_file_is_refused_by_production() -> Result<()> {
    const HEADING: &str = "Staging in its own cluster";
    let (mut bed, _ca) = start_with_https(3, 1)?;
    prepare_web_application(&bed, 1)?;
    follow(&bed, "A web application")?;
    let production = bed.running("shop_db").ids();
    copy_example(&bed, "staging")?;
    follow(&bed, "Staging in the same cluster")?;
    for (domain, item) in [(SHOP, "tea"), (STAGING, "cake")] {
        wait_for_text("no orders", TIMEOUT, || get(&bed, domain, "/"))?;
        post(&bed, domain, "/", &format!("item={item}"))?;
        wait_for_text(&format!("{item}: shipped"), TIMEOUT, || get(&bed, domain, "/"))?;
    }
    ensure!(bed.running("shop_db").ids() == production, "staging has restarted production");

    bed.host_mut(1).start_shoal()?;
    bed.host(0).shoal(["cluster", "name", "production"])?;
    bed.host(1).shoal(["cluster", "name", "staging"])?;
    let setting = blocks(section(PAGE, HEADING)?, "yaml").next().context("no setting")?;
    let path = bed.directory().join("project/compose.yaml");
    fs::write(&path, fs::read_to_string(&path)? + setting)?;
    follow(&bed, HEADING)?;
    let deploy = "export COMPOSE_ENV_FILES=staging.env; shoal deploy --yes db";
    let refusal = in_project(&bed, &format!("{deploy} || true"))?;
    ensure!(refusal.contains("belongs to cluster staging"), "{refusal}");
    in_project(&bed, &format!("export SHOAL_HOST={}; {deploy}", bed.host(1).shoal_api().url()))?;
    bed.wait_running_on(&[1], "staging_db", 1, TIMEOUT)?;
    in_project(&bed, "shoal diff db")?;
    bed.done()
}

/// Forms a cluster of the first `servers` hosts. The last host runs the CA, and sends the requests.
fn start_with_https(hosts: usize, servers: usize) -> Result<(Testbed, AcmeCa)> {
    let mut bed = Testbed::up(hosts)?;
    let ca = AcmeCa::start(&bed, hosts - 1)?;
    let ingress = ["--http=:80", "--https=:443", NO_IMAGE_BACKUPS].map(str::to_owned);
    for index in 0..servers {
        bed.host_mut(index).shoal_settings().flags = [&ca.flags()[..], &ingress].concat();
    }
    bed.shoal_up(servers)?;
    let addresses = Vec::from_iter((0..servers).map(|index| bed.host(index).address()));
    for domain in [SHOP, STAGING, BLOG] {
        ca.set_dns(domain, &addresses)?;
    }
    Ok((bed, ca))
}

/// Adds the files of a directory in docs/examples to the project.
fn copy_example(bed: &Testbed, name: &str) -> Result<()> {
    let project = bed.directory().join("project");
    run::tool(["cp", "-RT", &format!("{EXAMPLES}/{name}"), &project.to_string_lossy()]).map(drop)
}

/// The hosts reach no package repository, so the packages of the Dockerfile's `RUN` line go into its base image.
fn prepare_web_application(bed: &Testbed, servers: usize) -> Result<()> {
    let find = |instruction: &str| {
        let line = DOCKERFILE.lines().find_map(|line| line.strip_prefix(instruction));
        line.with_context(|| format!("the Dockerfile lacks {instruction}"))
    };
    let (base, install) = (find("FROM ")?, find("RUN ")?);
    let (_, packages) = install.split_once("--no-install-recommends").context("no packages")?;
    let packages = Vec::from_iter(packages.split_whitespace());
    recipe_image::load_base(bed, &bed.hosts()[..servers], base, &packages)?;
    postgres::load_like_official(bed, POSTGRES)?;
    copy_example(bed, "web")?;
    let dockerfile = DOCKERFILE.replace(&format!("RUN {install}\n"), "");
    Ok(fs::write(bed.directory().join("project/Dockerfile"), dockerfile)?)
}

/// Runs a script on h0 in the project's directory, and returns both of its outputs.
fn in_project(bed: &Testbed, script: &str) -> Result<String> {
    shell(bed, &format!("cd project; exec 2>&1; {script}"))
}

/// Runs the commands in the `console` blocks of a section, each once.
fn follow(bed: &Testbed, heading: &str) -> Result<String> {
    let lines = blocks(section(PAGE, heading)?, "console").flat_map(str::lines);
    let commands = Vec::from_iter(lines.filter_map(|line| line.strip_prefix("$ ")));
    ensure!(!commands.is_empty(), "the section '{heading}' has no commands");
    in_project(bed, &commands.join("\n"))
}

fn expect_no_warning(output: &str) -> Result<()> {
    require(!output.lines().any(|line| line.trim_start().starts_with("warning: ")), output)
}

fn get(bed: &Testbed, domain: &str, path: &str) -> Result<String> {
    request(bed, domain, path, &["--max-time", "15"])
}

fn post(bed: &Testbed, domain: &str, path: &str, body: &str) -> Result<String> {
    request(bed, domain, path, &["--max-time", "120", "--data-raw", body])
}

/// Sends a request over HTTPS to the first server that is up. Unlike [`AcmeCa::get`], it does not verify the certificate.
fn request(bed: &Testbed, domain: &str, path: &str, options: &[&str]) -> Result<String> {
    let hosts = bed.running_hosts();
    let (server, client) = hosts.first().zip(hosts.last()).context("no host is running")?;
    let resolve = format!("{domain}:443:{}", bed.host(*server).address());
    let url = format!("https://{domain}{path}");
    let curl = ["curl", "-sS", "--fail-with-body", "--insecure", "--resolve", &resolve, &url];
    let output = bed.host(*client).run(&[&curl[..], options].concat(), TIMEOUT)?;
    ensure!(output.status.success(), "{url}: {}{}", output.stderr, output.stdout);
    Ok(output.stdout)
}

/// Calls a method of WordPress's XML-RPC API as the administrator, and returns the pattern's first group in the response.
fn call_wordpress(
    bed: &Testbed,
    method: &str,
    fields: &[(&str, &str)],
    pattern: &str,
) -> Result<String> {
    let members = String::from_iter(fields.iter().map(|(name, value)| {
        format!("<member><name>{name}</name><value><string>{value}</string></value></member>")
    }));
    let content = format!("<struct>{members}</struct>");
    let values =
        ["<int>1</int>", "<string>admin</string>", "<string>correct-horse</string>", &content];
    let params = values.map(|value| format!("<param><value>{value}</value></param>")).concat();
    let call = format!(
        "<methodCall><methodName>{method}</methodName><params>{params}</params></methodCall>"
    );
    let response = post(bed, BLOG, "/xmlrpc.php", &call)?;
    let found = regex_lite::Regex::new(pattern)?.captures(&response);
    Ok(found.with_context(|| format!("{method}: {response}"))?[1].to_owned())
}

/// Repeats a statement until the database on this host accepts it.
fn query(bed: &Testbed, host: usize, sql: &str) -> Result<()> {
    let psql = format!("psql -U postgres -c '{sql}'");
    wait_for(&format!("`{sql}` to succeed on h{host}"), TIMEOUT, || {
        let running = bed.running_on(&[host], "shop_db");
        let (_, container) = running.first()?;
        bed.host(host).exec(&container.id, &psql).map(drop)
    })
}
