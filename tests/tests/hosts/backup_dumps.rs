//! A dump hook's output is stored unchanged, and a dump that fails, hangs or is empty never counts as a backup.

use std::fs;

use anyhow::{Result, ensure};
use tests::image::BUSYBOX;
use tests::{Testbed, secs};

#[test]
fn only_a_complete_dump_becomes_a_backup() -> Result<()> {
    let mut bed = Testbed::up(1)?;
    bed.shoal_up(1)?;
    let (host, target) = (bed.host(0), bed.directory().join("target"));
    let shoal = |line: &str| host.shoal_try(&Vec::from_iter(line.split(' ')), secs(120));
    let create = format!("service create --detach --name db --stop-signal KILL {BUSYBOX} sleep 1d");
    host.docker_by_shoal_with(&Vec::from_iter(create.split(' ')))?;
    bed.wait_output(0, &["service", "ls"], "1/1", secs(120))?;
    fs::create_dir(&target)?;
    ensure!(shoal(&format!("backup target add nas {}", target.display()))?.status.success());
    for (command, timeout, error) in [
        ("seq 100000; echo a notice >&2", "1h", ""),
        ("seq 5; echo no such database >&2; exit 3", "1h", "exited with code 3: no such database"),
        ("seq 5; sleep 777; true", "1s", "did not finish within"),
        ("true", "1h", "wrote nothing"),
    ] {
        let command = format!("--label-add=shoal.backup.dump={command}");
        let timeout = format!("--label-add=shoal.backup.dump.timeout={timeout}");
        host.docker_by_shoal(["service", "update", "--detach", &command, &timeout, "db"])?;
        let run = shoal("backup run")?;
        ensure!(
            run.status.success() == error.is_empty() && run.stdout.contains(error),
            "{}{}",
            run.stdout,
            run.stderr
        );
    }
    let processes = shoal("exec db ps")?.stdout;
    ensure!(processes.contains("sleep 1d") && !processes.contains("sleep 777"), "{processes}");
    let fetched = shoal("backup fetch --dump db.1")?;
    ensure!(fetched.stdout.lines().eq((1..=100_000).map(|n| n.to_string())), "{}", fetched.stderr);
    bed.done()
}
