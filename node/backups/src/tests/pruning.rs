use std::fs;

use super::*;

fn count_parts(root: &TempDir) -> usize {
    fs::read_dir(root.path().join("data")).unwrap().count()
}

#[tokio::test]
async fn retention_ignores_clocks_and_counts_a_repeated_tick_once() {
    let (root, repository) = create_in_directory().await;
    for tick in [9_000, 9_001, 1, 2, 2] {
        prune(&repository, &back_up(&repository, tick).await, 2).await;
    }
    assert_eq!(ticks(&repository).await, [1, 2, 2]);
    for _ in 0..25 {
        prune(&repository, &back_up(&repository, 3).await, 2).await;
    }
    assert_eq!(ticks(&repository).await, [&[2; 2][..], &[3; 24]].concat());
    assert_eq!(count_parts(&root), 26);
}

#[tokio::test]
async fn a_lower_retention_and_a_restored_cluster_delete_nothing_until_it_is_confirmed() {
    let (_root, repository) = create_in_directory().await;
    for (tick, keep) in [(1, 4), (2, 4), (3, 4), (4, 1), (5, 1)] {
        prune(&repository, &back_up(&repository, tick).await, keep).await;
    }
    assert_eq!(ticks(&repository).await, [2, 3, 4, 5]);
    let restored = Identity { restores: vec!["new".into()], ..owner() };
    for tick in 6..=8 {
        let mut upload = repository.begin(&restored, "db", Wall(tick * MINUTE)).await.unwrap();
        upload.start_stream(StreamKind::Volume, "db").await.unwrap();
        let backup = upload.finish().await.unwrap();
        assert_eq!(backup.cluster(), "new");
        repository.apply_retention(&restored, &backup, &rules(2), &|_| {}).await.1.unwrap();
    }
    assert_eq!(ticks(&repository).await, [2, 3, 4, 5, 7, 8]);
    let mut own = repository.plan_pruning(&restored, "db", &rules(3), false).await.unwrap();
    own.spare_other_clusters();
    assert_eq!(own.released().count(), 0);
    let plan = repository.plan_pruning(&restored, "db", &rules(3), false).await.unwrap();
    let reported = std::sync::Mutex::new(Vec::new());
    plan.execute(&|backup| reported.lock().unwrap().push(backup.tick.0 / MINUTE)).await.unwrap();
    assert_eq!(reported.into_inner().unwrap(), [2, 3, 4]);
    assert_eq!(ticks(&repository).await, [5, 7, 8]);
}

#[tokio::test]
async fn the_last_intact_backup_of_each_volume_is_kept() {
    let (root, repository) = create_in_directory().await;
    start(&repository, 1, &[("db", b"rows"), ("wal", b"log")]).await.finish().await.unwrap();
    for tick in 2..=3 {
        prune(&repository, &back_up(&repository, tick).await, 1).await;
    }
    let truncated = back_up(&repository, 4).await;
    fs::write(part_path(&root, &truncated, 0), "").unwrap();
    prune(&repository, &truncated, 1).await;
    assert_eq!(ticks(&repository).await, [1, 3, 4]);
}

#[tokio::test]
async fn empty_backups_do_not_displace_those_with_data() {
    let (_root, repository) = create_in_directory().await;
    back_up(&repository, 1).await;
    for tick in 2..=4 {
        let mut upload = start(&repository, tick, &[("db", b"")]).await;
        upload.mark_empty();
        prune(&repository, &upload.finish().await.unwrap(), 2).await;
    }
    assert_eq!(ticks(&repository).await, [1, 4]);
    prune(&repository, &back_up(&repository, 5).await, 2).await;
    assert_eq!(ticks(&repository).await, [1, 5]);
}

#[tokio::test]
async fn a_sender_does_not_count_the_later_backup_of_another() {
    let (_root, repository) = create_in_directory().await;
    prune(&repository, &back_up(&repository, 1).await, 1).await;
    let (one, other) = (back_up(&repository, 2).await, back_up(&repository, 3).await);
    for _ in 0..2 {
        prune(&repository, &one, 1).await;
    }
    assert_eq!(ticks(&repository).await, [2, 3]);
    prune(&repository, &other, 1).await;
    assert_eq!(ticks(&repository).await, [3]);
}

#[tokio::test]
async fn abandoned_attempts_are_deleted_and_cannot_be_completed() {
    let (root, repository) = create_in_directory().await;
    let mut stalled = Vec::new();
    for tick in 1..=5 {
        stalled.push(start(&repository, tick, &[("db", b"rows"), ("wal", b"")]).await);
    }
    assert_eq!(count_parts(&root), 2);
    fs::write(root.path().join("data/notes.txt"), "not an object of shoal").unwrap();
    prune(&repository, &back_up(&repository, 6).await, 9).await;
    assert_eq!(count_parts(&root), 2);
    for upload in stalled {
        assert!(matches!(upload.finish().await, Err(Error::Missing(_))));
    }
    assert_eq!(ticks(&repository).await, [6]);
}
