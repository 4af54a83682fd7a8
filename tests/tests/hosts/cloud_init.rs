//! The cloud-init file of docs/guides/recipes.md is valid, and installs a first server and one that joins it.
//!
//! cloud-init only validates the file. The test writes its files and runs its commands on hosts with systemd.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use tests::{Host, Options, Testbed, recipe_image, run, secs, wait_for};

const USER_DATA: &str = include_str!("../../../docs/examples/cloud-init/user-data.yaml");
const PACKAGING: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../node/cli/packaging");
const TIMEOUT: Duration = secs(180);
/// Where each host serves the release to itself. The install script accepts plain HTTP only on this address.
const FILE_SERVER: &str = "127.0.0.1:8080";

/// Packs the binary `$1` and the packaging files in `$2` as a release in the new directory `$0`.
const PACK_RELEASE: &str = r#"
    name="shoal-0-linux-$(dpkg --print-architecture)"
    mkdir -p "$0/$name"
    strip -o "$0/$name/shoal" "$1"
    cd "$0"
    cp "$2/shoal.service" "$2/shoal.toml" "$name"
    cp "$2/install.sh" .
    tar -I 'gzip -1' -cf "$name.tar.gz" --remove-files "$name"
    sha256sum "$name.tar.gz" >SHA256SUMS"#;

#[derive(Deserialize)]
struct CloudConfig {
    write_files: Vec<WrittenFile>,
    runcmd: Vec<String>,
}

#[derive(Deserialize)]
struct WrittenFile {
    path: String,
    permissions: String,
    content: String,
}

#[test]
fn the_user_data_starts_a_cluster_and_joins_a_server_to_it() -> Result<()> {
    let bed = Testbed::with(Options { systemd: true, ..Options::hosts(2) })?;
    let release = pack_release(&bed)?;
    let first = bed.host(0);
    let (network, _) = first.address().rsplit_once('.').context("no IPv4 address")?;
    // No service has a domain, so the CA is never asked for a certificate.
    let user_data = USER_DATA
        .replace("10.0.0.2", first.address())
        .replace("10.0.0.0/16", &format!("{network}.0/24"))
        .replace("\"letsencrypt\"", &format!("\"https://{FILE_SERVER}/acme\""))
        .replace("https://files.example.com/shoal", &format!("http://{FILE_SERVER}"));
    validate(USER_DATA)?;

    let joins = |line: &str| line.contains("join =") || line.contains("token =");
    let alone = Vec::from_iter(user_data.lines().filter(|line| !joins(line)));
    apply(first, &alone.join("\n"), &release)?;
    bed.wait_members(&[0], TIMEOUT)?;

    let token = first.shoal(["token", "--single-use"])?;
    apply(bed.host(1), &user_data.replace("TOKEN", token.trim()), &release)?;
    bed.wait_members(&[0, 1], TIMEOUT)?;
    wait_for("the new server to accept HTTPS", TIMEOUT, || {
        bed.host(1).tool(&["sh", "-c", "ss --no-header --listening --tcp 'sport = :443' | grep ."])
    })?;
    bed.done()
}

fn pack_release(bed: &Testbed) -> Result<PathBuf> {
    let release = bed.directory().join("release");
    let binary = tests::shoal::find_binary().context("no shoal binary")?;
    let mut command = Command::new("sh");
    command.args(["-ec", PACK_RELEASE]).arg(&release).arg(binary).arg(PACKAGING);
    run::succeed(&mut command, b"", TIMEOUT)?;
    Ok(release)
}

/// Runs a program of Debian's cloud-init package without a network. Its last argument is a file with the user data.
fn run_on_file(argv: &[&str], user_data: &str) -> Result<String> {
    let root = recipe_image::unpack(&["cloud-init"])?;
    let file = tempfile::NamedTempFile::new_in(&root)?;
    fs::write(file.path(), user_data)?;
    let mut command = Command::new("unshare");
    command.args(["--net", "chroot", &root]).args(argv).arg(file.path().strip_prefix(&root)?);
    run::succeed(&mut command, b"", TIMEOUT)
}

fn validate(user_data: &str) -> Result<()> {
    let printed = run_on_file(&["/usr/bin/cloud-init", "schema", "--config-file"], user_data)?;
    // Deprecations would come first.
    ensure!(printed.starts_with("Valid cloud-config"), "{printed}");
    Ok(())
}

fn apply(host: &Host, user_data: &str, release: &Path) -> Result<()> {
    const TO_JSON: &str =
        "import json, sys, yaml; json.dump(yaml.safe_load(open(sys.argv[1])), sys.stdout)";
    const WRITE: &str = r#"install -D -m "$1" /dev/null "$0"; printf %s "$2" >"$0""#;
    let config: CloudConfig =
        serde_json::from_str(&run_on_file(&["/usr/bin/python3", "-c", TO_JSON], user_data)?)?;

    let directory = release.to_string_lossy();
    let server = ["busybox", "httpd", "-f", "-p", FILE_SERVER, "-h", &directory];
    host.spawn("httpd", &server.map(str::to_owned), &[])?;
    wait_for("the file server", TIMEOUT, || {
        host.tool(&["curl", "--fail", "--silent", &format!("http://{FILE_SERVER}/SHA256SUMS")])
    })?;

    for file in &config.write_files {
        host.tool(&["sh", "-ec", WRITE, &file.path, &file.permissions, &file.content])?;
    }
    let output = host.run(&["sh", "-c", &config.runcmd.join("\n")], TIMEOUT)?;
    ensure!(output.status.success(), "{}: {}{}", host.name(), output.stdout, output.stderr);
    Ok(())
}
