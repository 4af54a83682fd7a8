//! Real control groups with processes in them, of each version that this machine has. Needs root.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on shall say where")]

mod group;

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use copies::{
    Dirs, FreezeError, Freezer, Frozen, Keeper, Lease, Position, Source, Target, Writers, group_of,
    snapshot,
};
use files::since_boot;
use group::{Group, VERSIONS, kill, wait_for};

const PROCESS: &str = env!("CARGO_BIN_EXE_copies-test-process");
const LONG: Duration = Duration::from_secs(600);

/// A freezer, and a file that gets the id of its guard.
fn freezer(folder: &Path) -> Freezer {
    let mut guard = Command::new("sh");
    guard.args(["-c", "echo $$ >\"$0\"; exec \"$1\""]).arg(folder.join("guard")).arg(PROCESS);
    Freezer::start(guard, &folder.join("list")).unwrap()
}

fn guard_of(folder: &Path) -> i32 {
    fs::read_to_string(folder.join("guard")).unwrap().trim().parse().unwrap()
}

/// Runs a test for each version, with two groups.
fn each(test: impl Fn(&Path, [Group; 2])) {
    let mut tested = 0;
    for version in VERSIONS.iter().filter(|version| version.is_here()) {
        let folder = tempfile::tempdir().unwrap();
        test(folder.path(), [Group::new(version), Group::new(version)]);
        tested += 1;
    }
    assert!(tested > 0, "this machine has no control groups that can be frozen");
}

#[test]
fn all_stand_still_and_go_on() {
    each(|folder, [one, other]| {
        let mut freezer = freezer(folder);
        let frozen = freezer.freeze(&[one.path(), other.path()], LONG).unwrap();
        assert!(one.is_frozen() && other.is_frozen());
        let len = one.written();
        assert!(!fs::read(folder.join("list")).unwrap().is_empty());
        assert_eq!(one.written(), len);
        assert!(frozen.thaw());
        assert!(!one.is_frozen() && !other.is_frozen());
        wait_for("it writes again", || one.written() > len);
        wait_for("nothing is listed", || fs::read(folder.join("list")).unwrap().is_empty());
        assert_eq!(group_of(one.process()), Some(one.path()));
    });
}

#[test]
fn a_group_that_is_gone_leaves_the_others_alone() {
    each(|folder, [one, other]| {
        let mut freezer = freezer(folder);
        let gone = other.path();
        drop(other);
        let refused = freezer.freeze(&[one.path(), gone.clone()], LONG).unwrap_err();
        assert!(matches!(refused, FreezeError::Gone(path) if path == gone));
        assert!(!one.is_frozen());
        assert!(freezer.freeze(&[one.path()], LONG).is_ok_and(Frozen::thaw));
    });
}

#[test]
fn what_somebody_else_paused_stays_paused() {
    each(|folder, [one, other]| {
        one.pause(true);
        wait_for("it is paused", || one.is_frozen());
        let mut freezer = freezer(folder);
        assert!(freezer.freeze(&[one.path(), other.path()], LONG).unwrap().thaw());
        assert!(one.is_frozen() && !other.is_frozen());
        // It goes on in the middle: then not all stood still.
        let frozen = freezer.freeze(&[one.path(), other.path()], LONG).unwrap();
        one.pause(false);
        assert!(!frozen.thaw());
    });
}

/// A process that starts another one in the moment in which it is told to stand still can need to be told twice.
#[test]
fn those_that_start_others_all_the_time_stand_still() {
    each(|folder, [one, other]| {
        one.join("while :; do /bin/true; done");
        other.join("while :; do /bin/true; done");
        let mut freezer = freezer(folder);
        let groups = [one.path(), other.path()];
        for _ in 0..100 {
            assert!(freezer.freeze(&groups, Duration::from_secs(60)).unwrap().thaw());
        }
        let mut keeper = keeper(folder);
        let lease =
            |until| [Lease { name: "db".to_owned(), until, ends: false, groups: groups.to_vec() }];
        for _ in 0..20 {
            keeper.tell(&lease(Some(Duration::ZERO))).unwrap();
            wait_for("they stand still", || one.is_frozen() && other.is_frozen());
            keeper.tell(&lease(Some(since_boot() + LONG))).unwrap();
            wait_for("they go on", || !one.is_frozen() && !other.is_frozen());
        }
        kill(guard_of(folder));
    });
}

