//! The scripts for a release, its formula and its installation, with shell scripts in place of the binaries and the build tools.
//! No host is started.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use tests::{run, secs};

const PACKAGING: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../node/cli/packaging");
const MDBOOK: &str = r#"mkdir -p "$2/target/book"; echo manual >"$2/target/book/index.html""#;
const ARCHITECTURE: &str = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };

fn write_script(path: &Path, body: &str) -> Result<()> {
    fs::create_dir_all(path.parent().context("no directory")?)?;
    fs::write(path, format!("#!/bin/sh\n{body}\n"))?;
    Ok(fs::set_permissions(path, fs::Permissions::from_mode(0o755))?)
}

/// Returns the command that packages two scripts into `release`. The first passes the smoke test's commands on to `node`.
fn prepare_build(dir: &Path, release: &Path, node: &Path, simulator: &str) -> Result<Command> {
    let shoal = format!(
        r#"case $1 in manual) touch "$2/shoal.1" ;; --version | completion) echo shoal 9.9.9 ;; *) exec '{}' "$@" ;; esac"#,
        node.display()
    );
    write_script(&dir.join("shoal"), &shoal)?;
    write_script(&dir.join("shoal-simulate"), simulator)?;
    write_script(&dir.join("mdbook"), MDBOOK)?;
    let mut build = Command::new(format!("{PACKAGING}/build-release"));
    build.arg(release).arg(format!("{ARCHITECTURE}={}/shoal", dir.display()));
    build.env("MDBOOK", dir.join("mdbook"));
    Ok(build)
}

fn expect_refusal(build: &mut Command, release: &Path, cause: &str) -> Result<()> {
    let output = run::run(build, b"", secs(180))?;
    ensure!(!output.status.success() && output.stderr.contains(cause), "{output:?}");
    ensure!(fs::read_dir(release)?.next().is_none(), "something was packaged: {output:?}");
    Ok(())
}

#[test]
fn binaries_that_fail_the_smoke_test_are_not_packaged() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let release = dir.path().join("release");
    let shoal = tests::shoal::find_binary().context("no shoal binary")?;
    for (node, simulator, cause) in [
        (Path::new("/bin/false"), "true", "a node has exited"),
        (&shoal, "false", "the simulation has failed"),
        (&shoal, "echo trace $$", "different traces"),
    ] {
        let mut build = prepare_build(dir.path(), &release, node, simulator)?;
        expect_refusal(&mut build, &release, cause)?;
    }
    Ok(())
}

