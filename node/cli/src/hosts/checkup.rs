//! Runs `shoal doctor` on a host that `shoal node add` has set up, and shows what it has found.
//!
//! A failed check fails the command if the host cannot run tasks or take requests with it. A warning does not, because scripts often
//! open ports after the installation, and a rule that `doctor` does not recognise may already admit the traffic.

use std::collections::BTreeSet;

use shoal_settings::DEFAULT_API;
use shoal_wire::v1::Check;

use super::probe::HostProbe;
use super::setup::INSTALL_PATH;
use super::ssh::SshTarget;
use crate::output::note;

/// A host serves despite a failure of these. Any other counts, including those that only a newer shoal has.
const TOLERATED_SUBJECTS: [&str; 3] = ["clock", "disk", "restic"];
/// Their warnings mean that ports are probably blocked.
const PORT_SUBJECTS: [&str; 2] = ["firewall", "ingress"];
/// These are the same on every host, and the command itself causes them while members join and restart.
const CLUSTER_SUBJECTS: [&str; 2] = ["cluster", "members"];

pub(super) struct Verdict {
    pub(super) can_serve: bool,
    /// The end of the host's result line, unless that may report a plain success.
    pub(super) remark: Option<String>,
}

/// A host that cannot be checked gets a warning.
pub(super) async fn run(login: &SshTarget, probe: &HostProbe) -> Verdict {
    let (host, binary) =
        (&login.destination, shell_words::quote(probe.path().unwrap_or(INSTALL_PATH)));
    // Any finding is an exit code other than 0.
    let line =
        format!("{}{binary} --host {DEFAULT_API} doctor --format json 2>&1 || true", probe.sudo());
    let checks = match login.run(&line, b"").await.and_then(|output| parse(&output)) {
        Ok(checks) => checks,
        Err(reason) => {
            note(format!("warning: {host}: `shoal doctor` has not checked it: {reason}"));
            return Verdict { can_serve: true, remark: Some("not checked".to_owned()) };
        }
    };
    let (mut can_serve, mut subjects) = (true, BTreeSet::new());
    for Check { subject, result, text } in checks {
        if result == Check::FAILED {
            note(format!("{host}: the {subject} check has failed: {text}"));
            can_serve &= TOLERATED_SUBJECTS.contains(&subject.as_str());
            subjects.insert(subject);
        } else if result != Check::OK && !CLUSTER_SUBJECTS.contains(&subject.as_str()) {
            note(format!("warning: {host}: {subject}: {text}"));
            if PORT_SUBJECTS.contains(&subject.as_str()) {
                subjects.insert(subject);
            }
        }
    }
    let subjects = Vec::from_iter(subjects).join(", ");
    let state = if can_serve { "needs attention" } else { "cannot serve" };
    Verdict {
        can_serve,
        remark: (!subjects.is_empty()).then(|| format!("but {state} ({subjects})")),
    }
}

/// A login script may print lines before the list, and the verdict follows it. The error is the whole output.
fn parse(output: &str) -> Result<Vec<Check>, String> {
    let list = output.find("[\n").map_or("", |at| &output[at..]);
    let checks = serde_json::Deserializer::from_str(list).into_iter::<Vec<Check>>().next();
    checks.and_then(Result::ok).ok_or_else(|| output.trim().to_owned())
}
