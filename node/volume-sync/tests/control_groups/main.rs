//! Tests with real cgroups and processes, for each cgroup version on this machine. Needs root.
#![allow(clippy::unwrap_used, reason = "tests panic on failure")]

mod group;
mod late_writes;

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use group::{TestCgroup, VERSIONS, kill, wait_for};
use membership::time::Instant;
use shoal_files::since_boot;
use shoal_replication::fencing::WriteLease;
use shoal_volume_sync::{
    Dirs, FreezeError, Freezer, Frozen, LateWrites, LeaseKeeperClient, Position, Source, Target,
    WriterProbe, Writers, cgroup_of, snapshot,
};

const PROCESS: &str = env!("CARGO_BIN_EXE_copies-test-process");
const LONG: Duration = Duration::from_secs(600);

/// Starts a freezer whose guard writes its pid to a file.
fn freezer(dir: &Path) -> Freezer {
    let mut guard = Command::new("sh");
    guard.args(["-c", "echo $$ >\"$0\"; exec \"$1\""]).arg(dir.join("guard")).arg(PROCESS);
    Freezer::start(guard, &dir.join("list")).unwrap()
}

fn helper_pid(dir: &Path) -> i32 {
    fs::read_to_string(dir.join("guard")).unwrap().trim().parse().unwrap()
}

/// Runs a test for each cgroup version, with two cgroups.
fn for_each_version(test: impl Fn(&Path, [TestCgroup; 2])) {
    let mut tested = 0;
    for version in VERSIONS.iter().filter(|version| version.is_available()) {
        let dir = tempfile::tempdir().unwrap();
        test(dir.path(), [TestCgroup::new(version), TestCgroup::new(version)]);
        tested += 1;
    }
    assert!(tested > 0, "this machine has no control groups that can be frozen");
}

#[test]
fn all_cgroups_freeze_and_thaw() {
    for_each_version(|dir, [one, other]| {
        let mut freezer = freezer(dir);
        let frozen = freezer.freeze(&[one.path(), other.path()], LONG).unwrap();
        assert!(one.is_frozen() && other.is_frozen());
        let len = one.written();
        assert!(!fs::read(dir.join("list")).unwrap().trim_ascii().is_empty());
        assert_eq!(one.written(), len);
        assert!(frozen.thaw());
        assert!(!one.is_frozen() && !other.is_frozen());
        wait_for("it writes again", || one.written() > len);
        wait_for("nothing is listed", || {
            fs::read(dir.join("list")).unwrap().trim_ascii().is_empty()
        });
        assert_eq!(cgroup_of(one.process()), Some(one.path()));
    });
}

#[test]
fn missing_cgroup_leaves_the_others_unfrozen() {
    for_each_version(|dir, [one, other]| {
        let mut freezer = freezer(dir);
        let gone = other.path();
        drop(other);
        let refused = freezer.freeze(&[one.path(), gone.clone()], LONG).unwrap_err();
        assert!(matches!(refused, FreezeError::Gone(path) if path == gone));
        assert!(!one.is_frozen());
        assert!(freezer.freeze(&[one.path()], LONG).is_ok_and(Frozen::thaw));
    });
}

#[test]
fn externally_paused_cgroup_stays_paused() {
    for_each_version(|dir, [one, other]| {
        one.pause(true);
        wait_for("it is paused", || one.is_frozen());
        let mut freezer = freezer(dir);
        assert!(freezer.freeze(&[one.path(), other.path()], LONG).unwrap().thaw());
        assert!(one.is_frozen() && !other.is_frozen());
        // If a cgroup is thawed early, `thaw` reports that the freeze did not hold.
        let frozen = freezer.freeze(&[one.path(), other.path()], LONG).unwrap();
        one.pause(false);
        assert!(!frozen.thaw());
    });
}

