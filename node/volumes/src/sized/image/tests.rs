//! The steps between the states of an image, up to the mount, and the decisions that follow it.

use tempfile::TempDir;

use super::*;
use crate::fake_engine::names_in;
use crate::sized::draft::Draft;

/// A plain volume whose data and metadata each have a file with its name.
fn plain(root: &TempDir, name: &str) -> Image {
    let image = Image { dir: root.path().join(name) };
    for directory in [image.dirs().data, image.dirs().meta_dir] {
        fs::create_dir_all(&directory).unwrap();
        fs::write(directory.join(name), "").unwrap();
    }
    image
}

fn with_draft(root: &TempDir) -> Image {
    let image = plain(root, "db");
    fs::write(image.dir.join(DRAFT_FILE), "draft").unwrap();
    image
}

#[tokio::test]
async fn an_interruption_before_the_adoption_leaves_the_plain_data() {
    let root = tempfile::tempdir().unwrap();
    let image = with_draft(&root);
    symlink(PLACEHOLDER, image.dir.join(REPLACED)).unwrap();
    assert!(!image.exists());
    Draft::remove_stale(&image);
    assert!(image.set_data_aside().await.is_err(), "there is no draft to adopt");
    assert_eq!(names_in(&image.dirs().data), ["db"]);
    fs::write(image.dir.join(DRAFT_FILE), "second draft").unwrap();
    image.set_data_aside().await.unwrap();
    assert!(image.is_unmounted());
}

#[tokio::test]
async fn an_interruption_after_the_adoption_leaves_the_draft_as_the_image() {
    let root = tempfile::tempdir().unwrap();
    let image = with_draft(&root);
    image.set_data_aside().await.unwrap();
    assert!(image.set_data_aside().await.is_err(), "a repetition must not exchange them back");
    Draft::remove_stale(&image);
    for _ in 0..2 {
        assert_eq!(fs::read_to_string(image.find_file().await.unwrap()).unwrap(), "draft");
    }
    assert!(image.is_unmounted() && fs::create_dir_all(image.dirs().data).is_err());
    assert_eq!(names_in(&image.dir.join(REPLACED)), ["db"], "it stays until the image is mounted");
}

#[tokio::test]
async fn the_replaced_data_is_removed_without_the_image_or_an_operators_files() {
    let root = tempfile::tempdir().unwrap();
    let image = with_draft(&root);
    fs::create_dir(image.dir.join("saved")).unwrap();
    image.set_data_aside().await.unwrap();
    image.find_file().await.unwrap();
    for _ in 0..2 {
        remove_replaced(&File::open(&image.dir).unwrap());
        assert_eq!(names_in(&image.dir), ["_data", "saved", FILE]);
    }
}

#[tokio::test]
async fn a_draft_never_replaces_an_image_file() {
    let root = tempfile::tempdir().unwrap();
    let image = plain(&root, "db");
    fs::write(image.dir.join(FILE), "image").unwrap();
    let error = Draft::create(&image, 1 << 30).await.err().unwrap();
    assert!(error.to_string().contains("already has a file"), "{error}");
    fs::write(image.dir.join(DRAFT_FILE), "draft").unwrap();
    assert_eq!(fs::read_to_string(image.find_file().await.unwrap()).unwrap(), "image");
}

#[tokio::test]
async fn an_exchange_moves_data_and_metadata_together_or_not_at_all() {
    let root = tempfile::tempdir().unwrap();
    let (one, other) = (plain(&root, "one"), plain(&root, "other"));
    let contents = || [names_in(&one.dirs().data), names_in(&one.dirs().meta_dir)].concat();
    assert!(one.exchange(&Image { dir: root.path().join("removed") }).await.is_err());
    assert_eq!(contents(), ["one"; 2]);
    for expected in ["other", "one"] {
        one.exchange(&other).await.unwrap();
        assert_eq!(contents(), [expected; 2]);
    }
}

#[tokio::test]
async fn only_a_mounted_image_without_any_data_is_removed() {
    let root = tempfile::tempdir().unwrap();
    let image = plain(&root, "db");
    fs::write(image.dir.join("shoal-reserve-0"), "").unwrap();
    fs::remove_dir_all(image.dirs().meta_dir).unwrap();
    assert!(!image.is_emptied().unwrap());
    fs::rename(image.dirs().data, image.dir.join("saved")).unwrap();
    assert!(!image.is_emptied().unwrap());
    fs::remove_dir_all(image.dir.join("saved")).unwrap();
    assert!(image.is_emptied().unwrap());
    image.remove_if_emptied().await.unwrap();
    assert!(image.dir.exists(), "it is not a mounted image");
}

#[tokio::test(start_paused = true)]
async fn a_hung_mount_blocks_neither_other_volumes_nor_a_listing() {
    let root = tempfile::tempdir().unwrap();
    let (hung, other) = (Image { dir: root.path().join("hung") }, plain(&root, "unaffected"));
    fs::create_dir(&hung.dir).unwrap();
    symlink(PLACEHOLDER, hung.dirs().data).unwrap();
    let _guard = hung.lock().await;
    timeout(BRIEF_WAIT, other.while_unmounted(async {})).await.unwrap().unwrap();
    timeout(BRIEF_WAIT, hung.remove_if_emptied()).await.unwrap().unwrap();
    assert!(hung.mount_briefly().await.unwrap_err().contains("not finished"));
}
