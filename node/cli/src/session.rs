//! Connects this terminal, or standard input and output, to a process in a container.

use std::io::{self, IsTerminal, Read, Write};
use std::time::Duration;

use clap::Args;
use rustix::termios::{self, OptionalActions, Termios};
use serde_json::json;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use crate::client::Client;

const BUFFER_BYTES: usize = 32 * 1024;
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

/// Returns when the process has closed its output. `path` is the API's path for the process, below which it is resized.
pub(crate) async fn attach(
    client: &Client,
    stream: impl AsyncRead + AsyncWrite,
    path: &str,
    tty: bool,
) -> io::Result<()> {
    let (output, input) = tokio::io::split(stream);
    let _raw_mode = tty.then(RawMode::enter);
    tokio::select! {
        copied = copy_output(output, tty) => copied,
        () = copy_input(input) => Ok(()),
        () = follow_terminal_size(client, path), if tty => Ok(()),
        () = terminated() => Err(io::Error::other("terminated")),
    }
}

/// Without a terminal the engine sends frames: the stream's number, three unused bytes, a length, and the payload.
async fn copy_output(mut stream: impl AsyncRead + Unpin, tty: bool) -> io::Result<()> {
    if tty {
        return copy(stream, io::stdout()).await;
    }
    loop {
        let source = match stream.read_u8().await {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
            source => source?,
        };
        stream.read_exact(&mut [0; 3]).await?;
        let length = stream.read_u32().await?;
        let payload = (&mut stream).take(length.into());
        match source {
            1 => copy(payload, io::stdout()).await?,
            _ => copy(payload, io::stderr()).await?,
        }
    }
}

async fn copy(mut from: impl AsyncRead + Unpin, mut to: impl Write) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    while let length @ 1.. = from.read(&mut buffer).await? {
        to.write_all(&buffer[..length])?;
        to.flush()?;
    }
    Ok(())
}

/// Never returns: the command's output continues after its input has ended.
async fn copy_input(mut stream: impl AsyncWrite + Unpin) {
    let (sender, mut chunks) = mpsc::channel(4);
    // A read of standard input cannot be cancelled, so a Tokio blocking thread would delay exit.
    std::thread::spawn(move || {
        let mut buffer = vec![0; BUFFER_BYTES];
        while let Ok(length @ 1..) = io::stdin().read(&mut buffer) {
            if sender.blocking_send(buffer[..length].to_vec()).is_err() {
                return;
            }
        }
    });
    while let Some(chunk) = chunks.recv().await {
        if stream.write_all(&chunk).await.is_err() {
            break;
        }
    }
    let _ = stream.shutdown().await;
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

/// Catches SIGTERM, so that the terminal is restored.
pub(crate) async fn terminated() {
    match signal(SignalKind::terminate()) {
        Ok(mut signals) => drop(signals.recv().await),
        Err(_) => std::future::pending().await,
    }
}

/// While this exists, keys such as Ctrl-C are read as input and are not echoed.
pub(crate) struct RawMode(Option<Termios>);

impl RawMode {
    pub(crate) fn enter() -> Self {
        let original = termios::tcgetattr(io::stdin()).ok();
        if let Some(mut raw) = original.clone() {
            raw.make_raw();
            let _ = termios::tcsetattr(io::stdin(), OptionalActions::Now, &raw);
        }
        Self(original)
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        if let Some(original) = &self.0 {
            let _ = termios::tcsetattr(io::stdin(), OptionalActions::Now, original);
        }
    }
}
