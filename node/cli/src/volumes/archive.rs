//! `shoal volume export` and `import`: tar archives between a file or pipe and the node.

use std::fs::File;
use std::io::{self, IsTerminal, Read};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use http_body_util::{BodyStream, Empty, StreamBody};
use hyper::Method;
use hyper::body::Frame;
use hyper::header::HeaderValue;
use membership::feature::Feature;
use shoal_archive::digest::preamble;
use shoal_archive::header::BLOCK;
use shoal_archive::reader::RECORD;
use shoal_model::spec::volumes::is_partial_copy;
use shoal_model::units::format_size;
use shoal_wire::v1::Member;
use tempfile::TempPath;
use tokio::io::AsyncWriteExt;
use tokio::sync::mpsc;

use super::action_path;
use super::conflict_copies::PARTIAL;
use super::progress::Progress;
use super::way_back::{self, Attempt};
use crate::client::docker::parse;
use crate::client::{
    BoxError, Client, ClientError, Refusal, RequestBody, VolumeImport, next_chunk,
};
use crate::exit::{Code, Failure, Outcome};
use crate::interrupt;
use crate::operation::{Ending, Operation, Tracker};
use crate::output::{note, print_line};

const CHUNK_BYTES: usize = 128 * 1024;
/// Maximum number of chunks buffered for sending to the node.
const QUEUE: usize = 8;

/// The destination of an archive.
pub(crate) struct Output {
    pub(crate) file: tokio::fs::File,
    /// A temporary file, removed on drop, and the name that it gets when it is complete.
    rename: Option<(TempPath, PathBuf)>,
}

impl From<File> for Output {
    fn from(file: File) -> Self {
        Self { file: file.into(), rename: None }
    }
}

impl Output {
    pub(crate) fn open(path: Option<&Path>) -> io::Result<Self> {
        let Some(path) = path else {
            return Ok(File::from(io::stdout().as_fd().try_clone_to_owned()?).into());
        };
        // A device or a pipe must not be replaced by a file.
        if path.metadata().is_ok_and(|metadata| !metadata.is_file()) {
            return File::options().write(true).open(path).map(Self::from);
        }
        let target = path.canonicalize().or_else(|_| std::path::absolute(path))?;
        let directory = target.parent().ok_or(io::ErrorKind::IsADirectory)?;
        let temporary = tempfile::Builder::new().prefix(".shoal-export-").tempfile_in(directory)?;
        let (file, temporary) = temporary.into_parts();
        Ok(Self { file: file.into(), rename: Some((temporary, target)) })
    }

    pub(crate) async fn finish(mut self) -> io::Result<()> {
        self.file.flush().await?;
        if self.file.metadata().await?.is_file() {
            self.file.sync_all().await?;
        }
        let Some((temporary, target)) = self.rename else { return Ok(()) };
        temporary.persist(&target)?;
        target.parent().map_or(Ok(()), |directory| File::open(directory)?.sync_all())
    }
}

pub(super) async fn export(
    client: &Client,
    volume: &str,
    path: Option<&Path>,
    from: Option<&str>,
    quiet: bool,
) -> Outcome {
    let path = path.filter(|path| *path != Path::new("-"));
    if path.is_none() && io::stdout().is_terminal() {
        return Err(Failure::usage(
            "refusing to write an archive to a terminal: redirect the output, or use -o FILE",
        ));
    }
    let name = path.map_or("the archive".into(), Path::to_string_lossy);
    let output = Output::open(path).map_err(|error| unwritable(&name, &error))?;
    export_to(client, volume, (&name, output), from, quiet).await?;
    // An ordinary volume may have such a name too, so the note depends on the list.
    if is_partial_copy(volume)
        && let Ok(copies) = way_back::list_copies(client).await
        && copies.iter().any(|copy| copy.name == volume)
    {
        note(PARTIAL);
    }
    Ok(())
}