/// A process that forks during a freeze request may need a second request.
#[test]
fn constantly_forking_processes_are_frozen() {
    for_each_version(|dir, [one, other]| {
        one.join("while :; do /bin/true; done");
        other.join("while :; do /bin/true; done");
        let mut freezer = freezer(dir);
        let groups = [one.path(), other.path()];
        for _ in 0..100 {
            assert!(freezer.freeze(&groups, Duration::from_secs(60)).unwrap().thaw());
        }
        let mut keeper = keeper(dir);
        let lease = |until| leases(&[&one, &other], until, false);
        for _ in 0..20 {
            keeper.set_leases(&lease(Some(Duration::ZERO))).unwrap();
            wait_for("they are frozen", || one.is_frozen() && other.is_frozen());
            keeper.set_leases(&lease(Some(since_boot() + LONG))).unwrap();
            wait_for("they are thawed", || !one.is_frozen() && !other.is_frozen());
        }
        kill(helper_pid(dir));
    });
}

#[test]
fn guard_thaws_at_the_deadline() {
    for_each_version(|dir, [one, other]| {
        let mut freezer = freezer(dir);
        let groups = [one.path(), other.path()];
        let frozen = freezer.freeze(&groups, Duration::from_secs(2)).unwrap();
        wait_for("the guard thaws them", || !one.is_frozen() && !other.is_frozen());
        assert!(!frozen.thaw(), "the freeze ended early");
        assert!(freezer.freeze(&groups, LONG).unwrap().thaw(), "the freezer is still usable");
    });
}

#[test]
fn freezer_thaws_when_the_guard_is_killed() {
    for_each_version(|dir, [one, other]| {
        let mut freezer = freezer(dir);
        let groups = [one.path(), other.path()];
        let frozen = freezer.freeze(&groups, LONG).unwrap();
        kill(helper_pid(dir));
        wait_for("they are thawed", || !one.is_frozen() && !other.is_frozen());
        assert!(!frozen.thaw());
        assert!(freezer.freeze(&groups, LONG).unwrap().thaw(), "with a new guard");
    });
}

#[test]
fn cgroups_thaw_after_the_freezer_or_both_processes_are_killed() {
    for_each_version(|dir, [one, other]| {
        for kills_both in [false, true] {
            let mut client = Command::new(PROCESS)
                .args([dir.join("list"), dir.join("guard"), one.path(), other.path()])
                .stdout(Stdio::piped())
                .spawn()
                .unwrap();
            let line = BufReader::new(client.stdout.take().unwrap()).lines().next();
            assert_eq!(line.unwrap().unwrap(), "frozen");
            assert!(one.is_frozen() && other.is_frozen());
            if kills_both {
                // Stop the guard first, so that neither process can react to the other's death.
                let guard = helper_pid(dir);
                group::stop(guard);
                client.kill().unwrap();
                client.wait().unwrap();
                kill(guard);
                assert!(one.is_frozen() && other.is_frozen(), "no process is left to thaw them");
                drop(freezer(dir));
            } else {
                client.kill().unwrap();
                client.wait().unwrap();
            }
            wait_for("they are thawed", || !one.is_frozen() && !other.is_frozen());
        }
    });
}

/// Returns a client whose lease keeper writes its pid to a file.
fn keeper(dir: &Path) -> LeaseKeeperClient {
    let mut command = Command::new("sh");
    let script = "echo $$ >\"$0\"; exec \"$1\" \"$2\"";
    command.args(["-c", script]).arg(dir.join("guard")).arg(PROCESS).arg(dir);
    LeaseKeeperClient::new(command, dir)
}

fn leases(groups: &[&TestCgroup], until: Option<Duration>, is_stopping: bool) -> [WriteLease; 1] {
    let until = until.map(|until| Instant(until.as_millis().try_into().unwrap()));
    let containers = groups.iter().map(|group| group.container()).collect();
    [WriteLease { name: "db".to_owned(), until, is_stopping, containers }]
}

