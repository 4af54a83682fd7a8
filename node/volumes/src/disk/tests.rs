//! The jobs that move, replace and remove plain volumes, each also interrupted and repeated.

use std::fs;

use shoal_replication::Status;
use shoal_volume_sync::{Copy, Mark, Source};
use tokio_util::sync::CancellationToken;

use super::*;
use crate::fake_engine::{FakeEngine, add_skipped_directory, names_in};

fn db() -> [String; 1] {
    ["db".to_owned()]
}

/// An engine on which a task has written the volume `db`.
async fn engine_with(content: &str) -> FakeEngine {
    let engine = FakeEngine::start();
    engine.create("db", content);
    engine.local.mark_written(&db(), 5, None, false).await.unwrap();
    engine
}

fn mark(engine: &FakeEngine) -> Option<Mark> {
    Copy::mark_of(&engine.dirs("db").meta_dir).unwrap()
}

/// The contents of the listed conflict copies, oldest first.
async fn conflicts(engine: &FakeEngine) -> Vec<String> {
    let found = engine.local.find_conflicts().await.unwrap();
    found.iter().map(|(_, copy)| engine.read(copy).unwrap()).collect()
}

#[tokio::test]
async fn conflict_copies_of_the_same_second_do_not_replace_each_other() {
    let engine = engine_with("first").await;
    engine.local.keep_as_conflict(&db(), "db").await.unwrap();
    assert_eq!((engine.read("db"), mark(&engine)), (None, None));
    engine.write("db", "second");
    // The repetition finds nothing to keep.
    for _ in 0..2 {
        engine.local.keep_as_conflict(&db(), "db").await.unwrap();
        assert_eq!(conflicts(&engine).await, ["first", "second"]);
    }
}

#[tokio::test]
async fn a_conflict_copy_is_listed_once_under_either_label() {
    let engine = engine_with("both").await;
    engine.local.keep_as_conflict(&db(), "db").await.unwrap();
    assert_eq!(engine.local.engine.labelled("shoal.kept").await.unwrap().len(), 1);
    for (name, label) in [("db.kept-1", "shoal.kept"), ("db.kept-2", CONFLICT_LABEL)] {
        let copy = engine.local.engine.create(name, json!({ label: "" })).await.unwrap();
        fs::write(copy.data.join("file"), label).unwrap();
        ConflictCopyDir::at(&copy.data, &copy.meta_dir).list().unwrap();
    }
    assert_eq!(engine.local.find_conflicts().await.unwrap().len(), 3);
}

#[tokio::test]
async fn a_conflict_copy_is_made_again_after_an_interruption_before_the_move() {
    let engine = engine_with("data").await;
    let labels = json!({ CONFLICT_LABEL: "" });
    let empty = engine.local.engine.create("db.kept-1", labels).await.unwrap();
    ConflictCopyDir::at(&empty.data, &empty.meta_dir).list().unwrap();
    engine.local.unmark(&db(), "db").await.unwrap();
    assert_eq!((engine.read("db").as_deref(), mark(&engine)), (Some("data"), None));
    assert!(conflicts(&engine).await.is_empty());
    engine.local.keep_as_conflict(&db(), "db").await.unwrap();
    assert_eq!(conflicts(&engine).await, ["data"]);
}

#[tokio::test]
async fn an_image_that_becomes_a_conflict_copy_loses_its_mark_and_its_earlier_age() {
    let engine = engine_with("data").await;
    let dirs = engine.dirs("db");
    fs::write(dirs.data.with_file_name(RETAINED_FILE), "999999999").unwrap();
    for _ in 0..2 {
        prepare_conflict_image(&dirs).unwrap();
        assert!(!dirs.data.with_file_name(RETAINED_FILE).exists() && mark(&engine).is_none());
        assert!(ConflictCopyDir::at(&dirs.data, &dirs.meta_dir).is_listed());
    }
}

#[tokio::test]
async fn a_dismissed_conflict_copy_keeps_its_data() {
    let engine = engine_with("data").await;
    engine.local.keep_as_conflict(&db(), "db").await.unwrap();
    let (_, copy) = engine.local.find_conflicts().await.unwrap().remove(0);
    engine.local.mark_dismissed(&copy).await.unwrap();
    assert!(conflicts(&engine).await.is_empty());
    assert_eq!(engine.read(&copy).as_deref(), Some("data"));
}

