//! Follows docs/getting-started.md on three servers with systemd: from a project under Compose through an adoption, a backup, two
//! more hosts and a power cut, and back to Compose.
//!
//! The commands come from the page's `console` blocks, and must print what it shows, where `...` stands for any text. The test
//! prints a transcript, from which the page's output is taken. The functions at the end also serve the tests of other pages.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use regex_lite::Regex;
use tests::image::{self, BUSYBOX};
use tests::{
    Host, Options, Testbed, postgres, prerequisites, require, run, secs, shoal, wait_for,
    wait_for_text,
};

use crate::example::wait_replicated;
use crate::laptop::MAKE_KEY_AND_COPY_COMPOSE;

const PAGE: &str = include_str!("../../../docs/getting-started.md");
const README: &str = include_str!("../../../README.md");
const TIMEOUT: Duration = secs(90);
/// The page's S3 server.
const ENDPOINT: &str = "https://s3.example.com";
/// This host is never powered off, so it also runs the S3 server and receives the alerts.
const OUTSIDE: usize = 2;
/// These commands change nothing, and are repeated until they print what the page shows, because a reader is slower than the test.
const QUERIES: [&str; 3] = ["shoal status", "shoal volume ls", "'table orders'"];
/// Durations and sizes, ids, and words such as host names, versions and timestamps.
const VARYING: &str = r"(less than a|about a|[0-9.]+) (seconds?|minutes?|s|[KM]iB)\b|\b[0-9a-z]{12}\b|\S*[a-z:.][0-9]\S*";

/// Writes a release of the binary `$1` into `$0/dist`. `$2` is the directory of the packaging files.
const MAKE_RELEASE: &str = r#"
    cd "$0"; mkdir dist archive
    strip -o archive/shoal "$1"
    cp "$2/shoal.toml" "$2/shoal.service" archive
    cp "$2/install.sh" dist
    architecture="$(uname -m | sed 's/x86_64/amd64/; s/aarch64/arm64/')"
    tar -I 'gzip -1' -cf "dist/shoal-0-linux-$architecture.tar.gz" archive
    rm -r archive
    cd dist; sha256sum shoal-* >SHA256SUMS"#;

/// Every host has the images, and compressing their backups would be expensive.
const SET_UP_HOST: &str = "mkdir /etc/shoal; echo 'backup_images = false' >/etc/shoal/shoal.toml";

/// Gives the first server what the page asks for. `$0` is the testbed's directory, and `$1` the URL for alerts.
const SET_UP_SERVER: &str = r#"
    mkdir -p /usr/local/lib/docker/cli-plugins /root/.ssh /root/shop
    ln -s "$0/docker-compose" /usr/local/lib/docker/cli-plugins
    cd /root
    install -m 600 "$0/key" .ssh/key
    cp "$0/ssh_config" .ssh/config
    ln -s "$0/dist" dist
    cp "$0/compose.yaml" shop
    printf 'AWS_ACCESS_KEY_ID=access\nAWS_SECRET_ACCESS_KEY=secret\n' >s3.env
    echo "$1" >ntfy.url"#;

/// Starts an S3 server, and a web server that appends each request's body to `/srv/alerts`. `$0` is the testbed's directory.
const START_OUTSIDE_SERVICES: &str = r#"
    mkdir -p /srv/s3/backups /srv/www/cgi-bin
    printf '%s\n' '#!/bin/sh' 'head -c $CONTENT_LENGTH >>/srv/alerts' 'printf "Content-Type: text/plain\r\n\r\n"' >/srv/www/cgi-bin/topic
    chmod +x /srv/www/cgi-bin/topic
    systemd-run --quiet busybox httpd -f -p 8099 -h /srv/www
    systemd-run --quiet "$0/rclone" serve s3 --config /dev/null --auth-key access,secret --addr :8333 /srv/s3"#;

#[test]
fn the_tutorial_works_as_written() -> Result<()> {
    let mut bed = set_up()?;
    follow(&bed, 0, "Start with Compose")?;
    follow(&bed, 0, "Install shoal")?;
    follow(&bed, 0, "Adopt the project")?;
    follow(&bed, 0, "Back up")?;
    follow(&bed, 0, "Get an alert")?;
    wait_for("one server to be healthy", TIMEOUT, || bed.host(0).shoal(["status", "--check"]))?;

    let database = bed.running("shop_db").ids();
    follow(&bed, 0, "Add two hosts")?;
    ensure!(bed.running("shop_db").ids() == database, "adding hosts has restarted the database");
    // Replication is asynchronous, and a reader takes longer than a round to get to the next step.
    wait_replicated(&bed)?;

    cut_the_power(&mut bed)?;
    follow(&bed, 1, "Cut the power")?;
    let site = format!("http://{}/", bed.host(1).endpoint(8080));
    wait_for("the site", TIMEOUT, || bed.host(2).tool(&["curl", "-sS", "--max-time", "5", &site]))?;
    wait_for_text("h0 is down", TIMEOUT, || bed.host(OUTSIDE).tool(&["cat", "/srv/alerts"]))?;

    bed.restart(0)?;
    bed.wait_members(&[0, 1, 2], TIMEOUT)?;
    bed.wait_output(0, &["volume", "ls"], "in sync", TIMEOUT)?;
    follow(&bed, 0, "Go back to Compose")?;
    for service in ["shop_web", "shop_db"] {
        bed.wait_running(service, 0, TIMEOUT)?;
    }
    bed.done()
}

