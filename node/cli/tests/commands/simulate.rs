//! Tests of how `shoal simulate` finds and starts the simulator. Common programs stand in for it.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use tokio::process::Command;

use crate::run::{Output, output_of, words};

async fn run(shoal: &Path, path: &Path, args: &[&str]) -> Output {
    output_of(Command::new(shoal).env("PATH", path).args(args)).await
}

#[tokio::test]
async fn the_simulator_is_found_beside_the_binary_beside_a_link_or_on_the_path() {
    // A hard link needs the same file system.
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let [installed, linked, path] = ["installed", "linked", "path"].map(|name| {
        fs::create_dir(dir.path().join(name)).unwrap();
        dir.path().join(name)
    });
    let shoal = linked.join("shoal");
    fs::hard_link(env!("CARGO_BIN_EXE_shoal"), installed.join("shoal")).unwrap();
    symlink(installed.join("shoal"), &shoal).unwrap();

    let missing = run(&shoal, &path, &["simulate", "scenarios"]).await;
    assert!(missing.code == 2 && missing.err.contains("cargo install"), "{missing:?}");

    // Each directory takes precedence over those before it.
    for directory in [&path, &linked, &installed] {
        let simulator = directory.join("shoal-simulate");
        symlink("/bin/bash", &simulator).unwrap();
        let args = ["-H", "unix:///x", "simulate", "-c", "echo $SHOAL_HOST $BASH; exit 7"];
        let ran = run(&shoal, &path, &args).await;
        assert_eq!((ran.code, ran.out), (7, format!("unix:///x {}\n", simulator.display())));
    }

    fs::remove_file(installed.join("shoal-simulate")).unwrap();
    symlink("/bin/echo", installed.join("shoal-simulate")).unwrap();
    for (line, passed) in [
        ("simulate run --help -H x -- -y", "run --help -H x -- -y\n"),
        ("simulate -h", "-h\n"),
        ("help simulate run", "help run\n"),
    ] {
        assert_eq!(run(&shoal, &path, &words(line)).await.out, passed);
    }
}