#[tokio::test]
async fn a_restore_keeps_the_previous_data_and_can_be_undone() {
    let engine = engine_with("old").await;
    engine.create("source", "new");
    engine.local.restore(&db(), "db", "source").await.unwrap();
    assert_eq!((engine.read("db").as_deref(), mark(&engine)), (Some("new"), None));
    assert!(!engine.volumes().contains(&"source".to_owned()));
    let (_, previous) = engine.local.find_conflicts().await.unwrap().remove(0);
    engine.local.restore(&db(), "db", &previous).await.unwrap();
    assert_eq!(engine.read("db").as_deref(), Some("old"));
    assert_eq!(conflicts(&engine).await, ["new"]);
}

#[tokio::test]
async fn a_restore_continues_after_the_previous_data_was_moved_aside() {
    let engine = engine_with("old").await;
    engine.create("source", "new");
    engine.local.keep_as_conflict(&db(), "db").await.unwrap();
    engine.local.restore(&db(), "db", "source").await.unwrap();
    assert_eq!(engine.read("db").as_deref(), Some("new"));
    assert_eq!(conflicts(&engine).await, ["old"]);
}

#[tokio::test]
async fn a_repeated_restore_does_not_empty_the_volume() {
    let engine = engine_with("old").await;
    engine.create("source", "new");
    fs::write(engine.dirs("source").data.with_file_name(IMPORTED_FILE), "").unwrap();
    // This keeps the emptied source from being removed, as a crash would.
    engine.add_container("source", false);
    engine.local.restore(&db(), "db", "source").await.unwrap();
    assert_eq!(engine.local.restore(&db(), "db", "source").await, Err("source is empty".into()));
    assert_eq!(engine.read("db").as_deref(), Some("new"));
    assert_eq!(conflicts(&engine).await, ["old"]);
}

#[tokio::test]
async fn an_empty_archive_empties_the_volume() {
    let engine = engine_with("old").await;
    let source = engine.local.engine.create("source", json!({})).await.unwrap();
    fs::write(source.data.with_file_name(IMPORTED_FILE), "").unwrap();
    engine.local.restore(&db(), "db", "source").await.unwrap();
    assert_eq!((engine.read("db"), conflicts(&engine).await), (None, vec!["old".to_owned()]));
}

#[tokio::test]
async fn a_restore_changes_nothing_without_its_source_or_beside_a_writer() {
    let engine = engine_with("old").await;
    engine.create("source", "new");
    assert!(engine.local.restore(&db(), "db", "missing").await.is_err());
    for used in ["db", "source"] {
        engine.add_container(used, true);
        assert!(engine.local.restore(&db(), "db", "source").await.is_err());
        engine.remove_containers();
    }
    assert_eq!(engine.volumes(), ["db", "source"]);
    assert_eq!(engine.read("db").as_deref(), Some("old"));
    assert_eq!(mark(&engine), Some(Mark::Written { epoch: 5 }));
}

/// Applies the volume `writer` as a first round to `db`. `before_commit` runs after the inventory has been sent.
async fn rejoin(
    engine: &FakeEngine,
    cancelled: CancellationToken,
    before_commit: impl FnOnce(),
) -> Result<(), JobFailure> {
    let (mut target, mut inventory) = (Target::open(&[engine.dirs("db")]).unwrap(), Vec::new());
    target.inventory(&mut inventory).unwrap();
    let source = Source::from_inventory(&[engine.dirs("writer")], &mut inventory.as_slice());
    let mut round = Vec::new();
    source.unwrap().difference(&mut round, None).unwrap();
    before_commit();
    let mut keeper = engine.local.conflict_keeper(&db(), cancelled).await.unwrap();
    keeper.min_partial_bytes = 0;
    let position = Position { epoch: 6, round: 1 };
    blocking(move || {
        keeper.keep_and_apply(&mut target, &mut round.as_slice(), position).map_err(failure)
    })
    .await
}

/// An engine with the volumes `db` and `writer`, which differ in one file and share a much larger one.
async fn diverged_engine() -> FakeEngine {
    let engine = engine_with("unsent").await;
    engine.create("writer", "later data");
    for volume in ["db", "writer"] {
        let path = engine.dirs(volume).data.join("shared");
        fs::write(&path, vec![1; 1 << 20]).unwrap();
        let file = fs::File::open(path).unwrap();
        file.set_modified(std::time::UNIX_EPOCH).and_then(|()| file.sync_all()).unwrap();
    }
    engine
}