/// A closed pipe is a failure here, unlike for other commands: the backup is incomplete.
fn unwritable(name: &str, error: &io::Error) -> Failure {
    Failure::failed(format!("cannot write {name}: {error}"))
}

pub(crate) async fn export_to(
    client: &Client,
    volume: &str,
    (name, mut output): (&str, Output),
    from: Option<&str>,
    quiet: bool,
) -> Outcome {
    let unwritable = |error: io::Error| unwritable(name, &error);
    let progress = Progress::default();
    progress.phase(format!("taking a snapshot of {volume}"), None);
    let work = async {
        let separator = if from.is_some() { '&' } else { '?' };
        let url = format!("{}{separator}error_trailer=true", action_path(volume, "export", from));
        let (head, mut body) = client.transfer(Method::GET, &url, Empty::new()).await?.into_parts();
        let host = head.headers.get("shoal-volume-host").map(header_text).unwrap_or_default();
        let total = head
            .headers
            .get("shoal-volume-bytes")
            .and_then(|value| header_text(value).parse().ok());
        progress.phase(format!("exporting {volume} from {host}"), total);
        let incomplete =
            |reason: String| Failure::failed(format!("the archive is incomplete: {reason}"));
        while let Some(data) = next_chunk(&mut body).await.map_err(incomplete)? {
            output.file.write_all(&data).await.map_err(unwritable)?;
            progress.add(data.len());
        }
        output.finish().await.map_err(unwritable)?;
        Ok(host)
    };
    let host = progress.show_during(quiet, until_interrupted(Box::pin(work))).await?;
    if !quiet {
        note(format!("exported {volume} from {host}: {}", format_size(progress.bytes())));
    }
    Ok(())
}

fn header_text(value: &HeaderValue) -> String {
    String::from_utf8_lossy(value.as_bytes()).into_owned()
}

/// Ends a download at a signal, which removes its temporary file.
pub(crate) async fn until_interrupted<T>(
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let result = interrupt::cancellable(work).await;
    result.unwrap_or_else(|_| Err(Failure::failed("interrupted: the archive is incomplete")))
}

pub(super) async fn import(
    client: &Client,
    volume: &str,
    path: Option<&Path>,
    node: Option<&str>,
    quiet: bool,
) -> Outcome {
    let path = path.filter(|path| *path != Path::new("-"));
    if path.is_none() && io::stdin().is_terminal() {
        return Err(Failure::usage("name a tar archive, or pipe one into this command"));
    }
    let name = path.map_or("standard input".into(), Path::to_string_lossy);
    let stdin = || io::stdin().as_fd().try_clone_to_owned().map(File::from);
    let file =
        path.map_or_else(stdin, File::open).map_err(|error| unreadable(&name, volume, &error))?;
    let total =
        file.metadata().ok().filter(|metadata| metadata.is_file()).map(|metadata| metadata.len());
    send(client, volume, node, (&name, file, total), quiet).await
}

/// Imports an archive that is made on the fly from the files of `name`.
pub(crate) async fn import_from(
    client: &Client,
    volume: &str,
    node: Option<&str>,
    name: &str,
    archive: impl Read + Send + 'static,
) -> Outcome {
    send(client, volume, node, (name, archive, None), false).await
}

fn unreadable(name: &str, volume: &str, error: &io::Error) -> Failure {
    Failure::failed(format!("cannot read {name}: {error}. Volume {volume} is unchanged"))
}