#[test]
fn no_release_is_built_for_publication_unless_the_long_tests_and_the_wireguard_test_pass()
-> Result<()> {
    let dir = tempfile::tempdir()?;
    let [script, release, tools] =
        ["node/cli/packaging/build-release", "release", "bin"].map(|name| dir.path().join(name));
    write_script(&script, &fs::read_to_string(format!("{PACKAGING}/build-release"))?)?;
    // The script asks for the standard library's directory and for glibc's minor version.
    write_script(&tools.join("rustc"), "echo /")?;
    for machine in ["x86_64", "aarch64"] {
        write_script(&tools.join(format!("{machine}-linux-gnu-gcc")), "echo 36")?;
        write_script(&tools.join(format!("qemu-{machine}")), "false")?;
    }
    write_script(&tools.join("cargo-zigbuild"), "false")?;
    let mut build = Command::new(script);
    build.arg(&release).env("PATH", format!("{}:{}", tools.display(), std::env::var("PATH")?));
    fs::create_dir(&release)?;
    expect_refusal(&mut build, &release, "cannot find zig")?;
    write_script(&tools.join("cargo-zigbuild"), r#"[ "$1" = zig ]"#)?;
    for (failing, cause) in [
        ("--long", "the long tests have not passed"),
        ("--kernel", "the WireGuard test has not passed"),
    ] {
        write_script(&dir.path().join("tests/run"), &format!(r#"[ "$*" != {failing} ]"#))?;
        expect_refusal(&mut build, &release, cause)?;
    }
    Ok(())
}

#[test]
fn a_release_is_installed_from_a_server_unless_it_is_damaged() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let [binary, release, destination] =
        ["shoal", "the release", "the bin"].map(|name| dir.path().join(name));
    let shoal = tests::shoal::find_binary().context("no shoal binary")?;
    let mut build = prepare_build(dir.path(), &release, &shoal, "echo simulator")?;
    for mac in ["macos-arm64", "macos-amd64"] {
        write_script(&dir.path().join(mac), &format!("echo {mac}"))?;
        build.arg(format!("{mac}={}", dir.path().join(mac).display()));
    }
    run::succeed(&mut build, b"", secs(180))?;
    let checksums = fs::read_to_string(release.join("SHA256SUMS"))?;
    ensure!(checksums.contains(&format!("_{ARCHITECTURE}.deb")), "{checksums}");
    ensure!(checksums.contains("shoal-9.9.9-manual.tar.gz"), "{checksums}");
    // `shoal node upgrade` selects a host's archive by this ending.
    ensure!(checksums.matches(&format!("{ARCHITECTURE}.tar.gz")).count() == 1, "{checksums}");
    install_on_macs(dir.path(), &release)?;
    check_formula(&release, &checksums)?;

    let listener = TcpListener::bind("127.0.0.1:0")?;
    let (url, served) = (format!("http://{}/", listener.local_addr()?), release.clone());
    std::thread::spawn(move || {
        listener.incoming().try_for_each(|client| respond(&client?, &served))
    });
    let install = |url: &str| {
        let mut command = Command::new("sh");
        command.arg(release.join("install.sh")).arg("--client").arg(&destination).arg(url);
        run::run(command.env("no_proxy", "*"), b"", secs(60))
    };
    let output = install(&url)?;
    ensure!(output.status.success() && output.stdout.contains("export PATH="), "{output:?}");
    ensure!(fs::read(destination.join("shoal"))? == fs::read(binary)?);
    ensure!(
        run::tool([&destination.join("shoal-simulate").to_string_lossy()])?.trim() == "simulator"
    );

    fs::remove_dir_all(&destination)?;
    fs::write(release.join(format!("shoal-9.9.9-linux-{ARCHITECTURE}.tar.gz")), "damaged")?;
    for (url, cause) in [
        (format!("{url}missing"), "cannot get"),
        (url.replace("http:", "ftp:"), "not authenticated"),
        (url, "does not match its checksum"),
    ] {
        let output = install(&url)?;
        ensure!(!output.status.success() && output.stderr.contains(cause), "{output:?}");
        ensure!(!destination.exists(), "something was installed from {url}");
    }
    Ok(())
}

/// A mock of `uname` makes the script take this machine for a Mac.
fn install_on_macs(dir: &Path, release: &Path) -> Result<()> {
    let (tools, destination) = (dir.join("mac tools"), dir.join("mac/bin"));
    for (machine, expected) in [("arm64", "macos-arm64"), ("x86_64", "macos-amd64")] {
        let uname =
            format!(r#"if [ "$1" = -s ]; then echo Darwin; else echo Darwin {machine}; fi"#);
        write_script(&tools.join("uname"), &uname)?;
        let mut command = Command::new("sh");
        command.arg(release.join("install.sh")).arg("--client").arg(&destination).arg(release);
        command.env("PATH", format!("{}:{}", tools.display(), std::env::var("PATH")?));
        run::succeed(&mut command, b"", secs(60))?;
        ensure!(fs::read(destination.join("shoal"))? == fs::read(dir.join(expected))?);
        ensure!(fs::read_dir(&destination)?.count() == 1, "more than the client was installed");
    }
    Ok(())
}

/// Leaves the client for amd64 damaged.
fn check_formula(release: &Path, checksums: &str) -> Result<()> {
    const URL: &str = "https://example.org/v9.9.9";
    let generate = |url: &str| {
        let mut command = Command::new(format!("{PACKAGING}/build-formula"));
        run::run(command.arg(release).arg(url), b"", secs(60))
    };
    let output = generate(&format!("{URL}/"))?;
    ensure!(output.status.success() && output.stdout.contains("version \"9.9.9\""), "{output:?}");
    for (block, architecture) in [("on_arm", "arm64"), ("on_intel", "amd64")] {
        let archive = format!("shoal-client-9.9.9-{architecture}-macos.tar.gz");
        let line = checksums.lines().find(|line| line.ends_with(&archive));
        let checksum = &line.context("the client has no checksum")?[..64];
        let expected =
            format!("{block} do\n    url \"{URL}/{archive}\"\n    sha256 \"{checksum}\"");
        ensure!(output.stdout.contains(&expected), "{output:?}");
    }

    fs::write(release.join("shoal-client-9.9.9-amd64-macos.tar.gz"), "damaged")?;
    for (url, cause) in [
        ("http://example.org", "does not begin with https://"),
        ("https://example.org/#{version}", "must be percent-encoded"),
        (URL, "does not match its checksum"),
    ] {
        let output = generate(url)?;
        ensure!(!output.status.success() && output.stderr.contains(cause), "{output:?}");
        ensure!(output.stdout.is_empty(), "{output:?}");
    }
    Ok(())
}

fn respond(mut client: &TcpStream, directory: &Path) -> Result<()> {
    let lines = BufReader::new(client).lines().map_while(Result::ok);
    let head = Vec::from_iter(lines.take_while(|line| !line.is_empty())).join(" ");
    let path = head.split(' ').nth(1).context("no request")?;
    let (status, body) = match fs::read(directory.join(path.trim_start_matches('/'))) {
        Ok(body) => ("200 OK", body),
        Err(_) => ("404 Not Found", Vec::new()),
    };
    write!(client, "HTTP/1.0 {status}\r\n\r\n")?;
    Ok(client.write_all(&body)?)
}