#[test]
fn the_guard_thaws_when_the_time_is_up() {
    each(|folder, [one, other]| {
        let mut freezer = freezer(folder);
        let groups = [one.path(), other.path()];
        let frozen = freezer.freeze(&groups, Duration::from_secs(2)).unwrap();
        wait_for("the guard thaws them", || !one.is_frozen() && !other.is_frozen());
        assert!(!frozen.thaw(), "they did not stand still until now");
        assert!(freezer.freeze(&groups, LONG).unwrap().thaw(), "and it can go on");
    });
}

#[test]
fn who_asked_thaws_when_the_guard_is_killed() {
    each(|folder, [one, other]| {
        let mut freezer = freezer(folder);
        let groups = [one.path(), other.path()];
        let frozen = freezer.freeze(&groups, LONG).unwrap();
        kill(guard_of(folder));
        wait_for("they are thawed", || !one.is_frozen() && !other.is_frozen());
        assert!(!frozen.thaw());
        assert!(freezer.freeze(&groups, LONG).unwrap().thaw(), "with a new guard");
    });
}

#[test]
fn whoever_is_killed_they_thaw() {
    each(|folder, [one, other]| {
        for kills_both in [false, true] {
            let mut asker = Command::new(PROCESS)
                .args([folder.join("list"), folder.join("guard"), one.path(), other.path()])
                .stdout(Stdio::piped())
                .spawn()
                .unwrap();
            let said = BufReader::new(asker.stdout.take().unwrap()).lines().next();
            assert_eq!(said.unwrap().unwrap(), "frozen");
            assert!(one.is_frozen() && other.is_frozen());
            if kills_both {
                // Stopped first, so that neither can do anything for the other.
                let guard = guard_of(folder);
                group::stop(guard);
                asker.kill().unwrap();
                asker.wait().unwrap();
                kill(guard);
                assert!(one.is_frozen() && other.is_frozen(), "nobody is left to thaw them");
                drop(freezer(folder));
            } else {
                asker.kill().unwrap();
                asker.wait().unwrap();
            }
            wait_for("they are thawed", || !one.is_frozen() && !other.is_frozen());
        }
    });
}

/// A keeper, and a file that gets its id.
fn keeper(folder: &Path) -> Keeper {
    let mut command = Command::new("sh");
    let script = "echo $$ >\"$0\"; exec \"$1\" \"$2\"";
    command.args(["-c", script]).arg(folder.join("guard")).arg(PROCESS).arg(folder);
    Keeper::new(command, folder)
}

#[test]
fn without_a_lease_they_stand_still_whoever_is_killed() {
    each(|folder, [one, other]| {
        let lease = |until, ends| {
            let groups = vec![one.path()];
            [Lease { name: "db".to_owned(), until, ends, groups }]
        };
        let long = || Some(since_boot() + LONG);
        let mut asker = keeper(folder);
        asker.tell(&lease(long(), false)).unwrap();
        assert!(!one.is_frozen());
        // Nobody says anything more: its time ends all the same.
        asker.tell(&lease(Some(since_boot() + Duration::from_millis(100)), false)).unwrap();
        drop(asker);
        wait_for("it stands still", || one.is_frozen());
        assert!(!other.is_frozen());
        // The next process finds the keeper, and knows nothing yet.
        let mut asker = keeper(folder);
        assert!(asker.is_there());
        asker.tell(&lease(None, false)).unwrap();
        assert!(one.is_frozen());
        for _ in 0..10 {
            // It may still be ending when the next one starts.
            kill(guard_of(folder));
            asker.tell(&lease(None, false)).unwrap();
            assert!(one.is_frozen(), "and neither does another keeper");
        }
        asker.tell(&lease(long(), false)).unwrap();
        wait_for("it goes on", || !one.is_frozen());
        // What has to end does not go on for that.
        asker.tell(&lease(Some(since_boot()), false)).unwrap();
        wait_for("it stands still", || one.is_frozen());
        let written = one.written();
        asker.tell(&lease(Some(since_boot()), true)).unwrap();
        let members = || fs::read_to_string(one.path().join("cgroup.procs")).unwrap();
        wait_for("it has ended", || members().is_empty());
        assert_eq!(one.written(), written);
        kill(guard_of(folder));
    });
}

