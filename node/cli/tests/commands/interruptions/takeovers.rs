//! Commands that are suspended, superseded and resumed, and the way back to Compose on a host that is cut off.

use std::fs;

use super::nodes::{self, Cores};
use super::proxy::Fault;
use super::{Row, Run, Subject, lines_of, rows};
use crate::harness::{BETA, GAMMA};
use crate::run::Server;
use crate::{deploy, import};

const REASON: &str = "another command has taken over";

fn begins_lease(request: &str) -> bool {
    request.starts_with("POST")
        && ["/releases", "/operations"].iter().any(|end| request.ends_with(end))
}

/// Whether the request renews or ends a lease.
fn needs_lease(request: &str) -> bool {
    request.starts_with("POST")
        && ["/releases/", "/operations/"].iter().any(|part| request.contains(part))
}

fn is_change(request: &str) -> bool {
    !request.starts_with("GET") && !needs_lease(request) && !begins_lease(request)
}

pub(super) fn has_lock(run: &Run) -> bool {
    run.requests().into_iter().any(begins_lease)
}

pub(super) fn is_listed(line: &str) -> bool {
    lines_of("locks").any(|command| line.starts_with(command))
}

/// A node's refusal, for the requests that only the holder of a lease may send.
pub(super) fn refuse(request: &str, status: u16) -> Option<Vec<u8>> {
    let body = format!(r#"{{"message":"{REASON}"}}"#);
    let head = format!("HTTP/1.1 {status} Refused\r\ncontent-length: {}\r\n\r\n", body.len());
    needs_lease(request).then(|| (head + &body).into_bytes())
}

/// Returns the rule that a run has broken after it was resumed at request `index`.
fn check(index: usize, run: &Run, expected: &str) -> Option<&'static str> {
    let later = &run.requests()[index + 1..];
    if later.iter().any(|request| is_change(request)) {
        Some("it has sent a change")
    } else if later.iter().any(|request| needs_lease(request))
        && (run.code != 1 || !run.err.contains(expected))
    {
        Some("it has not failed with the reason")
    } else {
        None
    }
}

/// Suspends a command at each request that it sends under its lock. Returns a description of each broken rule.
pub(super) async fn supersede(line: &str, subject: &Subject<'_>, baseline: &Run) -> Vec<String> {
    let requests = baseline.requests();
    let Some(first) = requests.iter().position(|request| begins_lease(request)) else {
        return Vec::new();
    };
    let end = requests.iter().rposition(|request| needs_lease(request)).unwrap();
    // Two rounds of a polling loop are enough.
    let is_repeated = |at: usize| requests[..at].ends_with(&[requests[at]; 2]);
    let indexes = (first..end).filter(|&at| !is_repeated(at));
    let takeovers = indexes.map(|index| (index, 409, "changes nothing more"));
    let has_changes = requests[first..end].iter().any(|request| is_change(request));
    let unconfirmed = has_changes.then_some((first, 503, "cannot renew its lock"));
    let mut problems = Vec::new();
    for (index, status, expected) in takeovers.chain(unconfirmed) {
        let run = subject.run(Some((index, Fault::Suspension(status)))).await;
        // A command that polls may need fewer requests this time.
        if index < run.exchanges.len()
            && let Some(rule) = check(index, &run, expected)
        {
            problems.push(format!(
                "{line}, {status} after request {index}: {rule}: {}",
                run.describe()
            ));
        }
    }
    problems
}

#[tokio::test(flavor = "multi_thread")]
async fn a_superseded_command_changes_nothing_more() {
    let (setup, mut problems) = (Cores::prepare().await, Vec::new());
    for Row { node, line, .. } in rows().filter(|row| is_listed(row.line)) {
        let subject = match node {
            "cores" => Subject::Cores { setup: &setup, line },
            "database" => Subject::Database { line },
            // The test that starts a real node has these.
            _ => continue,
        };
        problems.extend(supersede(line, &subject, &subject.run(None).await).await);
    }
    assert!(problems.is_empty(), "{}", problems.join("\n\n"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_superseded_import_creates_nothing_more() {
    let source = Server::start().await;
    fs::write(source.dir().join("key"), "sesame").unwrap();
    let (from, secrets) =
        (import::manager(&source, "200 OK", import::swarm), source.dir().display());
    let line =
        format!("import swarm --from {from} --secrets {secrets} --stopped --without-networks");
    let subject = Subject::Cores { setup: &[], line: &line };
    let baseline = subject.run(None).await;
    assert!(baseline.code == 0 && has_lock(&baseline), "{}", baseline.describe());
    let problems = supersede(&line, &subject, &baseline).await;
    assert!(problems.is_empty(), "{}", problems.join("\n\n"));
}

/// The members of the test cluster respond to no request, so at first the node only fails to reach them.
#[tokio::test(flavor = "multi_thread")]
async fn a_host_that_is_cut_off_changes_nothing() {
    let Cores(server) = &Cores::start(&Cores::prepare().await).await;
    fs::write(server.dir().join("compose.yaml"), "").unwrap();
    for failed in [&[][..], &[BETA, GAMMA]] {
        server.cluster().fail(failed);
        for line in lines_of("cut-off") {
            let refusal = "`shoal node rm beta gamma`";
            deploy::expect(server, line, &nodes::project("shop", 2), 1, refusal).await;
            assert!(server.cluster().commands.is_empty(), "{line}");
        }
    }
}
