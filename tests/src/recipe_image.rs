//! Images of Debian's packages, which stand in for the images of the recipes in docs/examples and for those of popular
//! applications. Their entry points and configuration are in tests/images.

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
const POSTGRES_PATH: &str = "PATH=/usr/lib/postgresql/17/bin:/usr/bin:/bin";

/// Fills the empty directory `$0` with the users, and with the files in `$1` unless that is empty. `postgres` and `redis` have the
/// same id, so that each of them owns `/data`.
const WRITE_TOP_LAYER: &str = r#"
    cd "$0"; mkdir -m 755 etc data; mkdir -m 1777 tmp; chown 70:70 data
    printf '%s\n' root:x:0:0::/root:/bin/sh postgres:x:70:70::/tmp:/bin/sh redis:x:70:70::/tmp:/bin/sh \
        www-data:x:33:33::/tmp:/bin/sh mysql:x:999:999::/tmp:/bin/sh nobody:x:65534:65534::/tmp:/bin/sh \
        git:x:1000:1000::/data/git:/bin/sh rabbitmq:x:998:998::/var/lib/rabbitmq:/bin/sh >etc/passwd
    printf '%s\n' root:x:0: postgres:x:70: www-data:x:33: mysql:x:999: nogroup:x:65534: git:x:1000: rabbitmq:x:998: >etc/group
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
    let config = json!({ "Cmd": ["sh"], "Env": [POSTGRES_PATH], "User": "postgres" });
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

/// Loads PostgreSQL into all engines, configured like the official image.
pub fn load_postgres(bed: &Testbed, name: &str) -> Result<()> {
    let packages = platform::unpacked("databases-13")?;
    let mut config = configure_server(&["postgres"], "/var/lib/postgresql/data");
    config["Env"] = json!([POSTGRES_PATH, "PGDATA=/var/lib/postgresql/data", "PGHOST=/tmp"]);
    config["StopSignal"] = json!("SIGINT");
    Contents { name, packages, files: Some("postgres"), config }.load(bed, bed.hosts())
}

/// Loads Gitea into all engines, configured like the official image.
pub fn load_gitea(bed: &Testbed, name: &str) -> Result<()> {
    let mut config = configure_server(&["gitea", "web"], "/data");
    config["Env"] = json!([PATH, "GITEA_CUSTOM=/data/gitea", "GITEA_WORK_DIR=/data/gitea"]);
    // The hooks of a repository need `env` and Bash.
    let packages = unpack(&["git", "bash", "coreutils"])?;
    let contents = Contents { name, packages, files: Some("gitea"), config };
    contents.load_with_programs(bed, bed.hosts(), &["gitea"])
}

/// Loads Miniflux into all engines, configured like the official image.
pub fn load_miniflux(bed: &Testbed, name: &str) -> Result<()> {
    let variables = [PATH, "LISTEN_ADDR=0.0.0.0:8080"];
    let config = json!({ "Cmd": ["miniflux"], "Env": variables, "User": "65534" });
    let contents = Contents { name, packages: unpack(&["libc6"])?, files: None, config };
    contents.load_with_programs(bed, bed.hosts(), &["miniflux"])
}

/// Loads RabbitMQ with its management plugin into all engines, configured like the official image.
pub fn load_rabbitmq(bed: &Testbed, name: &str) -> Result<()> {
    let packages = unpack(&["rabbitmq-server"])?;
    let mut config = configure_server(&["rabbitmq-server"], "/var/lib/rabbitmq");
    let path = "PATH=/usr/lib/rabbitmq/bin:/usr/bin:/bin";
    config["Env"] = json!([path, "LANG=C.UTF-8", "RABBITMQ_LOGS=-", "RABBITMQ_LOG_BASE=/tmp"]);
    Contents { name, packages, files: Some("rabbitmq"), config }.load(bed, bed.hosts())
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
        self.load_with_programs(bed, hosts, &[])
    }

    /// Also puts these programs of tests/images/install-program into `/usr/bin`.
    fn load_with_programs(self, bed: &Testbed, hosts: &[Host], programs: &[&str]) -> Result<()> {
        let directory = bed.directory().join("packed");
        let top = directory.join("top").display().to_string();
        fs::create_dir_all(&top)?;
        for program in programs {
            let mut installer = Command::new(format!("{FILES}/install-program"));
            let path = run::succeed(installer.arg(program), b"", secs(600))?;
            run::tool(["install", "-D", path.trim(), &format!("{top}/usr/bin/{program}")])?;
        }
        let files = self.files.map(|name| format!("{FILES}/{name}")).unwrap_or_default();
        run::tool(["sh", "-ec", WRITE_TOP_LAYER, &top, &files])?;
        let busybox = image::make_tarball(&directory)?;
        let (packages, additions) = (directory.join("packages.tar"), directory.join("top.tar"));
        for (root, layer) in [(self.packages, &packages), (top, &additions)] {
            let mut tar = Command::new("tar");
            tar.args(["--numeric-owner", "-C", &root, "-cf"]).arg(layer).arg(".");
            run::succeed(&mut tar, b"", secs(180))?;
        }
        let images = [(self.name, self.config)];
        let archive =
            image::write_archive(&directory, &[&busybox, &packages, &additions], &images)?;
        for host in hosts {
            image::load(&host.engine(), &archive)?;
        }
        fs::remove_dir_all(&directory)?;
        Ok(())
    }
}
