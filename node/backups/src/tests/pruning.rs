use std::fs;

use super::*;

fn count_parts(root: &TempDir) -> usize {
    fs::read_dir(root.path().join("data")).unwrap().count()
}

#[tokio::test]
async fn retention_ignores_clocks_and_counts_a_repeated_tick_once() {
    let (root, repository) = create_in_directory().await;
    for tick in [9_000, 9_001, 1, 2, 2] {
        repository.prune(&back_up(&repository, tick).await, 2).await.unwrap();
    }
    assert_eq!(ticks(&repository).await, [1, 2, 2]);
    assert_eq!(repository.prune(&back_up(&repository, 3).await, 0).await, Ok(3));
    assert_eq!((ticks(&repository).await, count_parts(&root)), (vec![3], 1));
    for _ in 0..24 {
        back_up(&repository, 4).await;
    }
    assert_eq!(repository.prune(&back_up(&repository, 4).await, 2).await, Ok(1));
    assert_eq!(ticks(&repository).await[..2], [3, 4]);
}

#[tokio::test]
async fn the_last_intact_backup_of_each_volume_is_kept() {
    let (root, repository) = create_in_directory().await;
    start(&repository, 1, &[("db", b"rows"), ("wal", b"log")]).await.finish().await.unwrap();
    back_up(&repository, 2).await;
    back_up(&repository, 3).await;
    let truncated = back_up(&repository, 4).await;
    fs::write(part_path(&root, &truncated, 0), "").unwrap();
    repository.prune(&truncated, 1).await.unwrap();
    assert_eq!(ticks(&repository).await, [1, 3, 4]);
}

#[tokio::test]
async fn empty_backups_do_not_displace_those_with_data() {
    let (_root, repository) = create_in_directory().await;
    back_up(&repository, 1).await;
    for tick in 2..=4 {
        let mut upload = start(&repository, tick, &[("db", b"")]).await;
        upload.mark_empty();
        repository.prune(&upload.finish().await.unwrap(), 2).await.unwrap();
    }
    assert_eq!(ticks(&repository).await, [1, 4]);
    repository.prune(&back_up(&repository, 5).await, 2).await.unwrap();
    assert_eq!(ticks(&repository).await, [1, 5]);
}

#[tokio::test]
async fn two_senders_of_one_tick_leave_an_intact_backup() {
    let (_root, repository) = create_in_directory().await;
    let one = start(&repository, 1, &[("db", b"rows")]).await;
    let other = back_up(&repository, 1).await;
    let one = one.finish().await.unwrap();
    tokio::try_join!(repository.prune(&one, 1), repository.prune(&other, 1)).unwrap();
    let left = repository.list().await.unwrap().backups;
    assert_eq!(read(&repository, &left[0], 0).await.unwrap(), b"rows");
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
    repository.prune(&back_up(&repository, 6).await, 9).await.unwrap();
    assert_eq!(count_parts(&root), 2);
    for upload in stalled {
        assert!(matches!(upload.finish().await, Err(Error::Missing(_))));
    }
    assert_eq!(ticks(&repository).await, [6]);
}
