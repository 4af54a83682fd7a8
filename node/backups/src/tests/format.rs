use std::fs;

use super::*;
use crate::cipher::{self, MAX_CONTENT_BYTES};
use crate::manifest::{MANIFESTS, MARKER, hash_series};

#[tokio::test]
async fn streams_are_read_back_and_any_change_to_a_part_is_detected() {
    let (root, repository) = create_in_directory().await;
    let large = b"0123456789a".repeat(3 * MAX_CONTENT_BYTES / 10);
    let volumes = [("large", &large[..]), ("empty", b""), ("exact", &large[..MAX_CONTENT_BYTES])];
    let backup = start(&repository, 1, &volumes).await.finish().await.unwrap();
    for (index, (name, data)) in volumes.iter().enumerate() {
        assert!(read(&repository, &backup, index).await.unwrap() == *data, "{name}");
    }
    assert!(backup.stored_bytes() < backup.bytes() / 100);

    let other = back_up(&repository, 2).await;
    let stored = |backup, part| fs::read(part_path(&root, backup, part)).unwrap();
    let original = stored(&backup, 0);
    let mut flipped = original.clone();
    flipped[60] ^= 1;
    let truncated = original[..original.len() - 1].to_vec();
    for changed in [flipped, truncated, Vec::new(), stored(&backup, 1), stored(&other, 0)] {
        fs::write(part_path(&root, &backup, 0), changed).unwrap();
        assert!(matches!(read(&repository, &backup, 0).await, Err(Error::Damaged(_))));
    }
    fs::write(part_path(&root, &backup, 0), original).unwrap();
    fs::remove_file(part_path(&root, &backup, 3)).unwrap();
    assert!(matches!(read(&repository, &backup, 0).await, Err(Error::Missing(_))));
}

#[tokio::test]
async fn only_the_owner_and_its_restored_successor_may_write() {
    let (root, repository) = create_in_directory().await;
    let target = target(Location::Directory(root.path().into()));
    for other in [identity("two", &["a"]), identity("one", &["reinstalled"])] {
        assert!(matches!(
            Repository::create(&target, &other).await,
            Err(Error::OtherCluster { .. })
        ));
        assert!(matches!(
            repository.begin(&other, "db", Wall(1)).await,
            Err(Error::OtherCluster { .. })
        ));
    }
    repository.begin(&identity("one", &["a", "restored"]), "db", Wall(1)).await.unwrap();
    let wrong = Target { key: SecretKey::parse(&"x".repeat(32)).unwrap(), ..target.clone() };
    assert!(matches!(Repository::create(&wrong, &owner()).await, Err(Error::WrongKey(_))));

    back_up(&repository, 1).await;
    fs::remove_file(root.path().join(MARKER)).unwrap();
    assert_eq!(ticks(&Repository::open(&target).await.unwrap()).await, [1]);
    assert!(matches!(Repository::create(&wrong, &owner()).await, Err(Error::NoMarker(_))));
}

#[tokio::test]
async fn nothing_is_written_to_an_unmounted_directory() {
    let (root, repository) = create_in_directory().await;
    let upload = start(&repository, 1, &[("db", b"rows")]).await;
    fs::remove_dir_all(&root).and_then(|()| fs::create_dir(&root)).unwrap();
    assert!(upload.finish().await.unwrap_err().to_string().contains("mounted"));
    let opened = Repository::open(&target(Location::Directory(root.path().into()))).await;
    assert!(matches!(opened, Err(Error::NoRepository(_))));
    assert_eq!(fs::read_dir(&root).unwrap().count(), 0);
}

#[tokio::test]
async fn the_latest_backup_is_chosen_by_sequence_and_a_damaged_one_is_reported() {
    let (root, repository) = create_in_directory().await;
    for tick in 1..=3 {
        back_up(&repository, tick).await;
    }
    let mut listing = repository.list().await.unwrap();
    // The second sender's clock was ahead.
    for (backup, taken) in listing.backups.iter_mut().zip([1_500, 99_000, 3_000]) {
        backup.taken = Wall(taken);
    }
    let chosen = |at| listing.latest(at, |_| true).first().map(|backup| backup.tick.0 / MINUTE);
    assert_eq!([None, Some(Wall(1_000)), Some(Wall(999))].map(chosen), [Some(3), Some(1), None]);
    for (index, is_latest) in [(0, false), (2, true)] {
        fs::write(root.path().join(listing.backups[index].id.name_in(MANIFESTS)), "").unwrap();
        assert_eq!(
            repository.list().await.unwrap().unreadable_latest().next().is_some(),
            is_latest
        );
    }
}

