//! The steps of a run, in an order that depends only on the seed.
//!
//! The upgrade and the adoption come first. After them, each round has every operation and every fault in a random order, and ends with an audit.

use rand::SeedableRng;
use rand::seq::SliceRandom;
use rand_chacha::ChaCha8Rng;

/// The indices of the databases.
pub(super) const POSTGRES: usize = 0;
pub(super) const SQLITE: usize = 1;
pub(super) const LIBRARY: usize = 2;
pub(super) const DATABASES: usize = 3;

/// Selects a host by what it is doing when the step begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Target {
    Postgres,
    Sqlite,
    Library,
    Address,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// shoal is restarted on this host, with the binary under test.
    Upgrade(usize),
    CreateGroup,
    /// The library starts under Compose, and is adopted.
    Adopt,
    UpdateGroup,
    Release,
    /// The new version exits at once, so the deploy has to go back.
    FailedRelease,
    /// A release, and a rollback to the version before it.
    Rollback,
    HelmUpgrade,
    HelmRollback,
    Backup,
    /// The database with this index is restored from its latest backup.
    Restore(usize),
    Drain(Target),
    /// The host hands its volumes over and is power-cycled.
    Reboot(Target),
    KillShoal(Target),
    RestartEngine(Target),
    /// The host loses power, and is off until that has been announced.
    Crash(Target),
    /// Like a crash, with a release while the host is off.
    CrashAndRelease(Target),
    /// The host is cut off from the members and the client until that has been announced.
    Partition(Target),
    PacketLoss,
    /// A release while one host's engine answers every request seconds late.
    SlowEngine,
    /// All members crash.
    Outage,
    /// The conflict copies are deleted, and the resources must return to their level.
    Audit,
}

/// Returns an endless schedule.
pub(super) fn draw(seed: u64) -> impl Iterator<Item = Step> {
    // The outage restarts every process, so a later one would hide leaks.
    let beginning = [
        Step::CreateGroup,
        Step::Upgrade(1),
        Step::Drain(Target::Postgres),
        Step::Upgrade(0),
        Step::Upgrade(2),
        Step::Adopt,
        Step::Crash(Target::Library),
        Step::Backup,
        Step::Release,
        Step::HelmUpgrade,
        Step::Outage,
    ];
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    beginning.into_iter().chain((0..).flat_map(move |round| draw_round(round, &mut random)))
}

fn draw_round(round: usize, random: &mut ChaCha8Rng) -> Vec<Step> {
    let mut steps = vec![
        Step::Release,
        Step::FailedRelease,
        Step::Rollback,
        Step::HelmUpgrade,
        Step::HelmRollback,
        Step::Backup,
        Step::Restore([POSTGRES, SQLITE][round % 2]),
        Step::Restore(LIBRARY),
        Step::PacketLoss,
        Step::SlowEngine,
        Step::UpdateGroup,
    ];
    let groups: [&[TargetedStep]; 3] = [
        &[Step::Crash, Step::CrashAndRelease, Step::Partition],
        &[Step::Reboot, Step::KillShoal, Step::RestartEngine],
        &[Step::Drain, Step::Drain],
    ];
    for group in groups {
        let mut targets = [Target::Postgres, Target::Sqlite, Target::Library, Target::Address];
        targets.shuffle(random);
        steps.extend(group.iter().zip(targets).map(|(step, target)| step(target)));
    }
    steps.shuffle(random);
    steps.push(Step::Audit);
    steps
}

type TargetedStep = fn(Target) -> Step;

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::mem::discriminant;

    use super::*;

    fn first_steps(seed: u64) -> Vec<Step> {
        draw(seed).take(100).collect()
    }

    #[test]
    fn the_seed_determines_the_schedule() {
        assert_eq!(first_steps(1), first_steps(1));
        assert_ne!(first_steps(1), first_steps(2));
    }

    #[test]
    fn every_round_has_every_kind_of_step_but_those_of_the_beginning() {
        let steps = first_steps(3);
        let outage = steps.iter().position(|step| *step == Step::Outage).expect("it is early");
        assert!((0..3).all(|host| steps[..outage].contains(&Step::Upgrade(host))));
        let rounds = steps[outage + 1..].split(|step| *step == Step::Audit);
        let kinds = rounds.map(|round| round.iter().map(discriminant).collect::<HashSet<_>>());
        assert_eq!(Vec::from_iter(kinds.take(4).map(|kinds| kinds.len())), [17; 4]);
    }
}
