//! Images of programs that write with direct I/O, and the slow disk on which their writes stay in flight for long.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::local_image::LocalImage;
use crate::testbed::Testbed;
use crate::wait::secs;
use crate::{recipe_image, run};

/// Runs tests/images/direct-writer.c.
pub const IMITATION: &str = "shoal/direct-writer:1";
/// Both servers keep their data in `/data`, have stock settings apart from their buffer pool, and provide the client `sql`.
pub const MARIADB: &str = "shoal/mariadb:1";
pub const MYSQL: &str = "shoal/mysql:1";

const FILES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/images");

const START_MYSQL: &str = r#"#!/bin/sh -e
printf '#!/bin/sh\nexec mysql --socket /tmp/sql.sock --batch --skip-column-names "$@"\n' >/bin/sql; chmod +x /bin/sql
[ -d /data/db ] || mysqld --initialize-insecure --user root --datadir /data/db
exec mysqld --user root --datadir /data/db --socket /tmp/sql.sock --innodb-buffer-pool-size 8M
"#;

pub fn load_imitation(bed: &Testbed) -> Result<()> {
    let bin_dir = bed.directory().join("imitation");
    fs::create_dir(&bin_dir)?;
    let program = bin_dir.join("direct-writer");
    let mut compiler = Command::new("cc");
    compiler.args(["-Wall", "-Wextra", "-Werror", "-o"]).arg(&program);
    run::succeed(compiler.arg(format!("{FILES}/direct-writer.c")), b"", secs(120))?;
    let (binaries, start) = ([program].into(), "#!/bin/sh\nexec direct-writer\n");
    let data = BTreeSet::new();
    LocalImage { name: IMITATION, binaries, data, start, bin_dir, stop_signal: "SIGKILL" }.load(bed)
}

pub fn load_mariadb(bed: &Testbed) -> Result<()> {
    recipe_image::load_server(bed, MARIADB, &["mariadb-server"], "stock-mariadb")
}

pub fn load_mysql(bed: &Testbed) -> Result<()> {
    let mut installer = Command::new(format!("{FILES}/install-mysql"));
    let prefix = PathBuf::from(run::succeed(&mut installer, b"", secs(600))?.trim());
    let bin_dir = prefix.join("bin");
    let component = prefix.join("lib/plugin/component_reference_cache.so");
    let binaries = [bin_dir.join("mysqld"), bin_dir.join("mysql"), component].into();
    let data = [prefix.join("share/mysql")].into();
    LocalImage { name: MYSQL, binaries, data, start: START_MYSQL, bin_dir, stop_signal: "SIGKILL" }
        .load(bed)
}

/// Limits the writes per second of the service's main process to the disk of its `/data`. Other processes, including shoal, keep
/// the disk's full speed. The hosts need [their own disks](crate::Options::power_cuts).
pub fn slow_down_disk(bed: &Testbed, service: &str, writes: u32) -> Result<()> {
    let running = bed.running(service);
    let (host, container) = running.first()?;
    let host = bed.host(host);
    let pid = host.docker(["inspect", "--format", "{{.State.Pid}}", &container.id])?;
    let pid = pid.trim();
    let device = Path::new("/proc").join(pid).join("root/data").metadata()?.dev();
    let limited = host.container_cgroup(&container.id).limit_writes(pid, device, writes);
    limited.context("cannot limit the writes: the machine needs the blkio or io controller")
}
