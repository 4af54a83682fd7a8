//! Writes one backup: the parts of its streams, and then its manifest.

use std::collections::VecDeque;
use std::path::Path;

use futures_util::FutureExt;
use shoal_system::clock::wall_now;
use shoal_system::task::{spawn_blocking, spawn_task};
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;

use crate::cipher::MAX_CONTENT_BYTES;
use crate::manifest::MANIFESTS;
use crate::repository::CONCURRENT_PARTS;
use crate::restic::{ChunkWriter, Process, StreamRef, VOLUME_ROOT};
use crate::{Error, Manifest, Repository, Stream, StreamKind};

/// A backup in progress. If it is dropped, a later backup of its series deletes its parts.
pub struct Upload {
    repository: Repository,
    manifest: Manifest,
    /// The start of the current stream's next part.
    buffer: Vec<u8>,
    /// The current stream's parts that are being sent, in order. Each returns its stored size.
    pending: VecDeque<AbortOnDropHandle<Result<u64, Error>>>,
    /// The restic that receives the current stream, once that has exceeded the buffer.
    process: Option<Process>,
    /// Keeps a backup from being completed after one of its parts was lost.
    failure: Option<Error>,
}

impl std::fmt::Debug for Upload {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Upload({})", self.manifest.id)
    }
}

impl Upload {
    pub(crate) fn new(repository: Repository, manifest: Manifest) -> Self {
        Self {
            repository,
            manifest,
            buffer: Vec::new(),
            pending: VecDeque::new(),
            process: None,
            failure: None,
        }
    }

    /// Ends the current stream, and starts another.
    ///
    /// # Errors
    /// The target fails.
    pub async fn start_stream(&mut self, kind: StreamKind, name: &str) -> Result<(), Error> {
        self.flush().await?;
        self.manifest.streams.push(Stream {
            kind,
            name: name.to_owned(),
            bytes: 0,
            parts: Vec::new(),
            added: None,
            root: None,
        });
        Ok(())
    }

    /// Appends to the current stream.
    ///
    /// # Errors
    /// The target fails.
    pub async fn write(&mut self, mut data: &[u8]) -> Result<(), Error> {
        self.note_time();
        self.current_stream()?.bytes += data.len() as u64;
        while !data.is_empty() {
            let space = MAX_CONTENT_BYTES - self.buffer.len();
            let (chunk, rest) = data.split_at(data.len().min(space));
            self.buffer.reserve_exact(space);
            self.buffer.extend_from_slice(chunk);
            data = rest;
            if self.buffer.len() == MAX_CONTENT_BYTES {
                self.send_part().await?;
            }
        }
        Ok(())
    }

    /// Ends the current stream, and stores the files of a volume or directory. They may change meanwhile only if `is_live`.
    ///
    /// # Errors
    /// The target fails, or a file cannot be read.
    #[cfg(feature = "node")]
    pub async fn write_directory(
        &mut self,
        name: &str,
        data: &Path,
        is_live: bool,
    ) -> Result<(), Error> {
        self.start_stream(StreamKind::Volume, name).await?;
        self.note_time();
        let written = if self.repository.is_restic() {
            self.write_files(data, is_live).boxed().await
        } else {
            self.write_archive(data, is_live).boxed().await
        };
        written.inspect_err(|error| self.failure = Some(error.clone()))
    }

    #[cfg(feature = "node")]
    async fn write_files(&mut self, data: &Path, is_live: bool) -> Result<(), Error> {
        let root = data.file_name().and_then(|name| name.to_str());
        let root =
            root.ok_or_else(|| Error::internal(format!("{} has no usable name", data.display())))?;
        self.current_stream()?.root = (root != VOLUME_ROOT).then(|| root.to_owned());
        let restic =
            self.repository.storage.restic().ok_or_else(|| Error::internal("it needs restic"))?;
        let (bytes, added) = restic.put_directory(self.stream_ref()?, data, is_live).await?;
        let stream = self.current_stream()?;
        (stream.bytes, stream.parts, stream.added) = (bytes, vec![0; 2], Some(added));
        Ok(())
    }

    #[cfg(feature = "node")]
    async fn write_archive(&mut self, data: &Path, is_live: bool) -> Result<(), Error> {
        let ((sender, mut chunks), data) = (mpsc::channel(CONCURRENT_PARTS), data.to_owned());
        let exporting = spawn_blocking(move || {
            let out = &mut ChunkWriter(sender);
            if is_live {
                shoal_volume_sync::export_live(&data, out)
            } else {
                shoal_volume_sync::export(&data, out, &mut |_| {})
            }
        });
        while let Some(chunk) = chunks.recv().await {
            self.write(&chunk).await?;
        }
        exporting.await.map_err(Error::internal)?.map(drop).map_err(Error::internal)
    }