#[tokio::test]
async fn data_is_paired_with_the_state_that_was_backed_up_after_it() {
    let (_root, repository) = create_in_directory().await;
    let (template, state) = (back_up(&repository, 1).await, crate::CLUSTER_SERIES);
    let backups = [("db", 10), ("db", 100), ("db", 200), (state, 12), (state, 102), (state, 9_000)]
        .map(|(series, second)| Manifest {
            series: series.into(),
            taken: Wall(second * 1_000),
            ..template.clone()
        });
    let listing = crate::Listing { backups: backups.into(), unreadable: Vec::new() };
    let chosen =
        |at: u64| listing.matching_state(Some(Wall(at * 1_000))).map(|state| state.taken.0 / 1_000);
    assert_eq!([9, 10, 99, 100, 200].map(chosen), [None, Some(12), Some(12), Some(102), Some(102)]);
}

#[tokio::test]
async fn a_history_has_the_backups_of_a_cluster_and_the_earlier_ones_of_its_predecessors() {
    let (_root, repository) = create_in_directory().await;
    let template = back_up(&repository, 1).await;
    // Each letter is a restore, and the original cluster has none.
    let restores = |letters: &str| Vec::from_iter(letters.chars().map(String::from));
    let listing = |writers: &[&str]| crate::Listing {
        backups: Vec::from_iter((1..).zip(writers).map(|(time, writer)| Manifest {
            taken: Wall(time),
            lineage: [vec!["one".to_owned()], restores(writer)].concat(),
            ..template.clone()
        })),
        unreadable: Vec::new(),
    };
    let mixed = listing(&["", "a", "", "b", "ac"]);
    for (cluster, times) in
        [("", &[1, 3][..]), ("a", &[1, 2]), ("b", &[1, 3, 4]), ("ac", &[1, 2, 5])]
    {
        let restores = restores(cluster);
        assert_eq!(Vec::from_iter(mixed.history_of(&restores).map(|backup| backup.taken.0)), times);
    }
    assert!(listing(&["", "a", "ac"]).is_linear());
    assert!(!listing(&["a", ""]).is_linear() && !listing(&["a", "b"]).is_linear());
    let is_shared = |writers, restored| {
        listing(writers).find_other_writer(&restores("a"), Wall(restored)).is_some()
    };
    assert!(is_shared(&["", ""], 1) && !is_shared(&["", ""], 2) && !is_shared(&["", "", "a"], 1));
}

/// The repository was written by another implementation of the format.
#[tokio::test]
async fn format_1_stays_readable() {
    let target = target(Location::Directory(fs::canonicalize("tests/format-1").unwrap()));
    let repository = Repository::open(&target).await.unwrap();
    let backup = repository.list().await.unwrap().backups.remove(0);
    assert_eq!((backup.id.series, backup.taken), (hash_series("db"), Wall(2_000)));
    for kind in [StreamKind::Volume, StreamKind::Dump, StreamKind::State] {
        assert!(backup.find(kind, "db").is_some());
    }
    assert_eq!(read(&repository, &backup, 0).await.unwrap(), b"rows");
    // Its manifest has no lineage.
    assert_eq!(backup.cluster(), repository.read_marker().await.unwrap().unwrap().name());
    let newer = cipher::decode(&target.key, "name", b"shoal object 2\n".to_vec());
    assert_eq!(newer, Err(Error::NewerFormat("name".into())));
}

#[test]
fn the_json_of_targets_is_stable_and_debug_output_hides_secrets() {
    for location in [
        r#"{"directory":"/mnt"}"#,
        r#"{"s3":{"endpoint":"e","region":"r","bucket":"b","prefix":"p","access_key":"a","secret_key":"kkk","ca":null}}"#,
    ] {
        let json = format!(r#"{{"location":{location},"key":"{}"}}"#, "k".repeat(32));
        let target: Target = serde_json::from_str(&json).unwrap();
        assert_eq!(serde_json::to_string(&target).unwrap(), json);
        assert!(!format!("{target:?}").contains("kkk"));
    }
}
