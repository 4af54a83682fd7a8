//! Sends signals to every command that deletes or replaces something, and cuts the connections of every command that streams, at each
//! of their requests. `commands.txt` is the table.

mod conversion;
mod nodes;
mod processes;
mod proxy;
pub(crate) mod signals;
pub(crate) mod stand_ins;
mod takeovers;

use std::cell::Cell;
use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::Stdio;

use nix::sys::signal::Signal;
use nix::unistd::Pid;
use serde_json::json;
use shoal_model::io::command::Command as CoreCommand;
use tokio::process::Command;

use self::nodes::Cores;
use self::proxy::{Exchange, Fault, Proxy, Upstream};
use crate::deploy;
use crate::real_node::RealNode;
use crate::run::{TIMEOUT, output_of, words};

/// The parts of the requests that may follow a signal: those that undo or record something. The first column limits them to a command.
const CLEANUP: [(&str, &str); 9] = [
    ("", "/releases/"),
    ("", "/end"),
    ("", "/renew"),
    ("deploy", "rollback=previous"),
    ("rollback", "rollback=previous"),
    ("run", "DELETE /services/a-run-"),
    ("service pull", "POST /configs/create"),
    ("service pull", "rollback=previous"),
    ("volume convert", "/update"),
];

struct Row {
    effect: &'static str,
    node: &'static str,
    line: &'static str,
}

const TABLE: &str = include_str!("commands.txt");

fn rows() -> impl Iterator<Item = Row> {
    TABLE.lines().filter_map(|line| {
        let (effect, rest) = line.split_once(' ')?;
        let (node, line) = rest.split_once(' ')?;
        ["changes", "streams", "ssh"].contains(&effect).then_some(Row { effect, node, line })
    })
}

/// The rows of a kind that has no node.
fn lines_of(kind: &'static str) -> impl Iterator<Item = &'static str> {
    TABLE.lines().filter_map(move |line| line.strip_prefix(kind)?.strip_prefix(' '))
}

/// One run of a command.
struct Run {
    /// As a shell would show it.
    code: i32,
    err: String,
    /// Standard output, or the file `output`.
    data: Vec<u8>,
    exchanges: Vec<Exchange>,
}

impl Run {
    async fn execute(
        mut command: Command,
        dir: &Path,
        upstream: Upstream,
        fault: Option<(usize, Fault)>,
    ) -> Self {
        let (socket, file) = (dir.join("proxy.sock"), dir.join("output"));
        let proxy = Proxy::start(&socket, upstream, fault);
        command.env("SHOAL_HOST", format!("unix://{}", socket.display())).current_dir(dir);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let child = command.kill_on_drop(true).spawn().unwrap();
        proxy.command.set(Pid::from_raw(child.id().unwrap().try_into().unwrap())).unwrap();
        let output = tokio::time::timeout(TIMEOUT, child.wait_with_output()).await;
        let output = output
            .unwrap_or_else(|_| panic!("{:?} hangs: {fault:?}", command.as_std().get_args()))
            .unwrap();
        Proxy::stop(&socket);
        let data = fs::read(&file).unwrap_or(output.stdout);
        let _ = fs::remove_file(file);
        Self {
            code: output.status.code().unwrap_or_else(|| 128 + output.status.signal().unwrap()),
            err: String::from_utf8_lossy(&output.stderr).into_owned(),
            data,
            exchanges: proxy.exchanges.lock().unwrap().clone(),
        }
    }

    fn requests(&self) -> Vec<&str> {
        self.exchanges.iter().map(|exchange| exchange.request.as_str()).collect()
    }

    fn describe(&self) -> String {
        format!("exit code {}\n{}{:#?}", self.code, self.err, self.requests())
    }
}

thread_local! {
    /// Cores that the previous run has not changed, and that the next one can therefore use.
    static UNCHANGED: Cell<Option<Cores>> = const { Cell::new(None) };
}

/// Runs a command line any number of times from the same state.
enum Subject<'a> {
    Cores { setup: &'a [CoreCommand], line: &'a str },
    Recorded { node: &'a RealNode, line: &'a str, recording: Vec<Exchange> },
    Database { line: &'a str },
}

impl Subject<'_> {
    async fn run(&self, fault: Option<(usize, Fault)>) -> Run {
        match self {
            Self::Cores { setup, line } => {
                let cores = match UNCHANGED.take() {
                    Some(cores) => cores,
                    None => Cores::start(setup).await,
                };
                let mut command =
                    deploy::command_without_host(&cores.0, &nodes::project("shop", 3));
                command.args(words(line));
                let upstream = Upstream::Node(cores.0.socket.clone());
                let run = Run::execute(command, cores.0.dir(), upstream, fault).await;
                if cores.0.cluster().commands.is_empty() {
                    UNCHANGED.set(Some(cores));
                }
                run
            }
            Self::Database { line } => {
                conversion::run(&conversion::start_database().await, line, fault).await
            }
            Self::Recorded { node, line, recording } => {
                let upstream = Upstream::Recording(recording.clone());
                Run::execute(node.command(line).into(), &node.path(""), upstream, fault).await
            }
        }
    }
}

