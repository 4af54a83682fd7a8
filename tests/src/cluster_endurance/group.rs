//! A group with a member on each host. No member may lose a synced write, and an update may stop only one at a time.

use std::fs;

use anyhow::{Result, ensure};
use serde_json::json;

use super::{MEMBERS, TIMEOUT};
use crate::image::BUSYBOX;
use crate::testbed::Testbed;
use crate::wait::{require, wait_for};
use crate::watch::now;

const SERVICE: &str = "group_member";
/// Holds the project, and the members' logs.
const DIRECTORY: &str = "group";

/// Appends a line to the volume every second, and to a log outside it once that line is synced. A start compares the two.
const WRITE: &str = r#"
touch /data/log /out/acknowledged-$MEMBER; sync /data/log /data
stored=$(wc -l </data/log); acknowledged=$(wc -l </out/acknowledged-$MEMBER)
[ $stored -ge $acknowledged ] || echo "member $MEMBER has started with $stored of $acknowledged writes" >>/out/losses
while echo >>/data/log && sync /data/log; do echo >>/out/acknowledged-$MEMBER; sleep 1; done
"#;

#[derive(Debug)]
pub(super) struct Group {
    /// The number of losses that have been judged.
    losses: usize,
}

impl Group {
    pub(super) fn create(bed: &Testbed) -> Result<Self> {
        let directory = bed.directory().join(DIRECTORY);
        fs::create_dir_all(&directory)?;
        fs::write(directory.join("losses"), "")?;
        let out = directory.display().to_string();
        let project = json!({
            "name": "group",
            "services": {
                "member": {
                    "image": BUSYBOX,
                    "init": true,
                    "command": ["sh", "-c", WRITE.replace('$', "$$")],
                    "environment": { "MEMBER": "{{.Task.Slot}}" },
                    "volumes": ["data:/data", format!("{out}:/out")],
                    "deploy": { "replicas": MEMBERS, "labels": { "shoal.backup.exclude": "/out" } },
                    "x-shoal": { "group": true },
                },
            },
            "volumes": { "data": {} },
            "x-shoal": { "host_paths": [out] },
        });
        let file = format!("{out}/compose.yaml");
        fs::write(&file, project.to_string())?;
        bed.host(0).shoal(["deploy", "--yes", "-f", &file])?;
        Ok(Self { losses: 0 })
    }

    /// Waits until each member has acknowledged a new write.
    pub(super) fn wait_writing(&self, bed: &Testbed) -> Result<()> {
        bed.wait_running(SERVICE, MEMBERS, TIMEOUT)?;
        let count = |member: usize| {
            let log = bed.directory().join(format!("{DIRECTORY}/acknowledged-{member}"));
            fs::metadata(log).map_or(0, |metadata| metadata.len())
        };
        let before = Vec::from_iter((1..=MEMBERS).map(|member| (member, count(member))));
        wait_for("a write of each member", TIMEOUT, || {
            before.iter().try_for_each(|&(member, before)| {
                require(count(member) > before, format!("member {member} has made none"))
            })
        })
    }

    /// Replaces all containers, and fails if the engines show two members down at once.
    pub(super) fn update(&self, bed: &Testbed) -> Result<()> {
        let before = bed.running(SERVICE).ids();
        let variable = format!("UPDATED={}", now().as_secs());
        bed.host(0).shoal(["service", "update", "--detach", "--env-add", &variable, SERVICE])?;
        let mut lapse = None;
        wait_for("the update of all members", TIMEOUT, || {
            let running = bed.running(SERVICE);
            if running.unresponsive().is_empty() && running.total() < MEMBERS - 1 {
                lapse.get_or_insert_with(|| running.to_string());
            }
            running.is_exactly(MEMBERS)?;
            require(running.ids().is_disjoint(&before), "an old container still runs")
        })?;
        ensure!(lapse.is_none(), "a second member was down: {lapse:?}");
        Ok(())
    }

    /// Fails if a member has started without some of its writes since the last call.
    pub(super) fn check_losses(&mut self, bed: &Testbed) -> Result<()> {
        let log = fs::read_to_string(bed.directory().join(DIRECTORY).join("losses"))?;
        let new = Vec::from_iter(log.lines().skip(self.losses));
        self.losses += new.len();
        require(new.is_empty(), new.join("; "))
    }
}