#[test]
fn a_round_and_the_keeper_do_not_end_each_others_freeze() {
    for_each_version(|dir, [one, _]| {
        let mut freezer = freezer(dir);
        let mut client = keeper(dir);
        let round = freezer.freeze(&[one.path()], LONG).unwrap();
        let frozen = client.set_leases(&leases(&[&one], Some(Duration::ZERO), false)).unwrap();
        assert_eq!(frozen, [one.container()].into());
        assert!(round.thaw());
        assert!(one.is_frozen(), "the end of the round thawed a fenced writer");

        let round = freezer.freeze(&[one.path()], LONG).unwrap();
        client.set_leases(&leases(&[&one], Some(since_boot() + LONG), false)).unwrap();
        assert!(round.thaw(), "the renewal ended the round's freeze");
        wait_for("it is thawed", || !one.is_frozen());
        kill(helper_pid(dir));
    });
}

#[test]
fn guard_works_if_its_list_cannot_be_written() {
    for_each_version(|dir, [one, _]| {
        let mut freezer = Freezer::start(Command::new(PROCESS), &dir.join("missing/list")).unwrap();
        let _frozen = freezer.freeze(&[one.path()], Duration::from_secs(2)).unwrap();
        wait_for("the guard thaws it", || !one.is_frozen());
    });
}

#[test]
fn writer_is_frozen_without_a_keeper_and_a_hung_keeper_is_replaced() {
    for_each_version(|dir, [one, _]| {
        let dir = dir.join("missing");
        let valid = leases(&[&one], Some(since_boot() + LONG), false);
        let mut client = keeper(&dir);
        client.set_leases(&valid).unwrap_err();
        // With cgroup v1, one request can miss a process that is forking. The node repeats it too.
        wait_for("it is frozen", || client.freeze_all(&valid).contains(&one.container()));
        assert!(one.is_frozen());
        fs::create_dir(&dir).unwrap();
        client.set_leases(&valid).unwrap();
        wait_for("it is thawed", || !one.is_frozen());

        group::stop(helper_pid(&dir));
        let status = format!("/proc/{}/status", helper_pid(&dir));
        wait_for("the keeper hangs", || fs::read_to_string(&status).unwrap().contains("(stopped)"));
        client.set_leases(&leases(&[&one], Some(Duration::ZERO), false)).unwrap();
        wait_for("it is frozen", || one.is_frozen());
        kill(helper_pid(&dir));
    });
}

#[test]
fn expired_lease_freezes_even_if_client_or_keeper_is_killed() {
    for_each_version(|dir, [one, other]| {
        let lease = |until, is_stopping| leases(&[&one], until, is_stopping);
        let long = || Some(since_boot() + LONG);
        let mut client = keeper(dir);
        client.set_leases(&lease(long(), false)).unwrap();
        assert!(!one.is_frozen());
        // The lease expires even without further messages.
        client.set_leases(&lease(Some(since_boot() + Duration::from_millis(100)), false)).unwrap();
        drop(client);
        wait_for("it is frozen", || one.is_frozen());
        assert!(!other.is_frozen());
        // The next process finds the running keeper, and does not know the expiry yet.
        let mut client = keeper(dir);
        assert!(client.is_running());
        client.set_leases(&lease(None, false)).unwrap();
        assert!(one.is_frozen());
        for _ in 0..10 {
            // The killed keeper may still be exiting when the next one starts.
            kill(helper_pid(dir));
            client.set_leases(&lease(None, false)).unwrap();
            assert!(one.is_frozen(), "a new keeper does not thaw it either");
        }
        client.set_leases(&lease(long(), false)).unwrap();
        wait_for("it is thawed", || !one.is_frozen());
        // A container that is being stopped is killed without running again.
        client.set_leases(&lease(Some(since_boot()), false)).unwrap();
        wait_for("it is frozen", || one.is_frozen());
        let written = one.written();
        client.set_leases(&lease(Some(since_boot()), true)).unwrap();
        let members = || fs::read_to_string(one.path().join("cgroup.procs")).unwrap();
        wait_for("it has exited", || members().is_empty());
        assert_eq!(one.written(), written);
        kill(helper_pid(dir));
    });
}

