//! The handling of SIGINT, SIGTERM and SIGHUP. Every client command gets this without any code of its own.
//!
//! After a signal, the [client](crate::Client) sends no further request, abandons reads, and awaits the response to a change that
//! it has already sent. The command therefore fails before its next irreversible step, and its ordinary error handling reports what
//! stays. Steps that undo or record something run in a [`shield`]. A step outside the API calls [`check`] first.
//!
//! A command that does not notice the signal is dropped after `GRACE`, and one that is blocked in a system call is ended a little
//! later. A second signal stops the waiting for responses and shielded steps.

use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, OnceLock, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use nix::unistd::Pid;
use signal_hook::iterator::Signals;
use tokio_util::sync::CancellationToken;

use crate::{children, lease};

/// How long a command may take to react to a signal, apart from the steps that it must finish.
const GRACE: Duration = Duration::from_secs(1);
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(4);
/// `timeout` signals both its child and the process group, and `sudo` repeats a signal. Such copies count as one.
const DUPLICATE_WINDOW: Duration = Duration::from_millis(300);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The message of a command that is [`overdue`].
pub const UNFINISHED: &str =
    "interrupted before the command had finished; the changes that it has made so far stay";

#[derive(Default)]
struct State {
    /// The number of the latest signal, or 0. The handler itself sets it, so that no request can overtake a signal.
    signal: Arc<AtomicUsize>,
    first: CancellationToken,
    second: CancellationToken,
    overdue: CancellationToken,
    /// The number of steps in progress that must be finished.
    holds: AtomicUsize,
    print: OnceLock<fn(&str)>,
}

static STATE: LazyLock<State> = LazyLock::new(State::default);

tokio::task_local! {
    static IS_EXEMPT: bool;
}

/// A step was not begun, or was abandoned, because of a signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Interrupted;

/// From this call on, the signals no longer end the process directly. `print` shows a message to the user.
pub fn install(print: fn(&str)) -> io::Result<()> {
    STATE.print.get_or_init(|| print);
    children::spare_existing();
    let mut numbers = vec![Signal::SIGINT as i32, Signal::SIGTERM as i32];
    // It is ignored under `nohup`.
    if !children::ignores(Pid::this(), Signal::SIGHUP) {
        numbers.push(Signal::SIGHUP as i32);
    }
    // The handler's actions run in this order, so `check` already fails when the supervisor wakes up.
    for &number in &numbers {
        signal_hook::flag::register_usize(number, Arc::clone(&STATE.signal), number as usize)?;
    }
    signal_hook::flag::register(Signal::SIGCONT as i32, Arc::clone(&lease::IS_IN_DOUBT))?;
    let signals = Signals::new(numbers)?;
    thread::Builder::new().name("signals".to_owned()).spawn(|| supervise(signals)).map(drop)
}

/// Runs on a thread of its own, because the command's thread may be blocked.
fn supervise(mut signals: Signals) {
    // A signal may have arrived before `signals` was registered.
    if signal().is_none() {
        signals.forever().next();
    } else {
        // If it came later, it must not count as a second signal.
        signals.pending().for_each(drop);
    }
    STATE.first.cancel();
    let (received, mut last_busy, mut has_children) = (Instant::now(), Instant::now(), true);
    while last_busy.elapsed() < BLOCKED_TIMEOUT {
        if signals.pending().count() > 0 && received.elapsed() >= DUPLICATE_WINDOW {
            STATE.second.cancel();
        }
        if STATE.holds.load(Ordering::SeqCst) > 0 && !STATE.second.is_cancelled() {
            last_busy = Instant::now();
        } else if std::mem::take(&mut has_children) {
            children::stop_all();
            last_busy = Instant::now();
        } else if last_busy.elapsed() >= GRACE {
            STATE.overdue.cancel();
        }
        thread::sleep(POLL_INTERVAL);
    }
    // Standard error may be what the command is blocked on.
    thread::spawn(|| note(&format!("shoal: {UNFINISHED}")));
    thread::sleep(GRACE / 10);
    children::stop_all();
    exit_by_signal();
}