/// Returns the rule that a run has broken after a signal at request `index`.
fn check_signal(line: &str, index: usize, run: &Run) -> Option<&'static str> {
    let requests = run.requests();
    let is_allowed = |request: &&str| {
        let mut cleanup = CLEANUP.iter().filter(|(command, _)| line.starts_with(command));
        // A release goes back by storing the earlier spec, but only for a service that it had updated.
        let is_same_path = |earlier: &&str| earlier.split('?').next() == request.split('?').next();
        let is_undo =
            request.ends_with("rollback=spec") && requests[..=index].iter().any(is_same_path);
        request.starts_with("GET") || is_undo || cleanup.any(|(_, part)| request.contains(part))
    };
    let last = |parts: [&str; 2]| {
        let is_match =
            |request: &&str| parts.iter().any(|part| format!("{request}$").contains(part));
        requests.iter().rposition(|request| request.starts_with("POST") && is_match(request))
    };
    // It polls while its only change is in progress, and may have ended before the signal.
    let has_ended = line.starts_with("leave") && run.code == 0;
    if !requests[index + 1..].iter().all(is_allowed) {
        Some("it has sent a change after the signal")
    } else if last(["/releases$", "/operations$"]) > last(["/releases/", "/end$"]) {
        Some("it has kept its lease")
    } else if run.code == 0 && !has_ended {
        Some("it has succeeded")
    } else if !["interrupted", "stopped waiting"].iter().any(|word| run.err.contains(word))
        && !has_ended
    {
        Some("it has not said that it was interrupted")
    } else {
        None
    }
}

/// Returns a description of each broken rule.
async fn inject_faults(row: &Row, subject: &Subject<'_>, baseline: &Run) -> Vec<String> {
    let line = row.line;
    if baseline.code != 0 {
        return vec![format!("{line} fails without a fault: {}", baseline.describe())];
    }
    let (mut problems, mut has_noticed_a_cut) = (Vec::new(), false);
    if takeovers::has_lock(baseline) != takeovers::is_listed(line) {
        problems.push(format!("the table is wrong about the lock of {line}"));
    }
    let requests = baseline.requests();
    for (index, Exchange { response, .. }) in baseline.exchanges.iter().enumerate() {
        // Two rounds of a polling loop are enough.
        if index >= 2
            && requests[index - 2..index].iter().all(|earlier| *earlier == requests[index])
        {
            continue;
        }
        for signal in [Signal::SIGINT, Signal::SIGTERM] {
            let run = subject.run(Some((index, Fault::Signal(signal)))).await;
            // A command that polls may need fewer requests this time.
            if index < run.exchanges.len()
                && let Some(rule) = check_signal(line, index, &run)
            {
                problems.push(format!(
                    "{line}, {signal} at request {index}: {rule}: {}",
                    run.describe()
                ));
            }
        }
        if row.effect != "streams" {
            continue;
        }
        let head =
            response.windows(4).position(|bytes| bytes == b"\r\n\r\n").map_or(0, |at| at + 4);
        for bytes in [0, head, head.midpoint(response.len())] {
            let run = subject.run(Some((index, Fault::Cut(bytes)))).await;
            has_noticed_a_cut |= run.code != 0;
            let is_partial_file = line.contains("-o output") && !run.data.is_empty();
            if (run.code == 0 || is_partial_file) && run.data != baseline.data {
                problems.push(format!(
                    "{line} hides a cut after {bytes} bytes of response {index}: {}",
                    run.describe()
                ));
            }
        }
    }
    if row.effect == "streams" && !has_noticed_a_cut {
        problems.push(format!("no cut makes {line} fail"));
    }
    problems
}

async fn test_on_cores(is_selected: fn(&Row) -> bool) {
    let (setup, mut problems) = (Cores::prepare().await, Vec::new());
    for row in rows().filter(|row| row.node == "cores" && is_selected(row)) {
        let subject = Subject::Cores { setup: &setup, line: row.line };
        problems.extend(inject_faults(&row, &subject, &subject.run(None).await).await);
    }
    assert!(problems.is_empty(), "{}", problems.join("\n\n"));
}