#[test]
fn keeper_thaws_on_sigterm() {
    for_each_version(|dir, [one, _]| {
        let mut client = keeper(dir);
        client.set_leases(&leases(&[&one], Some(since_boot()), false)).unwrap();
        wait_for("it is frozen", || one.is_frozen());
        let keeper = nix::unistd::Pid::from_raw(helper_pid(dir));
        nix::sys::signal::kill(keeper, nix::sys::signal::Signal::SIGTERM).unwrap();
        wait_for("it is thawed", || !one.is_frozen());
    });
}

/// Starts a process that appends to `first` and then to `second`, for ever.
fn append_in_turn(group: &TestCgroup, first: &Path, second: &Path) {
    let (first_name, second_name) = (first.display(), second.display());
    group.join(&format!("while echo >>'{first_name}'; do echo >>'{second_name}'; done"));
    wait_for("it writes", || second.exists());
}

fn assert_consistent(first: &Path, second: &Path) {
    let [first, second] = [first, second].map(|path| fs::metadata(path).unwrap().len());
    assert!(first == second || first == second + 1, "{first} and {second}");
}

fn volume(dir: &Path, name: &str) -> Dirs {
    fs::create_dir(dir.join(name)).unwrap();
    Dirs { data: dir.join(name), meta_dir: dir.join(format!("{name}.beside")) }
}

#[test]
fn volumes_of_a_group_are_read_consistently() {
    for_each_version(|dir, [group, _]| {
        let mut freezer = freezer(dir);
        let sources = ["a", "b"].map(|name| volume(dir, name));
        let targets = ["c", "d"].map(|name| volume(dir, name));
        append_in_turn(&group, &sources[0].data.join("log"), &sources[1].data.join("log"));
        let (mut target, mut inventory) = (Target::open(&targets).unwrap(), Vec::new());
        target.inventory(&mut inventory).unwrap();
        let mut source = Source::from_inventory(&sources, &mut inventory.as_slice()).unwrap();
        for round in 0..5 {
            source.prescan().unwrap();
            let (frozen, mut stream) = (freezer.freeze(&[group.path()], LONG).unwrap(), Vec::new());
            let difference = source.frozen_difference(frozen, &mut stream, None).unwrap();
            target.round_within(u64::MAX, &mut &stream[..], Position { epoch: 1, round }).unwrap();
            source.accept(difference);
            assert_consistent(&targets[0].data.join("log"), &targets[1].data.join("log"));
        }

        // The end of the stream is held back until the freeze is known to have lasted.
        let (frozen, mut stream) = (freezer.freeze(&[group.path()], LONG).unwrap(), Vec::new());
        group.pause(false);
        assert!(source.frozen_difference(frozen, &mut stream, None).is_err());
        assert!(target.round_within(u64::MAX, &mut &stream[..], Position::default()).is_err());
    });
}

struct Container<'a>(Freezer, &'a TestCgroup);

impl Writers for Container<'_> {
    fn probe(&self) -> WriterProbe {
        let process = self.1.process();
        std::sync::Arc::new(move || LateWrites::of_containers([process]))
    }

    fn with_frozen(
        &mut self,
        at_most: Duration,
        read: &mut dyn FnMut(Option<Frozen<'_>>),
    ) -> Result<(), FreezeError> {
        read(Some(self.0.freeze(&[self.1.path()], at_most)?));
        Ok(())
    }
}

#[test]
fn snapshot_of_a_busy_volume_is_consistent() {
    for_each_version(|dir, [group, _]| {
        let (data, into) = (volume(dir, "a").data, volume(dir, "b"));
        append_in_turn(&group, &data.join("first"), &data.join("second"));
        snapshot(
            &[&data],
            std::slice::from_ref(&into),
            &mut Container(freezer(dir), &group),
            &mut |_| {},
        )
        .unwrap();
        assert_consistent(&into.data.join("first"), &into.data.join("second"));
    });
}