/// Returns when a command has had its time to react to a signal, and must be dropped.
pub async fn overdue() {
    STATE.overdue.cancelled().await;
}

fn note(text: &str) {
    if let Some(print) = STATE.print.get() {
        print(text);
    }
}

/// Ends the process as the signal would have done, which tells a shell to stop its script too.
pub fn exit_by_signal() -> ! {
    let number = signal().unwrap_or(Signal::SIGINT) as i32;
    // The kernel applies no default action to the first process of a container.
    if std::process::id() != 1 {
        let _ = signal_hook::low_level::emulate_default_handler(number);
    }
    std::process::exit(128 + number)
}

/// The signal that the process has received, if any.
pub fn signal() -> Option<Signal> {
    Signal::try_from(i32::try_from(STATE.signal.load(Ordering::SeqCst)).ok()?).ok()
}

fn is_exempt() -> bool {
    IS_EXEMPT.try_with(|is_exempt| *is_exempt).unwrap_or(false)
}

/// Fails after a signal, except in a [`shield`].
pub fn check() -> Result<(), Interrupted> {
    if signal().is_some() && !is_exempt() { Err(Interrupted) } else { Ok(()) }
}

/// Returns when [`check`] begins to fail.
pub async fn received() {
    if is_exempt() {
        std::future::pending().await
    } else if signal().is_none() {
        STATE.first.cancelled().await;
    }
}

/// Returns after a second signal.
pub async fn repeated() {
    STATE.second.cancelled().await;
}

/// Drops `work` at a signal.
pub fn cancellable<F: Future>(work: F) -> impl Future<Output = Result<F::Output, Interrupted>> {
    let work = Box::pin(work);
    async move {
        tokio::select! {
            biased;
            () = received() => Err(Interrupted),
            output = work => Ok(output),
        }
    }
}

struct Hold;

impl Hold {
    fn new() -> Self {
        STATE.holds.fetch_add(1, Ordering::SeqCst);
        Self
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        STATE.holds.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Runs a change that is not begun after a signal, but is finished once it has begun, so that its result can be reported.
pub fn atomic<F: Future>(change: F) -> impl Future<Output = Result<F::Output, Interrupted>> {
    let change = Box::pin(change);
    async move {
        // A shield has a hold of its own, and background work must not delay the end of the command.
        let _hold = (!is_exempt()).then(Hold::new);
        check()?;
        let explain = async {
            received().await;
            tokio::time::sleep(GRACE).await;
            note("interrupted: waiting for the step in progress. Press Ctrl-C again to leave now");
            std::future::pending().await
        };
        tokio::select! {
            biased;
            output = change => Ok(output),
            never = explain => never,
        }
    }
}

/// Runs steps that must also happen after a signal, such as going back or releasing a lock.
pub fn shield<F: Future>(work: F) -> impl Future<Output = F::Output> {
    let work = exempt(work);
    async move {
        let _hold = Hold::new();
        work.await
    }
}

/// Lets background work go on after a signal, without delaying the end of the command.
pub fn exempt<F: Future>(work: F) -> impl Future<Output = F::Output> {
    IS_EXEMPT.scope(true, Box::pin(work))
}

/// Restores the default for a step within a [`shield`].
pub fn unshield<F: Future>(work: F) -> impl Future<Output = F::Output> {
    IS_EXEMPT.scope(false, Box::pin(work))
}

/// Waits for a blocking read, such as that of an answer. A signal leaves its thread behind.
pub fn read_blocking<T: Send + 'static>(
    read: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Interrupted> {
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || sender.send(read()));
    loop {
        let result = receiver.recv_timeout(POLL_INTERVAL);
        check()?;
        if !matches!(result, Err(mpsc::RecvTimeoutError::Timeout)) {
            return result.map_err(|_| Interrupted);
        }
    }
}