/// Cuts h0 off a few seconds before it loses power. That shows that its database is fenced, and looks the same to the other hosts.
fn cut_the_power(bed: &mut Testbed) -> Result<()> {
    let running = bed.running_on(&[0], "shop_db");
    let (_, database) = running.first()?;
    bed.partition(&[&[0], &[1, 2]])?;
    wait_for_text("frozen", TIMEOUT, || bed.host(0).shoal(["ps", "--no-trunc", "shop_db"]))
        .context("the database is not fenced")?;
    let refusal = bed.host(0).exec(&database.id, "true").err().context("the database runs")?;
    ensure!(format!("{refusal:#}").contains("paused"), "{refusal:#}");
    bed.crash(0)?;
    bed.heal()
}

fn set_up() -> Result<Testbed> {
    let file = blocks(PAGE, "yaml").next().context("the tutorial has no Compose file")?;
    ensure!(blocks(README, "yaml").eq([file]), "the README has another Compose file");

    let bed = Testbed::with(Options { systemd: true, ..Options::hosts(3) })?;
    let directory = bed.directory();
    let shared = directory.to_string_lossy();
    let binary = shoal::find_binary().context("no shoal binary")?;
    let packaging = concat!(env!("CARGO_MANIFEST_DIR"), "/../node/cli/packaging");
    run::slow_tool(["sh", "-ec", MAKE_RELEASE, &shared, &binary.to_string_lossy(), packaging])?;
    run::tool(["sh", "-ec", MAKE_KEY_AND_COPY_COMPOSE, &shared])?;
    let rclone = prerequisites::find("rclone").context("rclone is not installed")?;
    fs::copy(rclone, directory.join("rclone"))?;
    fs::write(directory.join("compose.yaml"), file)?;
    let alias = |host: &Host| format!("Host {}\n  HostName {}\n", host.name(), host.address());
    let common =
        "Host *\n  IdentityFile ~/.ssh/key\n  StrictHostKeyChecking accept-new\n  LogLevel ERROR\n";
    let aliases = String::from_iter(bed.hosts().iter().map(alias));
    fs::write(directory.join("ssh_config"), aliases + common)?;

    bed.host(OUTSIDE).tool(&["sh", "-ec", START_OUTSIDE_SERVICES, &shared])?;
    postgres::load_like_official(&bed, "postgres:18-alpine")?;
    load_web_server(&bed)?;
    for host in bed.hosts() {
        host.tool(&["sh", "-ec", SET_UP_HOST])?;
    }
    for host in &bed.hosts()[1..] {
        host.serve_openssh(&directory.join("key.pub"))?;
    }
    let topic = format!("http://{}/cgi-bin/topic", bed.host(OUTSIDE).endpoint(8099));
    bed.host(0).tool(&["sh", "-ec", SET_UP_SERVER, &shared, &topic])?;
    Ok(bed)
}

/// The hosts reach no registry, so busybox stands in for nginx.
fn load_web_server(bed: &Testbed) -> Result<()> {
    let (first, archive) = (bed.host(0), bed.directory().join("nginx.tar"));
    first.docker(["create", "--name=base", "--stop-signal=KILL", BUSYBOX, "httpd", "-f"])?;
    first.docker(["commit", "base", "nginx"])?;
    first.docker(["rm", "base"])?;
    first.docker(["save", "--output", &archive.to_string_lossy(), "nginx"])?;
    bed.hosts()[1..].iter().try_for_each(|host| image::load(&host.engine(), &archive))
}

