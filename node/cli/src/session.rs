//! Connects this terminal, or standard input and output, to a process in a container.

use std::io::{self, ErrorKind, IsTerminal, Read};
use std::os::fd::{AsFd, BorrowedFd};
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use futures_util::{StreamExt, stream};
use nix::sys::signal::Signal;
use rustix::termios::{self, OptionalActions};
use serde_json::json;
use shoal_wire::v1::MAX_SESSION_CHUNK_BYTES;
use tokio::fs::File;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio_util::io::StreamReader;

use crate::client::{Attachment, Client, TerminalMode};
use crate::exit::{Code, Failure};
use crate::interrupt;
use crate::output::note;

const BUFFER_BYTES: usize = 32 * 1024;
/// For a standard input that another program has made non-blocking.
const INPUT_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Ctrl-D twice, because the first may only complete a line.
const END_OF_INPUT: &[u8] = b"\x04\x04";
/// Attempts and interval for setting the size of a terminal, which fails until its process has started.
const RESIZE_ATTEMPTS: (u32, Duration) = (100, Duration::from_millis(50));

/// The flags that `shoal exec` and `shoal run` share.
#[derive(Args, Clone, Debug)]
pub(crate) struct SessionFlags {
    /// Allocate a terminal [default: if standard input and output are terminals]
    #[arg(long, short = 't')]
    tty: bool,
    /// Do not allocate a terminal
    #[arg(long, short = 'T', conflicts_with = "tty", alias = "no-TTY")]
    no_tty: bool,
    /// Accepted for compatibility with `docker exec -it`
    #[arg(long, short = 'i', hide = true)]
    interactive: bool,
    /// Run as this user
    #[arg(long, short = 'u', value_name = "USER[:GROUP]")]
    pub(crate) user: Option<String>,
    /// Run in this directory
    #[arg(long, short = 'w', value_name = "DIR")]
    pub(crate) workdir: Option<String>,
    /// Set an environment variable; NAME alone takes its value from the current environment
    #[arg(long, short = 'e', value_name = "NAME[=VALUE]")]
    env: Vec<String>,
}

impl SessionFlags {
    pub(crate) fn has_tty(&self) -> bool {
        self.tty || !self.no_tty && io::stdin().is_terminal() && io::stdout().is_terminal()
    }

    /// Each is `NAME=VALUE`.
    pub(crate) fn variables(&self) -> Vec<String> {
        let complete = |entry: &String| match entry.contains('=') {
            true => Some(entry.clone()),
            false => Some(format!("{entry}={}", std::env::var(entry).ok()?)),
        };
        self.env.iter().filter_map(complete).collect()
    }
}

/// Splits the positional arguments into the replica and the command, which may follow `--`.
pub(crate) fn split_words(words: &[String]) -> (&str, &[String]) {
    match words {
        [] => ("", words),
        [replica, dashes, command @ ..] if dashes == "--" => (replica, command),
        [replica, command @ ..] => (replica, command),
    }
}

/// Why a session has ended before the process's output did.
#[derive(Debug)]
pub(crate) enum SessionError {
    /// Standard input cannot be read, or the output cannot be written.
    Local(Failure),
    /// The connection has broken, for this reason.
    Lost(String),
}

impl From<io::Error> for SessionError {
    fn from(error: io::Error) -> Self {
        Self::Lost(match error.kind() {
            ErrorKind::UnexpectedEof => "the connection was closed".to_owned(),
            _ => error.to_string(),
        })
    }
}

/// This process's end of a session, which may outlast a connection.
pub(crate) struct Session {
    tty: bool,
    input: mpsc::Receiver<io::Result<Vec<u8>>>,
    /// `None` discards the output.
    stdout: Option<File>,
    stderr: Option<File>,
}

impl Session {
    pub(crate) fn open(tty: bool) -> Result<Self, Failure> {
        // These write on another thread, so a reader that stalls cannot keep this one from reacting to a signal.
        let open = |stream: BorrowedFd<'_>| match stream.try_clone_to_owned() {
            Ok(copy) => Ok(Some(File::from_std(copy.into()))),
            Err(error) => Err(Failure::from_output_error(&error)),
        };
        let (stdout, stderr) = (open(io::stdout().as_fd())?, open(io::stderr().as_fd())?);
        let (sender, input) = mpsc::channel(4);
        // A read of standard input cannot be cancelled, so a Tokio blocking thread would delay exit.
        std::thread::spawn(move || read_input(&sender));
        Ok(Self { tty, input, stdout, stderr })
    }

    /// Prepares for another connection. Data that goes on after a gap would pass for intact, so only a terminal keeps its input and
    /// its standard output.
    pub(crate) fn note_gap(&mut self) {
        if !self.tty {
            (self.input, self.stdout) = (mpsc::channel(1).1, None);
        }
    }

    /// Returns when the process has closed its output. `path` is the API's path for the process, below which it is resized.
    pub(crate) async fn attach(
        &mut self,
        client: &Client,
        Attachment { stream, is_chunked }: Attachment,
        path: &str,
    ) -> Result<(), SessionError> {
        let (output, input) = tokio::io::split(stream);
        let output: Pin<Box<dyn AsyncRead>> =
            if is_chunked { Box::pin(read_chunks(output)) } else { Box::pin(output) };
        let _raw_mode = self.tty.then(RawMode::enter);
        tokio::select! {
            copied = copy_output(output, self.tty, &mut self.stdout, &mut self.stderr) => copied,
            error = copy_input(&mut self.input, input, self.tty) => {
                Err(SessionError::Local(Failure::failed(format!("cannot read the input: {error}"))))
            }
            () = follow_terminal_size(client, path), if self.tty => Ok(()),
        }
    }
}