#[tokio::test(flavor = "multi_thread")]
async fn no_change_follows_a_signal() {
    test_on_cores(|row| row.effect == "changes").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_is_complete_or_its_command_fails() {
    test_on_cores(|row| row.effect == "streams").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_commands_that_need_a_real_node_follow_the_same_rules() {
    let (node, mut problems) = (nodes::start_real().await, Vec::new());
    for row in rows().filter(|row| ["real", "empty"].contains(&row.node)) {
        let line = row.line.replace("MEMBER", &node.gossip.to_string());
        let line = line.replace("DIR/", &node.path("").to_string_lossy());
        fs::write(node.path("join.token"), node.ok("token")).unwrap();
        let empty = (row.node == "empty").then(|| RealNode::new("empty", ""));
        let upstream = Upstream::Node(empty.as_ref().unwrap_or(&node).path("api.sock"));
        let baseline =
            Run::execute(node.command(&line).into(), &node.path(""), upstream, None).await;
        let recording = baseline.exchanges.clone();
        let subject = Subject::Recorded { node: &node, line: &line, recording };
        problems.extend(inject_faults(&row, &subject, &baseline).await);
        problems.extend(takeovers::supersede(row.line, &subject, &baseline).await);
    }
    assert!(problems.is_empty(), "{}", problems.join("\n\n"));
}

/// The run of `line` with a SIGTERM at the first request that contains `part`.
async fn terminate_at(setup: &[CoreCommand], line: &str, part: &str) -> Run {
    let subject = Subject::Cores { setup, line };
    let index =
        subject.run(None).await.requests().iter().position(|request| request.contains(part));
    subject.run(Some((index.unwrap(), Fault::Signal(Signal::SIGTERM)))).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_command_says_what_it_has_done() {
    let setup = Cores::prepare().await;
    for (line, part, code, report) in [
        ("service rm a b", "DELETE", 143, "Done: a\nNot begun: b\n"),
        ("service rm a", "DELETE", 143, "had already done all its work\n"),
        ("down -p shop -vy", "DELETE /services/", 143, "Services that are left: shop_"),
        ("down -p shop -vy", "DELETE /services/", 143, "No volume was deleted"),
        ("down -p blog -vy", "/volumes/blog_data", 3, "The services of stack blog are removed"),
        ("deploy -yd", "&rollback=", 3, "Went back: shop_"),
    ] {
        let run = terminate_at(&setup, line, part).await;
        assert!(run.code == code && run.err.contains(report), "{line}: {}", run.describe());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_one_off_container_outlasts_a_broken_session() {
    let setup = Cores::prepare().await;
    let subject = Subject::Cores { setup: &setup, line: "run a migrate" };
    let baseline = subject.run(None).await;
    assert_eq!(baseline.data, b"one\ntwo\n");
    let index =
        baseline.requests().iter().position(|request| request.ends_with("/attach")).unwrap();
    // Only the end of the output is missing.
    let bytes = baseline.exchanges[index].response.len() - 4;
    let run = subject.run(Some((index, Fault::Cut(bytes)))).await;
    assert!(run.code == 1 && run.err.contains("itself has exited with 0"), "{}", run.describe());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_signal_does_not_leave_a_removed_service_without_its_successor() {
    let project = |name: &str| {
        let port = json!({"mode": "ingress", "target": 80, "published": "8080", "protocol": "tcp"});
        json!({"name": "site", "services": {name: {"image": "x:1", "ports": [port]}, "db": {"image": "y:1"}}})
    };
    let mut fault = None;
    // The first run finds the request that removes the old service.
    for _ in 0..2 {
        let Cores(server) = &Cores::start(&[]).await;
        let first = output_of(&mut deploy::command(server, "deploy -yd", &project("old"))).await;
        assert_eq!(first.code, 0, "{first:?}");
        let clash = output_of(&mut deploy::command(server, "deploy -yd", &project("new"))).await;
        assert!(clash.code == 1 && clash.err.contains("--prune removes it first"), "{clash:?}");
        let mut command = deploy::command_without_host(server, &project("new"));
        command.args(words("deploy -yd --prune"));
        let upstream = Upstream::Node(server.socket.clone());
        let run = Run::execute(command, server.dir(), upstream, fault).await;
        let has_successor = server.cluster().core().find_service("site_new").is_some();
        assert!(has_successor && (run.code == 0) == fault.is_none(), "{}", run.describe());
        let removal =
            run.requests().iter().position(|request| request.starts_with("DELETE /services/"));
        fault = Some((removal.unwrap(), Fault::Signal(Signal::SIGTERM)));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_that_has_replaced_the_data_names_the_way_back_after_a_signal() {
    let subject = Subject::Cores { setup: &[], line: "volume import db input" };
    let baseline = subject.run(None).await;
    let index =
        baseline.requests().iter().rposition(|request| request.ends_with("/conflict-copies"));
    let run = subject.run(Some((index.unwrap(), Fault::Signal(Signal::SIGTERM)))).await;
    assert!(run.code != 0 && run.err.contains("previous data is kept"), "{}", run.describe());
}