#[test]
fn a_keeper_that_is_told_to_end_lets_them_go_on() {
    each(|folder, [one, _]| {
        let mut asker = keeper(folder);
        let lease = Lease {
            name: "db".to_owned(),
            until: Some(since_boot()),
            ends: false,
            groups: vec![one.path()],
        };
        asker.tell(&[lease]).unwrap();
        wait_for("it stands still", || one.is_frozen());
        let keeper = nix::unistd::Pid::from_raw(guard_of(folder));
        nix::sys::signal::kill(keeper, nix::sys::signal::Signal::SIGTERM).unwrap();
        wait_for("it goes on", || !one.is_frozen());
    });
}

/// Starts a process that appends to `first` and then to `second`, for ever.
fn append_in_turn(group: &Group, first: &Path, second: &Path) {
    let (first_name, second_name) = (first.display(), second.display());
    group.join(&format!("while echo >>'{first_name}'; do echo >>'{second_name}'; done"));
    wait_for("it writes", || second.exists());
}

fn assert_one_moment(first: &Path, second: &Path) {
    let [first, second] = [first, second].map(|path| fs::metadata(path).unwrap().len());
    assert!(first == second || first == second + 1, "{first} and {second}");
}

fn volume(folder: &Path, name: &str) -> Dirs {
    fs::create_dir(folder.join(name)).unwrap();
    Dirs { data: folder.join(name), beside: folder.join(format!("{name}.beside")) }
}

#[test]
fn all_volumes_of_a_group_are_read_at_one_moment() {
    each(|folder, [group, _]| {
        let mut freezer = freezer(folder);
        let here = ["a", "b"].map(|name| volume(folder, name));
        let there = ["c", "d"].map(|name| volume(folder, name));
        append_in_turn(&group, &here[0].data.join("log"), &here[1].data.join("log"));
        let (mut target, mut inventory) = (Target::open(&there).unwrap(), Vec::new());
        target.inventory(&mut inventory).unwrap();
        let mut source = Source::against(&here, &mut inventory.as_slice()).unwrap();
        for round in 0..5 {
            source.stir().unwrap();
            let (frozen, mut stream) = (freezer.freeze(&[group.path()], LONG).unwrap(), Vec::new());
            let difference = source.moment(frozen, &mut stream, None).unwrap();
            target.round_within(u64::MAX, &mut &stream[..], Position { epoch: 1, round }).unwrap();
            source.accept(difference);
            assert_one_moment(&there[0].data.join("log"), &there[1].data.join("log"));
        }

        // The end of the stream is held back until the freeze is known to have lasted.
        let (frozen, mut stream) = (freezer.freeze(&[group.path()], LONG).unwrap(), Vec::new());
        group.pause(false);
        assert!(source.moment(frozen, &mut stream, None).is_err());
        assert!(target.round_within(u64::MAX, &mut &stream[..], Position::default()).is_err());
    });
}

struct Container<'a>(Freezer, &'a Group);

impl Writers for Container<'_> {
    fn frozen(
        &mut self,
        at_most: Duration,
        read: &mut dyn FnMut(Option<Frozen<'_>>),
    ) -> Result<(), FreezeError> {
        read(Some(self.0.freeze(&[self.1.path()], at_most)?));
        Ok(())
    }
}

#[test]
fn a_snapshot_of_a_busy_volume_is_of_one_moment() {
    each(|folder, [group, _]| {
        let (data, into) = (volume(folder, "a").data, volume(folder, "b"));
        append_in_turn(&group, &data.join("first"), &data.join("second"));
        snapshot(&data, &into, &mut Container(freezer(folder), &group), &mut |_| {}).unwrap();
        assert_one_moment(&into.data.join("first"), &into.data.join("second"));
    });
}