/// Decodes [chunked output](shoal_wire::v1::CHUNKED_SESSION), and fails if it lacks its end.
fn read_chunks(stream: impl AsyncRead + Unpin) -> impl AsyncRead {
    let chunks = stream::try_unfold(stream, async |mut stream| {
        let length = stream.read_u32().await? as usize;
        if length > MAX_SESSION_CHUNK_BYTES {
            return Err(io::Error::other("the node sent a malformed stream"));
        }
        let mut chunk = vec![0; length];
        stream.read_exact(&mut chunk).await?;
        Ok((length > 0).then(|| (Bytes::from(chunk), stream)))
    });
    StreamReader::new(chunks.fuse())
}

/// Without a terminal the engine sends frames: the stream's number, three unused bytes, a length, and the payload.
async fn copy_output(
    mut stream: impl AsyncRead + Unpin,
    tty: bool,
    stdout: &mut Option<File>,
    stderr: &mut Option<File>,
) -> Result<(), SessionError> {
    if tty {
        return copy(stream, stdout).await;
    }
    let mut source = [0];
    while stream.read(&mut source).await? > 0 {
        stream.read_exact(&mut [0; 3]).await?;
        let length = stream.read_u32().await?;
        let mut payload = (&mut stream).take(length.into());
        copy(&mut payload, if source == [1] { stdout } else { stderr }).await?;
        if payload.limit() > 0 {
            return Err(io::Error::from(ErrorKind::UnexpectedEof).into());
        }
    }
    Ok(())
}

async fn copy(mut from: impl AsyncRead + Unpin, to: &mut Option<File>) -> Result<(), SessionError> {
    let unwritable = |error| SessionError::Local(Failure::from_output_error(&error));
    let mut buffer = vec![0; BUFFER_BYTES];
    while let length @ 1.. = from.read(&mut buffer).await? {
        if let Some(file) = to {
            file.write_all(&buffer[..length]).await.map_err(unwritable)?;
            file.flush().await.map_err(unwritable)?;
        }
    }
    Ok(())
}

fn read_input(chunks: &mpsc::Sender<io::Result<Vec<u8>>>) {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let chunk = match io::stdin().read(&mut buffer) {
            Ok(0) => return,
            Ok(length) => Ok(buffer[..length].to_vec()),
            Err(error)
                if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) =>
            {
                std::thread::sleep(INPUT_POLL_INTERVAL);
                continue;
            }
            // This is how the input of a terminal ends for a job in the background.
            Err(_) if io::stdin().is_terminal() => return,
            Err(error) => Err(error),
        };
        if chunks.blocking_send(chunk).is_err() {
            return;
        }
    }
}

/// Returns only if the input cannot be read: the command's output continues after its input has ended.
async fn copy_input(
    chunks: &mut mpsc::Receiver<io::Result<Vec<u8>>>,
    mut stream: impl AsyncWrite + Unpin,
    tty: bool,
) -> io::Error {
    // The output shows whether a failed write is a break, or the end of the process.
    while let Some(chunk) = chunks.recv().await {
        match chunk {
            Ok(chunk) if stream.write_all(&chunk).await.is_ok() => {}
            Ok(_) => break,
            Err(error) => return error,
        }
    }
    // If the input of a terminal is closed, the engine closes its output too.
    let _ = if tty { stream.write_all(END_OF_INPUT).await } else { stream.shutdown().await };
    std::future::pending().await
}

/// Returns the terminal's rows and columns.
pub(crate) fn terminal_size() -> Option<[u16; 2]> {
    let size = termios::tcgetwinsize(io::stdout()).ok()?;
    (size.ws_row > 0).then_some([size.ws_row, size.ws_col])
}

/// Forwards terminal resizes to the process. Never returns.
async fn follow_terminal_size(client: &Client, path: &str) {
    let Ok(mut changes) = signal(SignalKind::window_change()) else {
        return std::future::pending().await;
    };
    loop {
        if let Some([rows, columns]) = terminal_size() {
            let path = format!("{path}/resize?h={rows}&w={columns}");
            for _ in 0..RESIZE_ATTEMPTS.0 {
                if client.post(&path, &json!({})).await.is_ok() {
                    break;
                }
                tokio::time::sleep(RESIZE_ATTEMPTS.1).await;
            }
        }
        changes.recv().await;
    }
}

/// The failure of a session that a signal has ended. `code` applies to all signals but SIGTERM.
pub(crate) fn interrupted(code: Code, consequence: &str) -> Failure {
    let code = if interrupt::signal() == Some(Signal::SIGTERM) { Code::Failed } else { code };
    let message = format!("interrupted; {consequence}");
    if let Code::Command(_) = code {
        note(format!("shoal: {message}"));
    }
    Failure::new(code, message)
}

/// While this exists, keys such as Ctrl-C are read as input and are not echoed.
pub(crate) struct RawMode(TerminalMode);

impl RawMode {
    pub(crate) fn enter() -> Self {
        let original = TerminalMode::read();
        if let Some(mut raw) = original.0.clone() {
            raw.make_raw();
            let _ = termios::tcsetattr(io::stdin(), OptionalActions::Now, &raw);
        }
        Self(original)
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        self.0.restore();
    }
}
