//! Volumes that change at random, with everything that may go wrong on the way. A seed says what.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use copies::{Copy, Error, Original, Position};

use crate::groups::Group;
use crate::pair::Pair;

struct Chance(u64);

impl Chance {
    /// SplitMix64 (Steele and others, 2014).
    fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        (z ^ (z >> 31)) % end
    }
}

/// Few names, so that they meet often.
fn name(root: &Path, chance: &mut Chance) -> PathBuf {
    let mut path = root.join(["a", "b", "c"][chance.below(3) as usize]);
    while chance.below(2) == 0 {
        path.push(["a", "b", "c-"][chance.below(3) as usize]);
    }
    path
}

fn change(root: &Path, chance: &mut Chance) {
    let (one, other) = (name(root, chance), name(root, chance));
    // Most of these fail now and then, since the names are drawn; that is fine.
    let open = || File::options().write(true).open(&one);
    let _ = match chance.below(13) {
        0 | 1 => fs::create_dir(&one),
        2 | 3 => {
            let len = [0, 10, 5_000, 70_000, 1_100_000][chance.below(5) as usize];
            fs::write(&one, vec![chance.below(4) as u8; len])
        }
        4 | 5 => open().and_then(|file| {
            let len = file.metadata()?.len() + 10;
            file.write_all_at(&[chance.below(256) as u8; 100], chance.below(len))
        }),
        6 => open().and_then(|file| file.set_len(chance.below(200_000))),
        7 | 8 => fs::rename(&one, &other),
        9 => fs::hard_link(&one, &other),
        10 => symlink(&other, &one),
        11 => fs::remove_dir_all(&one).or_else(|_| fs::remove_file(&one)),
        _ if one.is_symlink() => Ok(()),
        _ => fs::set_permissions(&one, PermissionsExt::from_mode(0o700 + chance.below(64) as u32)),
    };
}

#[test]
fn a_copy_follows_whatever_happens() {
    for seed in 0..8 {
        let (mut pair, mut chance) = (Pair::in_memory(), Chance(seed));
        for _ in 0..30 {
            for _ in 0..chance.below(12) {
                change(&pair.at(""), &mut chance);
            }
            match chance.below(8) {
                // It arrives, and the answer is lost. What is made next does not fit, and says so.
                0 => {
                    let lost = pair.follow();
                    let mut stream = Vec::new();
                    fs::write(pair.at("more"), chance.below(1000).to_string()).unwrap();
                    pair.original.difference(&mut stream, None).unwrap();
                    let next = pair.copy.round(&mut stream.as_slice(), Position::default());
                    if pair.round > 1 && !lost.is_empty() {
                        assert!(matches!(next, Err(Error::OtherBasis)), "seed {seed}: {next:?}");
                    }
                    let mut inventory = Vec::new();
                    pair.copy.inventory(&mut inventory).unwrap();
                    pair.original =
                        Original::against(&pair.at(""), &mut inventory.as_slice()).unwrap();
                }
                // Part of it arrives, and both begin anew.
                1 => {
                    let mut stream = Vec::new();
                    pair.original.difference(&mut stream, None).unwrap();
                    stream.truncate(chance.below(stream.len() as u64) as usize);
                    assert!(pair.copy.round(&mut stream.as_slice(), Position::default()).is_err());
                    let _ = pair.copy.fill(&mut stream.as_slice(), &mut |_| {});
                    pair.copy =
                        Copy::open(&pair.there(""), &pair.dir.path().join("beside")).unwrap();
                    let mut inventory = Vec::new();
                    pair.copy.inventory(&mut inventory).unwrap();
                    pair.original =
                        Original::against(&pair.at(""), &mut inventory.as_slice()).unwrap();
                }
                _ => {}
            }
            pair.follow_and_accept();
        }
    }
}

#[test]
fn a_group_is_reported_modified_only_when_it_was() {
    let mut modified = 0;
    for seed in 0..6 {
        let (mut group, mut chance) = (Group::new(2), Chance(seed));
        group.round().unwrap();
        for _ in 0..20 {
            for _ in 0..chance.below(24) {
                change(&group.here[chance.below(2) as usize].data, &mut chance);
            }
            match chance.below(5) {
                0 => {
                    let (stream, before) = (group.stream(), copies::inspect(&group.there).unwrap());
                    let cut = chance.below(stream.len() as u64) as usize;
                    assert!(group.take(u64::MAX, &mut &stream[..cut]).is_err());
                    assert_eq!(copies::inspect(&group.there).unwrap(), before, "seed {seed}");
                }
                1 => {
                    let at = chance.below(2) as usize;
                    (0..5).for_each(|_| change(&group.there[at].data, &mut chance));
                    // A change that the seal misses fails the comparison after the next round.
                    if group.intact()[at] == Some(false) {
                        assert!(matches!(group.round(), Err(Error::Modified)), "seed {seed}");
                        modified += 1;
                        copies::unmark(&group.there[at..=at]).unwrap();
                        group.reconnect();
                    }
                }
                _ => {}
            }
            group.round().unwrap();
        }
    }
    assert!(modified > 5, "{modified}");
}