    fn note_time(&mut self) {
        if self.manifest.bytes() == 0 {
            self.manifest.taken = wall_now().max(self.manifest.tick);
        }
    }

    /// Records that the source had no data, so that this backup displaces none that has.
    pub fn mark_empty(&mut self) {
        self.manifest.is_empty = true;
    }

    /// Completes the backup, once the target lists all its parts.
    ///
    /// # Errors
    /// The target fails, or has lost a part.
    pub async fn finish(mut self) -> Result<Manifest, Error> {
        if let Err(error) = self.complete_parts().await {
            self.abort().await;
            return Err(error);
        }
        // If this fails, the manifest may still have been stored, so the parts must stay.
        self.repository.put_json(&self.manifest.id.name_in(MANIFESTS), &self.manifest).await?;
        Ok(self.manifest)
    }

    /// Deletes the parts that were sent.
    pub async fn abort(mut self) {
        self.pending.clear();
        self.process = None;
        if let Err(error) = self.repository.delete_parts(self.manifest.id).await {
            tracing::warn!(%error, "cannot delete a failed backup; a later backup will delete it");
        }
    }

    async fn complete_parts(&mut self) -> Result<(), Error> {
        self.current_stream()?;
        self.flush().await?;
        self.repository.check_parts(&self.manifest).await
    }

    fn current_stream(&mut self) -> Result<&mut Stream, Error> {
        if let Some(failure) = &self.failure {
            return Err(failure.clone());
        }
        self.manifest.streams.last_mut().ok_or_else(|| Error::internal("it has no stream"))
    }

    fn stream_ref(&self) -> Result<StreamRef<'_>, Error> {
        if let Some(failure) = &self.failure {
            return Err(failure.clone());
        }
        let last = self.manifest.streams.iter().enumerate().next_back();
        let (index, stream) = last.ok_or_else(|| Error::internal("it has no stream"))?;
        Ok(StreamRef { backup: self.manifest.id, index, stream })
    }

    /// Passes the buffer to restic, which stores a whole stream as one part.
    async fn send_to_restic(&mut self, is_last: bool) -> Result<(), Error> {
        let (process, data) = (self.process.take(), std::mem::take(&mut self.buffer));
        let Some(restic) = self.repository.storage.restic() else { return Ok(()) };
        if process.is_none() && data.is_empty() {
            return Ok(());
        }
        let at = self.stream_ref()?;
        let sending = async {
            match process {
                _ if at.stream.kind == StreamKind::Volume => {
                    Err(Error::internal("restic needs a volume's files"))
                }
                None if is_last => Ok((None, Some(restic.put_stream(at, &data).await?))),
                None => Ok((Some(restic.begin_stream(at, &data).await?), None)),
                Some(mut process) => {
                    process.write(&data).await?;
                    if is_last {
                        return Ok((None, Some(restic.end_stream(process).await?)));
                    }
                    Ok((Some(process), None))
                }
            }
        };
        let sent = sending.boxed().await;
        let (process, added) = sent.inspect_err(|error| self.failure = Some(error.clone()))?;
        self.process = process;
        let stream = self.current_stream()?;
        (stream.parts, stream.added) = (vec![0], added);
        Ok(())
    }

    async fn flush(&mut self) -> Result<(), Error> {
        if self.repository.is_restic() {
            return self.send_to_restic(true).await;
        }
        if !self.buffer.is_empty() {
            self.send_part().await?;
        }
        self.limit_pending(0).await
    }

    async fn send_part(&mut self) -> Result<(), Error> {
        if self.repository.is_restic() {
            return self.send_to_restic(false).await;
        }
        self.limit_pending(CONCURRENT_PARTS - 1).await?;
        let part = self.current_stream()?.parts.len() + self.pending.len();
        let name = self.manifest.id.part_name(self.manifest.streams.len() - 1, part);
        let (repository, content) = (self.repository.clone(), std::mem::take(&mut self.buffer));
        let task = spawn_task(async move { repository.put(name, content).await });
        self.pending.push_back(AbortOnDropHandle::new(task));
        Ok(())
    }

    /// Waits until at most `limit` parts are being sent.
    async fn limit_pending(&mut self, limit: usize) -> Result<(), Error> {
        while self.pending.len() > limit
            && let Some(task) = self.pending.pop_front()
        {
            let sent = task.await.unwrap_or_else(|error| Err(Error::internal(error)));
            let size = sent.inspect_err(|error| self.failure = Some(error.clone()))?;
            self.current_stream()?.parts.push(size);
        }
        Ok(())
    }
}
