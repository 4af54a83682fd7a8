//! Compaction with a plain directory in place of the mounted image.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::*;
use crate::fake_engine::{FakeEngine, add_skipped_directory, names_in};

const COPY: &str = "db.kept-1";
/// Stands for the space of the image.
const BALLAST: &str = "shoal-ballast";

struct Fixture {
    engine: FakeEngine,
    image: Image,
    scratch: Scratch,
}

impl Fixture {
    fn new() -> Self {
        let engine = FakeEngine::start();
        engine.create(COPY, "data");
        let (dirs, scratch) = (engine.dirs(COPY), Scratch::within(&engine.root(), NodeId(1)));
        let image = Image::of(&dirs.data);
        ConflictCopyDir::at(&dirs.data, &dirs.meta_dir).list().unwrap();
        for name in [BALLAST, RETAINED_FILE, IMPORTED_FILE] {
            fs::write(image.dir.join(name), "7").unwrap();
        }
        Self { engine, image, scratch }
    }

    async fn compact(
        &self,
        is_cancelled: impl Fn() -> bool + Clone + Send + Sync + 'static,
    ) -> bool {
        let sized = &self.engine.local.sized;
        let result = sized.compact(COPY, &self.image, &self.scratch, is_cancelled).await;
        assert_eq!(result.is_ok(), !self.image.dir.join(BALLAST).exists(), "{result:?}");
        assert_eq!(names_in(&self.engine.root()), [COPY, "metadata.db"]);
        result.is_ok()
    }

    fn assert_complete(&self, content: &str) {
        let dirs = self.image.dirs();
        assert_eq!(self.engine.read(COPY).as_deref(), Some(content));
        assert!(ConflictCopyDir::at(&dirs.data, &dirs.meta_dir).is_listed());
        assert_eq!(peek(&dirs).unwrap().mark, None);
        for name in [RETAINED_FILE, IMPORTED_FILE] {
            assert_eq!(fs::read_to_string(self.image.dir.join(name)).unwrap(), "7");
        }
    }
}

#[tokio::test]
async fn a_compaction_can_be_cancelled_at_each_step_and_repeated() {
    let fixture = Fixture::new();
    for limit in 0..1_000 {
        let checks = Arc::new(AtomicUsize::new(0));
        let is_done =
            fixture.compact(move || checks.fetch_add(1, Ordering::Relaxed) >= limit).await;
        fixture.assert_complete("data");
        if is_done {
            assert!(limit > 1, "the copy and the rename can each be cancelled");
            break;
        }
    }
    assert!(fixture.compact(|| false).await);
    fixture.assert_complete("data");
}

#[tokio::test]
async fn a_crash_on_either_side_of_the_rename_leaves_a_complete_copy() {
    for is_renamed in [false, true] {
        let fixture = Fixture::new();
        fixture.scratch.create_like(&fixture.image).unwrap();
        duplicate(&fixture.image, &fixture.scratch.0, u64::MAX, &|| false).unwrap();
        if is_renamed {
            fixture.image.replace_with(&fixture.scratch.0).await.unwrap();
        }
        fixture.assert_complete("data");
        fixture.engine.write(COPY, "edited later");
        assert!(fixture.compact(|| false).await);
        fixture.assert_complete("edited later");
    }
}

#[tokio::test]
async fn a_copy_that_is_used_or_changed_keeps_its_image() {
    let fixture = Fixture::new();
    fixture.engine.add_container(COPY, true);
    assert!(!fixture.compact(|| false).await);
    fixture.engine.remove_containers();
    let added = fixture.image.dirs().data.join("added");
    assert!(!fixture.compact(move || fs::write(&added, "").is_err()).await);
    fixture.assert_complete("data");
}

#[tokio::test]
async fn a_copy_that_cannot_be_duplicated_completely_keeps_its_image() {
    let fixture = Fixture::new();
    fixture.scratch.create_like(&fixture.image).unwrap();
    assert!(duplicate(&fixture.image, &fixture.scratch.0, 0, &|| false).is_err(), "no space");
    add_skipped_directory(&fixture.image.dirs().data);
    assert!(!fixture.compact(|| false).await);
}
