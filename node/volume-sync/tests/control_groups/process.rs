//! A helper process for the tests to kill. Without arguments it is a guard, and with a directory it is a lease keeper.
//! With a list file, a pid file and cgroups, it freezes the cgroups and hangs.
#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "a test helper")]

use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::time::Duration;

fn main() -> ExitCode {
    let arguments: Vec<PathBuf> = std::env::args_os().skip(1).map(PathBuf::from).collect();
    let (list, guard_id, groups) = match arguments.as_slice() {
        [] => return shoal_volume_sync::guard_main(),
        [dir] => return shoal_volume_sync::keeper_main(dir),
        [list, guard_id, groups @ ..] => (list, guard_id, groups),
    };
    let mut guard = Command::new("sh");
    let executable = std::env::current_exe().unwrap();
    guard.args(["-c", "echo $$ >\"$0\"; exec \"$1\""]).args([guard_id, &executable]);
    let mut freezer = shoal_volume_sync::Freezer::start(guard, list).unwrap();
    let frozen = freezer.freeze(groups, Duration::from_secs(600)).unwrap();
    println!("frozen");
    std::thread::sleep(Duration::from_secs(600));
    drop(frozen);
    ExitCode::FAILURE
}