async fn send(
    client: &Client,
    volume: &str,
    node: Option<&str>,
    (name, file, total): (&str, impl Read + Send + 'static, Option<u64>),
    quiet: bool,
) -> Outcome {
    let earlier_copies = way_back::list_ids(client, &[volume]).await;
    let tracker =
        Tracker::begin(client, Operation { earlier_copies, ..describe_import(volume) }).await?;
    let progress = Progress::default();
    progress.phase(format!("importing {volume}"), total);

    let (chunks, mut queue) = mpsc::channel(QUEUE);
    let (failed, mut read_error) = mpsc::channel(1);
    let (counter, waiting) = (progress.clone(), format!("switching {volume} to the imported data"));
    let (ended, mut tail) = mpsc::channel(1);
    // A dedicated thread, because a read of standard input cannot be cancelled.
    std::thread::spawn(move || match read_chunks(file, &chunks, &counter) {
        Ok(tail) => {
            // This precedes the end of the request. The command may already have ended.
            let _ = ended.blocking_send(tail);
            counter.phase(waiting, None);
        }
        Err(error) => {
            let kind = error.kind();
            // The command may already have ended.
            let _ = failed.blocking_send(error);
            // This aborts the request, which would otherwise look complete.
            let _ = chunks.blocking_send(Err(kind.into()));
        }
    });
    let body = StreamBody::new(stream::poll_fn(move |context| queue.poll_recv(context)));
    let work = Box::pin(upload(client, volume, node, tracker.attempt(), body));
    let (result, read_error) = (progress.show_during(quiet, work).await, read_error.try_recv());
    let ending = match &result {
        Ok(_) => Ending::Finished,
        Err(
            ClientError::Interrupted(_)
            | ClientError::Abandoned
            | ClientError::Refused { reason: Refusal::TimedOut, .. },
        ) if read_error.is_err() => Ending::Unfinished,
        Err(_) => Ending::Unchanged,
    };
    tracker.end(ending).await;
    let imported = result.map_err(|error| {
        read_error.map_or_else(|_| restore_failure(error), |cause| unreadable(name, volume, &cause))
    })?;
    let tail: Tail = tail.try_recv().unwrap_or_default();
    if tail.has_digest && ignores_digests(client, &imported.host).await {
        note(format!(
            "warning: {} runs an older shoal, which has not checked the archive's digest. Upgrade it, and import the archive again",
            imported.host
        ));
    } else if let Some(zeros) = tail.doubtful_zeros() {
        note(format!(
            "warning: {name} has no digest, and its last file ends with about {} of zeros. Check that file, because damage can look the same",
            format_size(zeros)
        ));
    }
    imported.notes.iter().for_each(note);
    print_line(format!("imported {volume} on {}: {}", imported.host, format_size(progress.bytes())))
}

/// The import has succeeded even if the members cannot be listed.
async fn ignores_digests(client: &Client, host: &str) -> bool {
    let members: Vec<Member> = client.get_as("/shoal/v1/members").await.unwrap_or_default();
    let own = members.iter().filter(|member| member.name == host);
    let version = own.filter_map(|member| member.protocol_version).max();
    version.is_some_and(|version| version < Feature::SafeDefaults.since())
}

fn describe_import(volume: &str) -> Operation {
    Operation {
        name: format!("import:{volume}"),
        subject: volume.to_owned(),
        description: format!("the import of volume {volume}"),
        remedy: format!(
            "The volume has either its previous data or the whole archive. To finish it, run `shoal volume import {volume}` again. Any data that it has replaced is in `shoal volume ls --conflicts`"
        ),
        ..Operation::default()
    }
}

pub(crate) struct Import {
    pub(crate) host: String,
    /// Warnings, and how to undo the import.
    pub(crate) notes: Vec<String>,
}

/// Sends an archive to the node, and waits until it has become the volume's data.
pub(crate) async fn upload(
    client: &Client,
    volume: &str,
    node: Option<&str>,
    attempt: Attempt,
    archive: impl RequestBody,
) -> Result<Import, ClientError> {
    let before = way_back::list_copies(client).await;
    let url = action_path(volume, "import", node);
    let is_aborted = Arc::new(AtomicBool::new(false));
    let archive = abort_at_signal(archive, Arc::clone(&is_aborted));
    let response = client.transfer(Method::POST, &url, archive).await.map_err(|error| {
        if is_aborted.load(Ordering::SeqCst) { ClientError::Cancelled } else { error }
    });
    let VolumeImport { host, warnings } = parse(&Client::json(response?).await?);
    let mut notes = Vec::from_iter(warnings.iter().map(|warning| format!("warning: {warning}")));
    // The import has succeeded even if this hint cannot be given. A user who has pressed Ctrl-C too late needs it most.
    let after = interrupt::shield(way_back::list_copies(client)).await;
    if let (Ok(before), Ok(mut after)) = (before, after) {
        after.retain(|copy| copy.volume == volume);
        notes.push(way_back::describe(&attempt, &before, &after));
    }
    Ok(Import { host, notes })
}

/// An error in the body aborts the request, so the node discards what it has received. Ctrl-C also ends the program that writes
/// the archive into a pipe, so the end of the input must not pass for the end of the archive.
fn abort_at_signal(archive: impl RequestBody, is_aborted: Arc<AtomicBool>) -> impl RequestBody {
    let abort = stream::once(async move {
        interrupt::signal()?;
        is_aborted.store(true, Ordering::SeqCst);
        Some(Err(BoxError::from("interrupted")))
    });
    let frames = BodyStream::new(archive).map_err(Into::<BoxError>::into);
    let frames = frames.take_until(interrupt::received());
    StreamBody::new(frames.chain(abort.filter_map(std::future::ready)))
}

/// The end of the bytes that were sent. The node refuses zeros in the place of entries, but cannot judge those inside the last file.
#[derive(Default)]
struct Tail {
    has_digest: bool,
    length: u64,
    zeros: u64,
}

impl Tail {
    fn extend(&mut self, chunk: &[u8]) {
        self.has_digest |= self.length == 0 && chunk.starts_with(&preamble());
        let zeros = chunk.iter().rev().take_while(|byte| **byte == 0).count();
        self.zeros = zeros as u64 + if zeros == chunk.len() { self.zeros } else { 0 };
        self.length += chunk.len() as u64;
    }

    /// Returns the number of final zeros, if they are more than the padding of the last file, the end marker and a record.
    fn doubtful_zeros(&self) -> Option<u64> {
        let record = if self.length.is_multiple_of(RECORD) { RECORD } else { 0 };
        (!self.has_digest && self.zeros >= 3 * BLOCK as u64 + record).then_some(self.zeros)
    }
}

fn read_chunks(
    mut file: impl Read,
    chunks: &mpsc::Sender<io::Result<Frame<Bytes>>>,
    progress: &Progress,
) -> io::Result<Tail> {
    let mut tail = Tail::default();
    loop {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES);
        let length = file.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut chunk)?;
        tail.extend(&chunk);
        if length == 0 || chunks.blocking_send(Ok(Frame::data(chunk.into()))).is_err() {
            return Ok(tail);
        }
        progress.add(length);
    }
}

/// Maps the error of an import or a promotion to an exit code.
pub(crate) fn restore_failure(error: ClientError) -> Failure {
    match error {
        ClientError::Refused { reason: Refusal::TimedOut, message } => {
            Failure::not_converged(message)
        }
        ClientError::Interrupted(reason) => Failure::failed(format!(
            "lost the connection to the node ({reason}). The volume has either its previous or the new data: check `shoal volume ls --conflicts`, or run the command again"
        )),
        ClientError::Cancelled => {
            Failure::new(Code::Interrupted, "interrupted; the volume is unchanged")
        }
        error => error.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zeros_at_the_end_of_the_last_file_are_doubtful_without_a_digest() {
        let doubt = |start: &[u8], zeros: usize| {
            let mut tail = Tail::default();
            [start, &vec![0; zeros]].concat().chunks(2_000).for_each(|chunk| tail.extend(chunk));
            tail.doubtful_zeros()
        };
        assert_eq!(doubt(&[1; 513], 1_535), None);
        assert_eq!(doubt(&[1; 512], 9_728), None);
        assert_eq!(doubt(&[1; 512], 8_192), Some(8_192));
        assert_eq!(doubt(&preamble(), 8_192), None);
    }
}
