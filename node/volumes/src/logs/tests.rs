//! The log of a standby copy, as the driver's jobs and its timer see it.

use membership::id::NodeId;
use shoal_model::io::volumes::{BundleVolume, VolumeAssignment, VolumeMark};
use shoal_volume_sync::{Original, Position};
use tokio::sync::watch;

use super::*;
use crate::fake_engine::FakeEngine;

fn db() -> [String; 1] {
    ["db".to_owned()]
}

/// An engine whose copy of `db` has the content "old", and a logged round with "new".
async fn standby() -> FakeEngine {
    let engine = FakeEngine::start();
    engine.create("writer", "old");
    engine.create("db", "");
    let mut original = Original::new(&engine.dirs("writer").data);
    let mut target = Target::open(&[engine.dirs("db")]).unwrap();
    for round in 1..=2 {
        let mut stream = Vec::new();
        let difference = original.difference(&mut stream, None).unwrap();
        original.accept(difference);
        let position = Position { epoch: 1, round };
        target.log_round(&engine.root(), &|_| u64::MAX, &mut &stream[..], position).unwrap();
        engine.write("writer", "new");
    }
    *engine.local.disks.lock(&db()).await = Some(target);
    assert_state(&engine, "old").await;
    engine
}

/// Asserts that an inspection finds a valid copy at the logged position, and the content afterwards.
async fn assert_state(engine: &FakeEngine, content: &str) {
    let state = engine.local.inspect(&db()).await.unwrap().volumes[0];
    assert!(matches!(state.mark, Some(VolumeMark::Copy(position)) if position.round == 2));
    assert_eq!(state.seal, Some(state.fingerprint));
    assert_eq!(engine.read("db").as_deref(), Some(content));
}

#[tokio::test]
async fn a_log_is_applied_when_it_is_due_and_its_stream_continues() {
    let (before, engine) = (Instant::now(), standby().await);
    engine.local.disks.apply_due_logs(before);
    assert_state(&engine, "old").await;
    engine.local.disks.apply_due_logs(Instant::now() + Duration::from_secs(60));
    assert_state(&engine, "new").await;
    assert!(engine.local.disks.lock(&db()).await.is_some());
}

#[tokio::test]
async fn a_log_is_applied_for_a_sender_or_a_new_role_at_shutdown_and_after_its_stream_has_failed() {
    let engine = standby().await;
    apply_to_files(vec![engine.dirs("db")]).await.unwrap();
    assert_state(&engine, "new").await;

    let engine = standby().await;
    engine.local.apply_log(&db()).await.unwrap();
    assert_state(&engine, "new").await;

    let engine = standby().await;
    engine.local.disks.apply_all_logs().await;
    assert_state(&engine, "new").await;

    let engine = standby().await;
    *engine.local.disks.lock(&db()).await = None;
    assert_state(&engine, "new").await;
}

#[tokio::test]
async fn a_promotion_and_a_conflict_copy_have_the_logged_rounds() {
    let engine = standby().await;
    engine.local.mark_written(&db(), 2, None, false).await.unwrap();
    assert_eq!(engine.read("db").as_deref(), Some("new"));

    let engine = standby().await;
    engine.local.keep_as_conflict(&db(), "db").await.unwrap();
    let (_, copy) = engine.local.find_conflicts().await.unwrap().remove(0);
    assert_eq!(engine.read(&copy).as_deref(), Some("new"));
}

#[tokio::test]
async fn only_a_standby_logs_and_only_if_no_other_needs_its_snapshots() {
    let engine = standby().await;
    let logs = |role, size, has_several_standbys| {
        let assignment = VolumeAssignment {
            volumes: vec![BundleVolume { name: "db".into(), history: Default::default(), size }],
            epoch: 1,
            role,
            copied: true,
            has_several_standbys,
            removed: None,
            keeps_unique_writes: false,
            policy: Default::default(),
            suspects: Default::default(),
        };
        let (_sender, assignments) = watch::channel(Arc::new([("db".into(), assignment)].into()));
        engine.local.log_dir(&db(), &assignments) == Some(engine.root())
    };
    let standby = || VolumeRole::Secondary { writer: NodeId(1) };
    assert!(logs(standby(), None, true) && logs(standby(), Some(1 << 30), false));
    assert!(!logs(standby(), Some(1 << 30), true));
    assert!(!logs(VolumeRole::Idle { redundant: false }, None, false));
}