/// Runs the commands of one section as root on a host. Only h0 has the project's directory.
#[expect(clippy::print_stdout, reason = "the transcript is the source of the page's output")]
fn follow(bed: &Testbed, host: usize, heading: &str) -> Result<()> {
    let endpoint = format!("http://{}", bed.host(OUTSIDE).endpoint(8333));
    let console = String::from_iter(blocks(section(PAGE, heading)?, "console"));
    let console = format!("\n{console}").replace("\\\n", "").replace(ENDPOINT, &endpoint);
    ensure!(console.contains("\n$ "), "the section '{heading}' has no commands");
    let directory = if host == 0 { "~/shop" } else { "~" };
    for step in console.split("\n$ ").skip(1) {
        let (command, documented) = step.split_once('\n').unwrap_or((step, ""));
        // A reader answers the question.
        let asks = ["shoal deploy", "shoal down", "shoal node add"]
            .iter()
            .any(|name| command.starts_with(name));
        let answer = if asks { "--yes" } else { "" };
        let script = format!("exec 2>&1; cd {directory}; {command} {answer}");
        let path = "PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
        let attempt = || {
            let argv = ["env", "-i", "HOME=/root", path, "bash", "-c", &script];
            let output = bed.host(host).run(&argv, TIMEOUT * 2)?;
            let printed = output.stdout + &output.stderr;
            ensure!(output.status.success(), "{}: {printed}", output.status);
            expect_excerpts(documented, &printed).map(|()| printed)
        };
        let printed = if QUERIES.iter().any(|query| command.contains(query)) {
            wait_for(&format!("`{command}` to work as documented"), TIMEOUT, attempt)?
        } else {
            attempt().with_context(|| format!("`{command}`"))?
        };
        println!("$ {command}\n{printed}");
    }
    Ok(())
}

/// Checks that a command has printed each part of its documented output, except for white space and [`VARYING`].
fn expect_excerpts(documented: &str, printed: &str) -> Result<()> {
    let varying = Regex::new(VARYING)?;
    let normalise =
        |text: &str| Vec::from_iter(varying.replace_all(text, "#").split_whitespace()).join(" ");
    let text = normalise(printed);
    for excerpt in documented.lines().flat_map(|line| line.split("...")) {
        ensure!(text.contains(&normalise(excerpt)), "`{excerpt}` is missing in:\n{printed}");
    }
    Ok(())
}

/// Returns the tutorial's Compose file with these lines in place of its service `web`.
pub(crate) fn replace_web_service(web: &str) -> Result<String> {
    let file = blocks(PAGE, "yaml").next().context("the tutorial has no Compose file")?;
    let (start, end) =
        file.find("  web:").zip(file.find("  db:")).context("a service is missing")?;
    Ok(format!("{}{web}{}", &file[..start], &file[end..]))
}

/// Runs the commands of a `console` block on a host. Each is retried until it succeeds and its output matches the page,
/// because a reader is slower than this test.
pub(crate) fn run_console(bed: &Testbed, host: usize, console: &str) -> Result<()> {
    let host = bed.host(host);
    let setup = shell_setup(bed, host)?;
    for step in format!("\n{console}").split("\n$ ").skip(1) {
        let (command, documented) = step.split_once('\n').unwrap_or((step, ""));
        let script = format!("{setup}\n{command}");
        wait_for(&format!("`{command}` to work as documented"), TIMEOUT, || {
            let output = host.run(&["sh", "-c", &script], TIMEOUT * 2)?;
            require(output.status.success(), output.stderr)?;
            require(matches_page(command, documented, &output.stdout), output.stdout)
        })?;
    }
    Ok(())
}

/// Compares the parts of the output that do not depend on ids and placement: shoal's table headers, and the HTTP
/// responses without their digits.
fn matches_page(command: &str, documented: &str, printed: &str) -> bool {
    if command.starts_with("curl ") {
        let without_digits = |text: &str| text.trim().replace(|c: char| c.is_ascii_digit(), "");
        return without_digits(documented) == without_digits(printed);
    }
    let is_header = |line: &&str| {
        line.contains("  ") && line.chars().all(|c| c == ' ' || c.is_ascii_uppercase())
    };
    let is_printed = |header: &str| {
        printed.lines().any(|line| line.split_whitespace().eq(header.split_whitespace()))
    };
    !command.starts_with("shoal ") || documented.lines().filter(is_header).all(is_printed)
}

/// Shell commands after which `shoal` and `docker` work as they do for a reader on that host.
pub(crate) fn shell_setup(bed: &Testbed, host: &Host) -> Result<String> {
    Ok(format!(
        "cd '{}'; export DOCKER_HOST='{}'; shoal() {{ '{}' \"$@\"; }}",
        bed.directory().display(),
        host.shoal_api().url(),
        host.shoal_up_argv()?[0],
    ))
}

pub(crate) fn section<'a>(page: &'a str, heading: &str) -> Result<&'a str> {
    page.split("\n## ")
        .find(|section| section.lines().next() == Some(heading))
        .with_context(|| format!("the page has no section '{heading}'"))
}

/// Returns the contents of the fenced code blocks in `language`.
pub(crate) fn blocks<'a>(text: &'a str, language: &'a str) -> impl Iterator<Item = &'a str> {
    let fenced = text.split("```").skip(1).step_by(2);
    fenced.filter_map(move |block| block.strip_prefix(language)?.strip_prefix('\n'))
}
