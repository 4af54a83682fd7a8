//! The release script and the install script, with shell scripts in place of the binaries and mdbook. No host is started.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use tests::{run, secs};

const BINARY: &str = "#!/bin/sh\n[ $1 != manual ] || touch \"$2/shoal.1\"\necho shoal 9.9.9\n";
const SIMULATOR: &str = "#!/bin/sh\necho simulator\n";
const MDBOOK: &str =
    "#!/bin/sh\nmkdir -p \"$2/target/book\"\necho manual >\"$2/target/book/index.html\"\n";
const ARCHITECTURE: &str = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };

#[test]
fn a_release_is_installed_from_a_server_unless_it_is_damaged() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let [binary, release, destination] =
        ["shoal", "the release", "the bin"].map(|name| dir.path().join(name));
    fs::write(&binary, BINARY)?;
    fs::write(dir.path().join("shoal-simulate"), SIMULATOR)?;
    fs::set_permissions(&binary, fs::Permissions::from_mode(0o755))?;
    let mdbook = dir.path().join("mdbook");
    fs::write(&mdbook, MDBOOK)?;
    fs::set_permissions(&mdbook, fs::Permissions::from_mode(0o755))?;
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../node/cli/packaging/build-release");
    let target = format!("{ARCHITECTURE}={}", binary.display());
    let mut build = Command::new(script);
    run::succeed(build.arg(&release).arg(target).env("MDBOOK", mdbook), b"", secs(180))?;
    let checksums = fs::read_to_string(release.join("SHA256SUMS"))?;
    ensure!(checksums.contains(&format!("_{ARCHITECTURE}.deb")), "{checksums}");
    ensure!(checksums.contains("shoal-9.9.9-manual.tar.gz"), "{checksums}");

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
    ensure!(output.status.success(), "{output:?}");
    ensure!(fs::read_to_string(destination.join("shoal"))? == BINARY);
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
