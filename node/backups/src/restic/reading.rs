//! Reads streams and single files with `restic dump`. Each must have exactly the length that the backup has recorded.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, BufWriter, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use shoal_archive::outline::{OutlinedFile, fill_outline, find_in_outline};
use shoal_system::task::spawn_blocking;
use tokio::sync::mpsc;
use tokio::task::JoinError;
use tokio::time::timeout;

use super::process::{Input, Launcher, Process};
use super::{FILES_PART, OUTLINE_PART, Restic, StreamRef};
use crate::{Error, StreamKind};

const CHUNK_BYTES: usize = 256 * 1024;
const QUEUED_CHUNKS: usize = 4;
/// restic produces the holes of a sparse file as zeros, and nothing is passed on meanwhile.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3_600);

type Chunks = BoxStream<'static, Result<Bytes, Error>>;

/// Blocks while the channel is full.
pub(crate) struct ChunkWriter(pub(crate) mpsc::Sender<Bytes>);

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let sent = self.0.blocking_send(Bytes::copy_from_slice(bytes));
        sent.map(|()| bytes.len()).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Copies restic's output, or fills an outline with it. The output is read to its end, so that restic's exit code is its own.
fn convert(
    outline: Option<&[u8]>,
    root: &str,
    from: &mut dyn Read,
    to: ChunkWriter,
) -> Result<(), String> {
    let reader = to.0.clone();
    let mut out = BufWriter::with_capacity(CHUNK_BYTES, to);
    let Some(outline) = outline else {
        return io::copy(from, &mut out)
            .and_then(|_| out.flush())
            .map_err(|error| error.to_string());
    };
    let filled = fill_outline(outline, root, from, &mut out);
    if !reader.is_closed() {
        io::copy(from, &mut io::sink()).map_err(|error| error.to_string())?;
    }
    filled.map_err(|error| error.to_string())
}

/// Dropping it stops restic.
struct Download {
    launcher: Launcher,
    process: Process,
    chunks: mpsc::Receiver<Bytes>,
    converting: BoxFuture<'static, Result<Result<(), String>, JoinError>>,
    name: String,
    expected: Option<u64>,
    bytes: u64,
}

impl Download {
    async fn next_chunk(mut self) -> Result<Option<(Bytes, Self)>, Error> {
        let Ok(chunk) = timeout(IDLE_TIMEOUT, self.chunks.recv()).await else {
            return Err(self.launcher.error("read", "restic has stopped sending data"));
        };
        if let Some(chunk) = chunk {
            self.bytes += chunk.len() as u64;
            return Ok(Some((chunk, self)));
        }
        let converted = self.converting.await.map_err(Error::internal)?;
        // The error of restic is the cause of a truncated archive.
        self.process.finish().await?;
        converted.map_err(|reason| self.launcher.error("read", reason))?;
        if self.expected.is_some_and(|expected| expected != self.bytes) {
            return Err(Error::Missing(self.name));
        }
        Ok(None)
    }
}

impl Restic {
    async fn dump(
        &self,
        name: String,
        path: &Path,
        outline: Option<Vec<u8>>,
        expected: Option<u64>,
    ) -> Result<Chunks, Error> {
        let id = self.catalog().await?.objects.get(&name).map(|snapshot| snapshot.id.clone());
        let id = id.ok_or_else(|| Error::Missing(name.clone()))?;
        let launcher = self.launcher.clone();
        let arguments: [OsString; 4] =
            ["dump".into(), "--no-lock".into(), id.into(), Path::new("/").join(path).into()];
        let mut process = launcher.start("read", &arguments, Input::None).await?;
        let stdout =
            process.stdout.take().ok_or_else(|| Error::internal("restic has no output"))?;
        let mut output = File::from(stdout.into_owned_fd().map_err(Error::internal)?);
        let (sender, chunks) = mpsc::channel(QUEUED_CHUNKS);
        let root = path.to_string_lossy().into_owned();
        let converting = spawn_blocking(move || {
            convert(outline.as_deref(), &root, &mut output, ChunkWriter(sender))
        });
        let converting = Box::pin(converting);
        let download = Download { launcher, process, chunks, converting, name, expected, bytes: 0 };
        Ok(stream::try_unfold(download, Download::next_chunk).boxed())
    }

    async fn read_outline(&self, at: StreamRef<'_>) -> Result<Vec<u8>, Error> {
        let name = at.backup.part_name(at.index, OUTLINE_PART);
        let path = self
            .catalog()
            .await?
            .objects
            .get(&name)
            .and_then(|snapshot| snapshot.paths.as_ref()?.first().cloned());
        let path = path.ok_or_else(|| Error::Missing(name.clone()))?;
        let chunks = self.dump(name, &path, None, None).await?;
        Ok(chunks.try_collect::<Vec<_>>().await?.concat())
    }

    pub(crate) async fn read(&self, at: StreamRef<'_>) -> Result<Chunks, Error> {
        let (name, bytes) = (at.backup.part_name(at.index, FILES_PART), Some(at.stream.bytes));
        match at.stream.kind {
            _ if at.stream.parts.is_empty() => Ok(stream::empty().boxed()),
            StreamKind::Volume => {
                let outline = self.read_outline(at).await?;
                self.dump(name, at.root().as_ref(), Some(outline), bytes).await
            }
            _ => self.dump(name, at.stream.name.as_ref(), None, bytes).await,
        }
    }

    /// Returns the length and the content of a regular file in a volume, if it has one with this path.
    pub(crate) async fn read_file(
        &self,
        at: StreamRef<'_>,
        path: &Path,
    ) -> Result<Option<(u64, Chunks)>, Error> {
        let is_name =
            |part: &Component<'_>| !matches!(part, Component::RootDir | Component::CurDir);
        let path = PathBuf::from_iter(path.components().filter(is_name));
        let outline = self.read_outline(at).await?;
        let found = find_in_outline(&outline, path.as_os_str().as_bytes());
        let Some(OutlinedFile { len, has_changed }) = found.map_err(Error::internal)? else {
            return Ok(None);
        };
        let name = at.backup.part_name(at.index, FILES_PART);
        let expected = (!has_changed).then_some(len);
        Ok(Some((len, self.dump(name, &Path::new(at.root()).join(path), None, expected).await?)))
    }
}
