//! `shoal exec`: runs a command in a replica on any host, through Docker's exec API.

use std::io::{self, IsTerminal, Read, Write};
use std::time::Duration;

use clap::Args;
use rustix::termios::{self, OptionalActions, Termios};
use serde_json::json;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use crate::client::{Client, url_encode};
use crate::exit::{Code, Failure, Outcome};
use crate::json::text;

const BUFFER_BYTES: usize = 32 * 1024;
/// Attempts and interval for polling the exit code, which the engine records shortly after the output ends.
const EXIT_POLLS: (u32, Duration) = (50, Duration::from_millis(100));

#[derive(Args, Clone, Debug)]
#[command(after_help = "\
Standard input is always attached. The exit code is the command's.

Examples:
  shoal exec web.2 sh
  shoal exec db psql -U shop < dump.sql")]
pub(crate) struct ExecFlags {
    /// Allocate a terminal [default: if standard input and output are terminals]
    #[arg(long, short = 't')]
    tty: bool,
    /// Do not allocate a terminal
    #[arg(long, short = 'T', conflicts_with = "tty")]
    no_tty: bool,
    /// Accepted for compatibility with `docker exec -it`
    #[arg(long, short = 'i', hide = true)]
    interactive: bool,
    /// Run as this user
    #[arg(long, short = 'u', value_name = "USER[:GROUP]")]
    user: Option<String>,
    /// Run in this directory
    #[arg(long, short = 'w', value_name = "DIR")]
    workdir: Option<String>,
    /// Set an environment variable; NAME alone takes its value from the current environment
    #[arg(long, short = 'e', value_name = "NAME[=VALUE]")]
    env: Vec<String>,
    /// SERVICE.SLOT, SERVICE.HOST or SERVICE (its first running replica), then the command [default: sh]
    #[arg(required = true, trailing_var_arg = true, value_names = ["REPLICA", "COMMAND"], num_args = 1..)]
    words: Vec<String>,
}

pub(crate) async fn run(client: &Client, flags: &ExecFlags) -> Outcome {
    let shell = ["sh".to_owned()];
    let (replica, command) = match flags.words.as_slice() {
        [] => return Err(Failure::usage("name a replica, such as web.2")),
        [replica] => (replica, &shell[..]),
        [replica, dashes, command @ ..] if dashes == "--" => (replica, command),
        [replica, command @ ..] => (replica, command),
    };
    let tty = flags.tty || !flags.no_tty && io::stdin().is_terminal() && io::stdout().is_terminal();
    let container = client.get(&format!("/shoal/v1/containers/{}", url_encode(replica))).await?;
    let env = flags.env.iter().filter_map(|entry| match entry.contains('=') {
        true => Some(entry.clone()),
        false => Some(format!("{entry}={}", std::env::var(entry).ok()?)),
    });
    let exec = json!({
        "Cmd": command, "Tty": tty, "User": flags.user, "WorkingDir": flags.workdir,
        "Env": env.collect::<Vec<_>>(), "ConsoleSize": if tty { terminal_size() } else { None },
        "AttachStdin": true, "AttachStdout": true, "AttachStderr": true,
    });
    let id = url_encode(text(&container["id"]));
    let created = client.post(&format!("/containers/{id}/exec"), &exec).await?;
    let path = format!("/exec/{}", url_encode(text(&created["Id"])));
    let stream = client.upgrade(&format!("{path}/start"), &json!({ "Tty": tty })).await?;
    let (output, input) = tokio::io::split(stream);
    let raw_mode = tty.then(RawMode::enter);
    let copied = tokio::select! {
        copied = copy_output(output, tty) => copied,
        () = copy_input(input) => Ok(()),
        () = follow_terminal_size(client, &path), if tty => Ok(()),
        () = terminated() => Err(io::Error::other("terminated")),
    };
    drop(raw_mode);
    let host = text(&container["host"]);
    let lost = |reason: &str| {
        Failure::failed(format!(
            "the session on host {host} ended early ({reason}); the command may still be running"
        ))
    };
    match copied {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {
            return Err(Failure::from_output_error(&error));
        }
        Err(error) => return Err(lost(&error.to_string())),
        Ok(()) => {}
    }
    match exit_code(client, &path).await.map_err(|reason| lost(&reason))? {
        0 => Ok(()),
        code => Err(Failure::new(Code::Command(code), "")),
    }
}

async fn exit_code(client: &Client, path: &str) -> Result<u8, String> {
    for _ in 0..EXIT_POLLS.0 {
        let exec = client.get(&format!("{path}/json")).await.map_err(|error| error.to_string())?;
        if exec["Running"] != true
            && let Some(code) = exec["ExitCode"].as_i64()
        {
            return Ok(u8::try_from(code).unwrap_or(u8::MAX));
        }
        tokio::time::sleep(EXIT_POLLS.1).await;
    }
    Err("its output was closed".to_owned())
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
fn terminal_size() -> Option<[u16; 2]> {
    let size = termios::tcgetwinsize(io::stdout()).ok()?;
    (size.ws_row > 0).then_some([size.ws_row, size.ws_col])
}

/// Forwards terminal resizes to the exec session. Never returns.
async fn follow_terminal_size(client: &Client, path: &str) {
    let Ok(mut changes) = signal(SignalKind::window_change()) else {
        return std::future::pending().await;
    };
    loop {
        if let Some([rows, columns]) = terminal_size() {
            // This fails when the command has already exited.
            let _ = client.post(&format!("{path}/resize?h={rows}&w={columns}"), &json!({})).await;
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
