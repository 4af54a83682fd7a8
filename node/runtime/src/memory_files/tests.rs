use super::*;
use membership::id::{AssetId, ClusterId, NodeId};
use serde_json::json;
use shoal_model::spec::files::{RedactedBytes, SecretDriver};

fn memory(layout: Layout) -> (Arc<MemoryFiles>, tempfile::TempDir) {
    let dir = tempfile::tempdir_in("/dev/shm").unwrap();
    let owner = Owner { cluster: ClusterId(1), node: NodeId(2) };
    let candidates = [PathBuf::from("/proc/none"), dir.path().join("files")].into_iter();
    let vault = Arc::new(Vault::new(&[1; 32]));
    (Arc::new(MemoryFiles::open_in(candidates, owner, layout, vault)), dir)
}

fn file(kind: AssetKind, name: &str, path: &str, content: RedactedBytes) -> TaskFile {
    TaskFile {
        kind,
        id: AssetId(3),
        name: name.to_owned(),
        target: name.to_owned(),
        path: path.to_owned(),
        uid: 0,
        gid: 0,
        mode: 0o440,
        content,
        driver: None,
        templated: false,
        signal: None,
        keys: None,
    }
}

fn files(memory: &MemoryFiles, config: &str, templated: bool) -> Arc<TaskFiles> {
    let encrypted = memory.vault.encrypt("key", b"hunter2").unwrap();
    let content = RedactedBytes::new(config.as_bytes());
    let config = file(AssetKind::Config, "site", "/etc/site.conf", content);
    Arc::new(TaskFiles {
        files: vec![
            file(AssetKind::Secret, "key", "/run/secrets/key", encrypted),
            TaskFile { templated, signal: Some("HUP".into()), ..config },
        ],
        context: json!({"Task": {"Slot": "4"}}),
        env: vec!["A=1".to_owned(), "A=2".to_owned()],
        ..TaskFiles::default()
    })
}

const TASK: TaskId = TaskId(77);

#[tokio::test]
async fn files_are_decrypted_expanded_written_and_removed() {
    let (memory, _dir) = memory(Layout::Flat);
    let text = "{{env \"A\"}} {{secret \"key\"}} {{.Task.Slot}}";
    let placed = memory.write(TASK, &files(&memory, text, true)).await.unwrap();
    assert_eq!(fs::read(&placed[0].host).unwrap(), b"hunter2");
    assert_eq!(fs::read(&placed[1].host).unwrap(), b"2 hunter2 4");
    assert_eq!(placed[1].path, "/etc/site.conf");
    let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!(mode(&placed[0].host), 0o440);
    assert_eq!(mode(placed[0].host.parent().unwrap()), 0o700);
    assert_eq!(memory.tasks(), [TASK]);
    memory.remove(TASK).await;
    memory.remove(TASK).await;
    assert_eq!(memory.tasks(), []);
}

#[tokio::test]
async fn only_changed_files_are_replaced_in_place() {
    let (memory, _dir) = memory(Layout::Tree);
    let placed = memory.write(TASK, &files(&memory, "old and long", false)).await.unwrap();
    assert!(placed[1].host.ends_with("etc/site.conf"), "{placed:?}");
    let inode = fs::metadata(&placed[1].host).unwrap().ino();
    let refresh = |text: &str| {
        let files = files(&memory, text, false);
        let memory = Arc::clone(&memory);
        async move { memory.refresh(TASK, &files).await.unwrap() }
    };
    assert_eq!(refresh("old and long").await, [""; 0]);
    assert_eq!(refresh("new").await, ["HUP"]);
    assert_eq!(refresh("new").await, ["HUP"], "the signal is due until it was sent");
    memory.confirm_signal(TASK, "HUP");
    assert_eq!(fs::read(&placed[1].host).unwrap(), b"new");
    assert_eq!(fs::metadata(&placed[1].host).unwrap().ino(), inode);
    fs::remove_file(&placed[1].host).unwrap();
    assert_eq!(refresh("newer").await, [""; 0], "a refresh does not create missing files");
}

