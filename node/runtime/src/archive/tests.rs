use std::fs;
use std::time::SystemTime;

use futures_util::stream;
use membership::id::ServiceId;
use membership::time::Wall;
use membership::wire;
use shoal_engine::logs::{LogFrame, LogSource};
use shoal_model::rfc3339;
use shoal_model::slot::Slot;

use super::*;

fn task(id: u128, service: &str, has_failed: bool) -> EndedTask {
    EndedTask {
        id: TaskId(id),
        service: ServiceId(2),
        service_name: service.to_owned(),
        namespace: None,
        slot: Slot::Index(3),
        node: NodeId(4),
        created: Wall(5),
        ended: Wall(6),
        has_failed,
        outcome: "o".to_owned(),
    }
}

fn frame(time: u64, line: impl Into<Vec<u8>>) -> LogFrame {
    LogFrame {
        source: LogSource::Stdout,
        timestamp: rfc3339::with_nanos(Wall(time)),
        line: line.into(),
    }
}

fn output(frames: Vec<LogFrame>) -> Output {
    Output(vec![ContainerLog { frames, ..ContainerLog::default() }])
}

fn directory(dir: &tempfile::TempDir, key: u8) -> Directory {
    Directory { path: dir.path().into(), vault: Vault::new(&[key; 32]) }
}

fn path_of(dir: &tempfile::TempDir, id: u128) -> PathBuf {
    let mut paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    paths.find(|path| path.to_string_lossy().contains(&TaskId(id).to_string())).unwrap()
}

#[test]
fn the_layout_is_fixed() -> io::Result<()> {
    let header = b"\x01\x01\x02\x01a\x00\x00\x03\x04\x05\x06\x01\x01o";
    assert_eq!(wire::encode(&task(1, "a", true)).unwrap(), [b"{", &header[..]].concat());
    let output = output(vec![LogFrame { timestamp: "t".to_owned(), ..frame(0, "x") }]);
    assert_eq!(wire::encode(&output).unwrap(), b"}\x01\x01\x00\x01\x00\x01t\x01x\x00");
    let log = wire::encode(&SavedLog::new(task(1, "a", true), &output)?).unwrap();
    assert!(log.starts_with(&[b"|", &header[..]].concat()));
    Ok(())
}

#[test]
fn a_file_is_unreadable_without_its_key_and_after_damage() -> io::Result<()> {
    let dir = tempfile::tempdir()?;
    let log = SavedLog::new(task(1, "hunter2", true), &output(vec![frame(1, "hunter2")]))?;
    directory(&dir, 1).write(&log)?;
    let bytes = fs::read(path_of(&dir, 1))?;
    assert!(!String::from_utf8_lossy(&bytes).contains("hunter2"));
    assert_eq!(directory(&dir, 1).read(TaskId(1))?, Some(log));
    assert!(directory(&dir, 2).read(TaskId(1)).is_err());
    for length in 0..bytes.len() {
        fs::write(path_of(&dir, 1), &bytes[..length])?;
        assert!(directory(&dir, 1).read(TaskId(1)).is_err());
    }
    Ok(())
}

#[test]
fn successes_displace_neither_a_failure_nor_another_service() -> io::Result<()> {
    let dir = tempfile::tempdir()?;
    let files = directory(&dir, 1);
    let old = [task(0, "db", true), task(1, "job", true), task(2, "db", false)];
    for task in old.into_iter().chain((3..9).map(|id| task(id, "job", false))) {
        let id = task.id.0;
        update(&files, task, &Output::default())?;
        let hours = if id == 0 { 8 * 24 } else { 10 - id as u64 };
        fs::File::open(path_of(&dir, id))?
            .set_modified(SystemTime::now() - Duration::from_secs(hours * 3600))?;
    }
    let kept = || Vec::from_iter((0..9).filter(|id| files.read(TaskId(*id)).unwrap().is_some()));
    files.evict(40 * files::MIN_FILE_BYTES, 0)?;
    assert_eq!(kept(), [1, 2, 7, 8]);
    assert!(files.evict(0, files::MIN_FILE_BYTES).is_err());
    assert!(kept().is_empty(), "a full disk gets the space back");
    Ok(())
}

#[test]
fn a_log_is_replaced_only_by_a_longer_one() -> io::Result<()> {
    let dir = tempfile::tempdir()?;
    let files = directory(&dir, 1);
    for (end, has_failed, kept) in [(2, true, 2), (1, false, 2), (3, false, 3)] {
        update(&files, task(1, "a", has_failed), &output(vec![frame(end, "x")]))?;
        assert_eq!(files.read(TaskId(1))?.unwrap().output()?, output(vec![frame(kept, "x")]));
        assert_eq!(files.list("a")?, [task(1, "a", true)]);
    }
    Ok(())
}

#[test]
fn the_tail_of_one_long_random_line_fits() -> io::Result<()> {
    let noise = Vec::from_iter((0..60_000).map(|_| rand::random::<u8>()));
    let log = SavedLog::new(
        task(1, "a", true),
        &output(vec![frame(1, "first"), frame(2, noise.clone())]),
    )?;
    let bytes = log.encode_tail(10_000)?;
    let tail = wire::decode::<SavedLog>(&bytes).unwrap().output()?.0.remove(0);
    assert!((4_000..=10_000).contains(&bytes.len()));
    assert!(tail.is_truncated && noise.ends_with(&tail.frames[0].line));
    Ok(())
}

#[tokio::test]
async fn the_last_line_is_kept_even_if_the_long_read_fails() {
    for (fails, lines) in [(false, 500), (true, SAMPLE_LINES)] {
        let open = |options: LogOptions| -> LogStream {
            let tail = options.tail.unwrap();
            let frames = (9_000 - tail..9_000).map(move |time| match time {
                8_900 if fails && tail > SAMPLE_LINES as u64 => Err(LogsUnavailable(String::new())),
                _ => Ok(frame(time, [b'x'; 70])),
            });
            stream::iter(frames).boxed()
        };
        let log = read_end(open, 50_000, Instant::now() + SAVE_TIMEOUT).await.unwrap();
        assert_eq!((log.frames.len(), log.frames.last()), (lines, Some(&frame(8_999, [b'x'; 70]))));
    }
    assert!(read_end(|_| stream::pending().boxed(), 1, Instant::now()).await.is_err());
}
