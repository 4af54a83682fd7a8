//! Seeded tests with random changes to volumes and random transfer failures.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use shoal_volume_sync::{Copy, Error, Original, Position};

use crate::bundles::VolumeBundle;
use crate::pair::Pair;

pub(crate) struct Rng(pub(crate) u64);

impl Rng {
    /// SplitMix64 (Steele and others, 2014).
    pub(crate) fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        (z ^ (z >> 31)) % end
    }
}

/// Returns a random path from a small set, so that paths often collide.
fn name(root: &Path, rng: &mut Rng) -> PathBuf {
    let mut path = root.join(["a", "b", "c"][rng.below(3) as usize]);
    while rng.below(2) == 0 {
        path.push(["a", "b", "c-"][rng.below(3) as usize]);
    }
    path
}

pub(crate) fn change(root: &Path, rng: &mut Rng) {
    let (one, other) = (name(root, rng), name(root, rng));
    // These operations often fail, because the paths are random; that is fine.
    let open = || File::options().write(true).open(&one);
    let _ = match rng.below(13) {
        0 | 1 => fs::create_dir(&one),
        2 | 3 => {
            let len = [0, 10, 5_000, 70_000, 1_100_000][rng.below(5) as usize];
            fs::write(&one, vec![rng.below(4) as u8; len])
        }
        4 | 5 => open().and_then(|file| {
            let len = file.metadata()?.len() + 10;
            file.write_all_at(&[rng.below(256) as u8; 100], rng.below(len))
        }),
        6 => open().and_then(|file| file.set_len(rng.below(200_000))),
        7 | 8 => fs::rename(&one, &other),
        // Hard links to a symbolic link are replicated as separate links.
        9 if one.is_symlink() => Ok(()),
        9 => fs::hard_link(&one, &other),
        10 => symlink(&other, &one),
        11 => fs::remove_dir_all(&one).or_else(|_| fs::remove_file(&one)),
        _ if one.is_symlink() => Ok(()),
        _ => fs::set_permissions(&one, PermissionsExt::from_mode(0o700 + rng.below(64) as u32)),
    };
}

#[test]
fn copy_converges_under_random_changes_and_failures() {
    for seed in 0..8 {
        let (mut pair, mut rng) = (Pair::in_memory(), Rng(seed));
        for _ in 0..30 {
            for _ in 0..rng.below(12) {
                change(&pair.at(""), &mut rng);
            }
            match rng.below(8) {
                // The round is applied but its acknowledgement is lost, so the next difference is rejected as
                // mismatched.
                0 => {
                    let lost = pair.replicate();
                    let mut stream = Vec::new();
                    fs::write(pair.at("more"), rng.below(1000).to_string()).unwrap();
                    pair.original.difference(&mut stream, None).unwrap();
                    let next = pair.copy.round(&mut stream.as_slice(), Position::default());
                    if pair.round > 1 && !lost.is_empty() {
                        assert!(matches!(next, Err(Error::BasisMismatch)), "seed {seed}: {next:?}");
                    }
                    let mut inventory = Vec::new();
                    pair.copy.inventory(&mut inventory).unwrap();
                    pair.original =
                        Original::from_inventory(&pair.at(""), &mut inventory.as_slice()).unwrap();
                }
                // Only part of the stream arrives, and both sides restart.
                1 => {
                    let mut stream = Vec::new();
                    pair.original.difference(&mut stream, None).unwrap();
                    stream.truncate(rng.below(stream.len() as u64) as usize);
                    assert!(pair.copy.round(&mut stream.as_slice(), Position::default()).is_err());
                    let _ = pair.copy.fill(&mut stream.as_slice(), &mut |_| {});
                    pair.copy =
                        Copy::open(&pair.in_copy(""), &pair.dir.path().join("beside")).unwrap();
                    let mut inventory = Vec::new();
                    pair.copy.inventory(&mut inventory).unwrap();
                    pair.original =
                        Original::from_inventory(&pair.at(""), &mut inventory.as_slice()).unwrap();
                }
                _ => {}
            }
            pair.replicate_and_accept();
        }
    }
}

#[test]
fn rounds_are_exact_after_any_changes_between_catch_ups() {
    for seed in 0..8 {
        let (mut pair, mut rng) = (Pair::in_memory(), Rng(seed));
        for _ in 0..80 {
            for _ in 0..rng.below(8) {
                change(&pair.at(""), &mut rng);
            }
            if rng.below(8) == 0 {
                // The pre-scan hashes only files whose time stamps are older than a tick of the clock.
                std::thread::sleep(std::time::Duration::from_millis(25));
            }
            if rng.below(3) == 0 {
                pair.replicate_and_accept();
            } else {
                pair.catch_up();
            }
        }
    }
}

#[test]
fn a_bundle_is_reported_modified_only_when_it_was() {
    let mut modified = 0;
    for seed in 0..6 {
        let (mut bundle, mut rng) = (VolumeBundle::new(2), Rng(seed));
        bundle.round().unwrap();
        for _ in 0..20 {
            for _ in 0..rng.below(24) {
                change(&bundle.local[rng.below(2) as usize].data, &mut rng);
            }
            match rng.below(5) {
                0 => {
                    let (stream, before) =
                        (bundle.stream(), shoal_volume_sync::inspect(&bundle.remote).unwrap());
                    let cut = rng.below(stream.len() as u64) as usize;
                    assert!(bundle.apply(u64::MAX, &mut &stream[..cut]).is_err());
                    assert_eq!(
                        shoal_volume_sync::inspect(&bundle.remote).unwrap(),
                        before,
                        "seed {seed}"
                    );
                }
                1 => {
                    let at = rng.below(2) as usize;
                    (0..5).for_each(|_| change(&bundle.remote[at].data, &mut rng));
                    // A change that the seal misses fails the comparison after the next round.
                    if bundle.intact()[at] == Some(false) {
                        assert!(matches!(bundle.round(), Err(Error::Modified)), "seed {seed}");
                        modified += 1;
                        shoal_volume_sync::unmark(&bundle.remote[at..=at]).unwrap();
                        bundle.reconnect();
                    }
                }
                _ => {}
            }
            bundle.round().unwrap();
        }
    }
    assert!(modified > 5, "{modified}");
}
