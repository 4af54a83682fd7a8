//! Follows docs/getting-started.md: deploys its stack file, runs the commands of its `console` blocks, and crashes the
//! host that it says to power off. The installation steps in its `sh` blocks need systemd and are covered by `added`.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tests::image::BUSYBOX;
use tests::{Host, Testbed, require, secs, wait_for};

const PAGE: &str = include_str!("../../../docs/getting-started.md");
/// The stack's public image. The testbed has no registry, so its own busybox stands in.
const IMAGE: &str = "busybox:1.37";
/// The page's name for the host that writes the volume and is powered off.
const WRITER: &str = "h2";
const TIMEOUT: Duration = secs(60);

#[test]
fn the_tutorial_works_as_written() -> Result<()> {
    let mut bed = Testbed::cluster(3)?;
    for host in bed.hosts() {
        host.docker(["tag", BUSYBOX, IMAGE])?;
    }
    let stack = blocks(PAGE, "yaml").next().context("the tutorial has no stack file")?;
    fs::write(bed.directory().join("compose.yaml"), stack)?;

    follow(&bed, 0, "Check the cluster", WRITER)?;
    follow(&bed, 0, "Deploy a stack", WRITER)?;
    bed.wait_running("demo_web", 6, TIMEOUT)?;
    bed.wait_running("demo_files", 1, TIMEOUT)?;
    follow(&bed, 1, "Use the services", WRITER)?;

    let files = bed.running("demo_files");
    let (writer, _) = files.first()?;
    let name = bed.host(writer).name();
    let survivors: Vec<usize> = (0..3).filter(|host| *host != writer).collect();
    // Replication is asynchronous, and a reader takes longer than a round to get to the next step.
    wait_for_standby_copy(&bed, &survivors)?;
    follow(&bed, survivors[0], "Preview a failure", &name)?;

    let untouched = bed.running_on(&survivors, "demo_web").ids();
    bed.crash(writer)?;
    bed.wait_running("demo_web", 6, TIMEOUT)?;
    bed.wait_running("demo_files", 1, TIMEOUT)?;
    follow(&bed, survivors[0], "Power off a host", &name)?;
    ensure!(
        untouched.is_subset(&bed.running("demo_web").ids()),
        "a surviving replica was replaced"
    );

    follow(&bed, survivors[1], "Clean up", &name)?;
    bed.wait_running("demo_web", 0, TIMEOUT)?;
    bed.wait_running("demo_files", 0, TIMEOUT)?;
    bed.done()
}

/// Waits until one of `hosts` has the tutorial's file in its standby copy, and the copy is in sync.
fn wait_for_standby_copy(bed: &Testbed, hosts: &[usize]) -> Result<()> {
    let has_file = |host: &usize| {
        let host = bed.host(*host);
        host.docker(["volume", "inspect", "--format", "{{.Mountpoint}}", "demo_data"])
            .and_then(|path| host.tool(&["test", "-s", &format!("{}/note.txt", path.trim())]))
            .is_ok()
    };
    let check = || require(hosts.iter().any(has_file), "no copy has it");
    wait_for("the file to be replicated", TIMEOUT, check)?;
    bed.wait_copied("demo_data", 1, TIMEOUT)?;
    Ok(())
}

/// Runs the commands of one section on a host, with `writer` in place of [`WRITER`].
fn follow(bed: &Testbed, host: usize, heading: &str, writer: &str) -> Result<()> {
    let section = section(PAGE, heading)?;
    let console: String = blocks(section, "console").map(|block| format!("\n{block}")).collect();
    ensure!(console.contains("\n$ "), "the section '{heading}' has no commands");
    run_console(bed, host, &console.replace(WRITER, writer))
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