#[tokio::test]
async fn driver_secret_is_kept_for_the_lifetime_of_the_task() {
    let (memory, _dir) = memory(Layout::Flat);
    let driven = |config: &str| {
        let mut files = TaskFiles::clone(&files(&memory, config, true));
        files.files[0].driver = Some(SecretDriver { plugin: "vault".into(), labels: [].into() });
        Arc::new(files)
    };
    let first = driven("a {{secret \"key\"}}");
    let error = memory.write(TASK, &first).await.unwrap_err();
    assert!(error.to_string().contains("from the plugin vault"), "{error}");
    memory.provide(TASK, &first.files[0], b"once".to_vec().into()).await.unwrap();
    let placed = memory.write(TASK, &first).await.unwrap();
    memory.refresh(TASK, &driven("b {{secret \"key\"}}")).await.unwrap();
    assert_eq!(fs::read(&placed[0].host).unwrap(), b"once");
    assert_eq!(fs::read(&placed[1].host).unwrap(), b"b once");
    assert!(memory.is_provided(TASK, &first.files[0]));
    memory.remove(TASK).await;
    assert!(!memory.is_provided(TASK, &first.files[0]));
}

#[tokio::test]
async fn errors_name_the_cause_without_the_content() {
    let (memory, _dir) = memory(Layout::Flat);
    let error = memory.write(TASK, &files(&memory, "{{.None}}", true)).await.unwrap_err();
    assert!(error.to_string().contains("the config site cannot be expanded"), "{error}");
    let other = Arc::new(MemoryFiles {
        issuer: None,
        root: memory.root.clone(),
        layout: Layout::Flat,
        vault: Arc::new(Vault::new(&[2; 32])),
    });
    let error = other.write(TASK, &files(&memory, "x", false)).await.unwrap_err();
    assert!(error.to_string().contains("secret key cannot be decrypted"), "{error}");
    let disk = tempfile::tempdir_in("/var/tmp").unwrap();
    let owner = Owner { cluster: ClusterId(1), node: NodeId(2) };
    let on_disk = MemoryFiles::open_in(
        [disk.path().join("files")].into_iter(),
        owner,
        Layout::Flat,
        Arc::new(Vault::new(&[1; 32])),
    );
    let error = Arc::new(on_disk).write(TASK, &files(&memory, "x", false)).await.unwrap_err();
    assert!(error.to_string().contains("not in memory"), "{error}");
}

#[tokio::test]
async fn the_directory_of_a_process_is_closed_to_other_users() {
    let (memory, _dir) = memory(Layout::Tree);
    memory.write(TASK, &files(&memory, "x", false)).await.unwrap();
    let dir = memory.dir(TASK).unwrap();
    let mode = || fs::metadata(&dir).unwrap().permissions().mode() & 0o777;
    assert_eq!(mode(), 0o700);
    MemoryFiles::grant(&dir, nix::unistd::getegid().as_raw()).unwrap();
    memory.refresh(TASK, &files(&memory, "y", false)).await.unwrap();
    assert_eq!(mode(), 0o710);
}

#[test]
fn files_stay_beside_the_socket_only_where_they_must() {
    let run = tempfile::tempdir_in("/dev/shm").unwrap();
    let owner = Owner { cluster: ClusterId(1), node: NodeId(2) };
    let first = || run_dir_candidates(run.path(), owner).into_iter().flatten().next().unwrap();
    let (outside, inside) = (run.path().join("shoal-files"), run.path().join("shoal/files"));
    assert_eq!(first(), outside);
    // A running task has its files there.
    let task = inside.join(owner.node.to_string()).join(TASK.to_string());
    fs::create_dir_all(&task).unwrap();
    assert_eq!(first(), inside);
    fs::remove_dir(task).unwrap();
    assert_eq!(first(), outside);
    // The socket's directory is on another file system, as when it alone is mounted into a container.
    fs::remove_dir_all(run.path().join("shoal")).unwrap();
    std::os::unix::fs::symlink("/proc", run.path().join("shoal")).unwrap();
    assert_eq!(first(), inside);
}