#[tokio::test]
async fn a_partial_copy_is_listed_and_cannot_replace_the_volume() {
    let engine = diverged_engine().await;
    rejoin(&engine, CancellationToken::new(), || {}).await.unwrap();
    assert_eq!(conflicts(&engine).await, ["unsent"]);
    let (volume, copy) = engine.local.find_conflicts().await.unwrap().remove(0);
    assert!(volume == "db" && is_partial_copy(&copy), "{copy}");
    assert_eq!(names_in(&engine.dirs(&copy).data), ["file"]);
    assert!(engine.local.restore(&db(), "db", &copy).await.is_err());
    assert_eq!(engine.read("db").as_deref(), Some("later data"));
}

#[tokio::test]
async fn a_first_round_that_is_not_committed_leaves_no_conflict_copy() {
    let (engine, cancelled) = (diverged_engine().await, CancellationToken::new());
    assert!(rejoin(&engine, cancelled.clone(), || cancelled.cancel()).await.is_err());
    let edit = || engine.write("db", "edited meanwhile");
    assert!(rejoin(&engine, CancellationToken::new(), edit).await.is_err());
    assert_eq!(engine.volumes(), ["db", "writer"]);
    assert_eq!(mark(&engine), Some(Mark::Written { epoch: 5 }));
    rejoin(&engine, CancellationToken::new(), || {}).await.unwrap();
    assert_eq!(conflicts(&engine).await, ["edited meanwhile"]);
}

#[tokio::test]
async fn a_copy_that_has_changed_since_the_decision_is_not_removed() {
    let engine = engine_with("old").await;
    let fingerprints = engine.local.inspect(&db()).await.unwrap().fingerprints();
    engine.write("db", "changed");
    assert!(engine.local.remove(&db(), &fingerprints).await.is_err());
    assert_eq!(engine.read("db").as_deref(), Some("changed"));
}

#[tokio::test]
async fn the_removal_of_a_bundle_continues_after_an_interruption_and_spares_a_new_volume() {
    let (engine, bundle) = (engine_with("rows").await, ["db".to_owned(), "log".to_owned()]);
    engine.create("log", "lines");
    engine.add_container("log", false);
    let before = engine.local.inspect(&bundle).await.unwrap().fingerprints();
    assert!(engine.local.remove(&bundle, &before).await.is_err());
    assert_eq!(engine.volumes(), ["log"]);
    engine.remove_containers();
    let after = engine.local.inspect(&bundle).await.unwrap().fingerprints();
    engine.local.remove(&bundle, &after).await.unwrap();
    assert!(engine.volumes().is_empty());
    engine.create("log", "other lines");
    assert!(engine.local.remove(&bundle, &after).await.is_err());
    assert_eq!(engine.volumes(), ["log"]);
}

#[tokio::test]
async fn a_missing_volume_is_created_only_on_request() {
    let engine = engine_with("data").await;
    fs::remove_dir_all(engine.root().join("db")).unwrap();
    for bundle in [db(), ["other".to_owned()]] {
        assert!(engine.local.mark_written(&bundle, 6, None, false).await.is_err());
        assert!(!engine.local.inspect(&bundle).await.unwrap().volumes[0].exists);
        engine.local.mark_written(&bundle, 6, Some(Labels::new()), false).await.unwrap();
        assert!(engine.local.inspect(&bundle).await.unwrap().volumes[0].exists);
    }
}

#[tokio::test]
async fn skipped_data_is_a_problem_until_it_is_gone() {
    let engine = engine_with("data").await;
    let inspect = async || {
        let has_skipped = engine.local.inspect(&db()).await.unwrap().volumes[0].has_skipped;
        engine
            .local
            .status
            .publish([("db".to_owned(), Status::default())].into(), std::time::Duration::ZERO);
        (has_skipped, engine.local.status.all().0["db"].reason.contains("no copy or backup has it"))
    };
    std::os::unix::net::UnixListener::bind(engine.dirs("db").data.join("socket")).unwrap();
    assert_eq!(inspect().await, (false, false));
    let cache = engine.dirs("db").data.join("cache");
    fs::create_dir(&cache).unwrap();
    add_skipped_directory(&cache);
    assert_eq!(inspect().await, (true, true));
    fs::remove_dir_all(cache).unwrap();
    assert_eq!(inspect().await, (false, false));
}
