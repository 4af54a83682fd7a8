//! Crash tests for the log of a bundle.

use std::fs;
use std::path::{Path, PathBuf};

use super::{in_memory, run_until};
use crate::copy::log::tests::{Files, Pair, at, standby_dirs, standby_files};
use crate::{Copy, Mark, Target, inspect};

const LAST_ROUND: u64 = 5;

/// Creates a standby at round 1, and a file with each later round. Returns the writer's files at each round.
fn prepare(home: &Path) -> Vec<Files> {
    let (mut pair, _) = Pair::new(home);
    let mut states = vec![Files::new(), pair.files()];
    for round in 2..=LAST_ROUND {
        match round {
            // Replaying these from any intermediate state must give the same result.
            2 => pair.edit(5_000, 4_000, b"shorter"),
            3 => pair.edit(30_000, 20_000, b"longer, with a hole"),
            // This one cannot be logged, and applies the others first.
            4 => fs::write(&pair.paths("new")[0], "a new file").unwrap(),
            _ => pair.edit(30_000, 0, b"the second batch"),
        }
        fs::write(home.join(format!("round-{round}")), pair.take_round()).unwrap();
        states.push(pair.files());
    }
    states
}

#[test]
fn log_and_crash() {
    let Some(home) = std::env::var_os("SHOAL_CRASH_IN").map(PathBuf::from) else { return };
    let mut target = Target::open(&standby_dirs(&home)).unwrap();
    for round in 2..=LAST_ROUND {
        let mut stream = fs::File::open(home.join(format!("round-{round}"))).unwrap();
        target.log_round(&home, &|_| u64::MAX, &mut stream, at(round)).unwrap();
        fs::write(home.join("acknowledged"), round.to_string()).unwrap();
    }
}

/// Crashes a stream at each point in turn. `after` runs after each child process has exited. At the points with the parity
/// `without_log`, the copies are first opened without their log.
pub(super) fn log_until_each_point(disk: &Path, without_log: u64, after: impl Fn()) {
    let mut outcomes = Vec::new();
    for point in 0.. {
        let home = disk.join("log");
        let (states, bundle) = (prepare(&home), standby_dirs(&home));
        rustix::fs::syncfs(fs::File::open(&home).unwrap()).unwrap();
        let finished = run_until("log::log_and_crash", &home, point);
        let acknowledged = fs::read_to_string(home.join("acknowledged"));
        let acknowledged = acknowledged.map_or(1, |text| text.parse().unwrap());
        after();
        let order = [0, 1].map(|n| (n + point as usize / 2) % 2);
        if point % 2 == without_log {
            let open = |at: usize| Copy::open_without_log(&bundle[at].data, &bundle[at].meta_dir);
            let [first, second] = order.map(|at| open(at).unwrap().position().unwrap());
            assert!(first == second && standby_files(&home) == states[first.round as usize]);
        }
        let reported = Copy::mark_of(&bundle[order[1]].meta_dir).unwrap();
        // Each volume recovers by itself, in any order.
        let found = order.map(|at| inspect(&bundle[at..=at]).unwrap()[0]);
        let Some(Mark::Copy(position)) = found[0].mark else { panic!("{point}: {found:?}") };
        assert!(found.iter().all(|it| it.mark == found[0].mark && it.seal == Some(it.fingerprint)));
        assert!(standby_files(&home) == states[position.round as usize], "{point}");
        let promised = at(acknowledged)..=position;
        assert!(matches!(reported, Some(Mark::Copy(it)) if promised.contains(&it)), "{point}");
        outcomes.push(position.round);
        fs::remove_dir_all(&home).unwrap();
        if finished {
            break;
        }
    }
    assert!((1..=LAST_ROUND).all(|round| outcomes.contains(&round)), "{outcomes:?}");
}

#[test]
fn a_crash_at_any_point_loses_no_logged_round() {
    log_until_each_point(in_memory().path(), 0, || {});
}
