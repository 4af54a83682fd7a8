//! An image with Debian's PostgreSQL, Patroni, etcd and Redis. It stands in for the images of the recipes in docs/examples.

use std::fs;

use anyhow::Result;
use serde_json::json;

use crate::testbed::Testbed;
use crate::{image, platform, run};

pub const IMAGE: &str = "shoal/databases:1";

/// Run in an empty directory. Both users have the same id, so that each of them owns `/data`.
const ADD_USERS: &str = r"
    mkdir -m 755 etc data; mkdir -m 1777 tmp; chown 70:70 data
    printf '%s\n' root:x:0:0::/root:/bin/sh postgres:x:70:70::/tmp:/bin/sh redis:x:70:70::/tmp:/bin/sh >etc/passwd
    printf '%s\n' root:x:0: postgres:x:70: >etc/group";

/// Builds the image from the packages that tests/run has unpacked, and loads it into all engines.
pub fn load(bed: &Testbed) -> Result<()> {
    let directory = bed.directory().join("packed");
    let users = directory.join("users").display().to_string();
    fs::create_dir_all(&users)?;
    run::tool(["sh", "-ec", &format!("cd \"$0\"{ADD_USERS}"), &users])?;
    let busybox = image::make_tarball(&directory)?;
    let (programs, accounts) = (directory.join("programs.tar"), directory.join("users.tar"));
    for (root, layer) in [(platform::unpacked("databases")?, &programs), (users, &accounts)] {
        run::tool(["tar", "--numeric-owner", "-C", &root, "-cf", &layer.to_string_lossy(), "."])?;
    }
    let path = "PATH=/usr/lib/postgresql/15/bin:/usr/bin:/bin";
    let config = json!({ "Cmd": ["sh"], "Env": [path], "User": "postgres" });
    let archive =
        image::write_archive(&directory, &[&busybox, &programs, &accounts], &[(IMAGE, config)])?;
    for host in bed.hosts() {
        image::load(&host.engine(), &archive)?;
    }
    fs::remove_dir_all(&directory)?;
    Ok(())
}
