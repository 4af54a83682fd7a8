//! Images of Debian's packages, which stand in for the images of the recipes in docs/examples. Their entry points and
//! configuration are in tests/images.

use std::fs;
use std::process::Command;

use anyhow::Result;
use serde_json::{Value, json};

use crate::host::Host;
use crate::testbed::Testbed;
use crate::wait::secs;
use crate::{image, platform, run};

/// PostgreSQL, Patroni, etcd and Redis.
pub const IMAGE: &str = "shoal/databases:1";

const FILES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/images");
const PATH: &str = "PATH=/usr/sbin:/usr/bin:/bin";

/// Fills the empty directory `$0` with the users, and with the files in `$1` unless that is empty. `postgres` and `redis` have the
/// same id, so that each of them owns `/data`.
const WRITE_TOP_LAYER: &str = r#"
    cd "$0"; mkdir -m 755 etc data; mkdir -m 1777 tmp; chown 70:70 data
    printf '%s\n' root:x:0:0::/root:/bin/sh postgres:x:70:70::/tmp:/bin/sh redis:x:70:70::/tmp:/bin/sh \
        www-data:x:33:33::/tmp:/bin/sh mysql:x:999:999::/tmp:/bin/sh nobody:x:65534:65534::/tmp:/bin/sh >etc/passwd
    printf '%s\n' root:x:0: postgres:x:70: www-data:x:33: mysql:x:999: nogroup:x:65534: >etc/group
    [ -z "$1" ] || cp -R "$1/." .
    chmod -R go+rX ."#;

/// The parts of an image besides busybox and the users.
struct Contents<'a> {
    name: &'a str,
    /// The directory of the unpacked packages.
    packages: String,
    /// A directory in tests/images.
    files: Option<&'a str>,
    config: Value,
}

/// Builds [`IMAGE`] from the packages that tests/run has unpacked, and loads it into all engines.
pub fn load(bed: &Testbed) -> Result<()> {
    let path = "PATH=/usr/lib/postgresql/17/bin:/usr/bin:/bin";
    let config = json!({ "Cmd": ["sh"], "Env": [path], "User": "postgres" });
    let packages = platform::unpacked("databases-13")?;
    Contents { name: IMAGE, packages, files: None, config }.load(bed, bed.hosts())
}

/// Loads a base image in which these packages are already installed.
pub fn load_base(bed: &Testbed, hosts: &[Host], name: &str, packages: &[&str]) -> Result<()> {
    let config = json!({ "Cmd": ["sh"], "Env": [PATH] });
    Contents { name, packages: unpack(packages)?, files: None, config }.load(bed, hosts)
}

/// Loads WordPress with Apache, configured like the official image.
pub fn load_wordpress(bed: &Testbed, hosts: &[Host], name: &str) -> Result<()> {
    let packages = unpack(&["wordpress", "wordpress-theme-twentytwentythree", "php-xml"])?;
    let config = configure_server(&["apache2", "-DFOREGROUND"], "/var/www/html");
    Contents { name, packages, files: Some("wordpress"), config }.load(bed, hosts)
}

/// Loads MariaDB, configured like the official image.
pub fn load_mariadb(bed: &Testbed, hosts: &[Host], name: &str) -> Result<()> {
    let packages = unpack(&["mariadb-server"])?;
    let config = configure_server(&["mariadbd"], "/var/lib/mysql");
    Contents { name, packages, files: Some("mariadb"), config }.load(bed, hosts)
}

/// Loads an image of these packages into all engines. It runs `start` from the directory `files` in tests/images.
pub(crate) fn load_server(bed: &Testbed, name: &str, packages: &[&str], files: &str) -> Result<()> {
    let config = json!({ "Cmd": ["/start"], "Env": [PATH], "StopSignal": "SIGKILL" });
    Contents { name, packages: unpack(packages)?, files: Some(files), config }
        .load(bed, bed.hosts())
}

/// Returns a directory with these packages and their dependencies. The first call downloads them into the cache.
pub fn unpack(packages: &[&str]) -> Result<String> {
    let mut command = Command::new(format!("{FILES}/unpack"));
    Ok(run::succeed(command.args(packages), b"", secs(600))?.trim().to_owned())
}

fn configure_server(command: &[&str], volume: &str) -> Value {
    json!({ "Entrypoint": ["/start"], "Cmd": command, "Env": [PATH], "Volumes": { volume: {} } })
}

impl Contents<'_> {
    fn load(self, bed: &Testbed, hosts: &[Host]) -> Result<()> {
        let directory = bed.directory().join("packed");
        let top = directory.join("top").display().to_string();
        fs::create_dir_all(&top)?;
        let files = self.files.map(|name| format!("{FILES}/{name}")).unwrap_or_default();
        run::tool(["sh", "-ec", WRITE_TOP_LAYER, &top, &files])?;
        let busybox = image::make_tarball(&directory)?;
        let (programs, additions) = (directory.join("programs.tar"), directory.join("top.tar"));
        for (root, layer) in [(self.packages, &programs), (top, &additions)] {
            let mut tar = Command::new("tar");
            tar.args(["--numeric-owner", "-C", &root, "-cf"]).arg(layer).arg(".");
            run::succeed(&mut tar, b"", secs(180))?;
        }
        let images = [(self.name, self.config)];
        let archive =
            image::write_archive(&directory, &[&busybox, &programs, &additions], &images)?;
        for host in hosts {
            image::load(&host.engine(), &archive)?;
        }
        fs::remove_dir_all(&directory)?;
        Ok(())
    }
}
