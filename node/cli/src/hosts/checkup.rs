//! Runs `shoal doctor` on a host that `shoal node add` has set up, and shows what it has found.
//!
//! Only a failure of the engine's check fails the command, because the host then cannot run tasks as it should. A host is of use
//! despite the others: scripts often open ports and load modules after the installation, and some checks depend on the peers.

use shoal_settings::DEFAULT_API;
use shoal_wire::v1::Check;

use super::probe::HostProbe;
use super::setup::INSTALL_PATH;
use super::shell_quote;
use super::ssh::SshTarget;
use crate::output::note;

const ESSENTIAL_SUBJECT: &str = "engine";
/// These are the same on every host, and the command itself causes them while members join and restart.
const CLUSTER_SUBJECTS: [&str; 2] = ["cluster", "members"];

/// Returns false if the essential check has failed. A host that cannot be checked, such as one with an old shoal, gets a warning.
pub(super) async fn run(login: &SshTarget, probe: &HostProbe) -> bool {
    let (host, binary) = (&login.destination, shell_quote(probe.path().unwrap_or(INSTALL_PATH)));
    // Any finding is an exit code other than 0.
    let line =
        format!("{}{binary} --host {DEFAULT_API} doctor --format json 2>&1 || true", probe.sudo());
    let checks = match login.run(&line, b"").await.and_then(|output| parse(&output)) {
        Ok(checks) => checks,
        Err(reason) => {
            note(format!("warning: {host}: `shoal doctor` has not checked it: {reason}"));
            return true;
        }
    };
    let mut is_usable = true;
    for Check { subject, result, text } in checks {
        if result == Check::FAILED {
            note(format!("{host}: the {subject} check has failed: {text}"));
            is_usable &= subject != ESSENTIAL_SUBJECT;
        } else if result != Check::OK && !CLUSTER_SUBJECTS.contains(&subject.as_str()) {
            note(format!("warning: {host}: {subject}: {text}"));
        }
    }
    is_usable
}

/// A login script may print lines before the list, and the verdict follows it. The error is the whole output.
fn parse(output: &str) -> Result<Vec<Check>, String> {
    let list = output.find("[\n").map_or("", |at| &output[at..]);
    let checks = serde_json::Deserializer::from_str(list).into_iter::<Vec<Check>>().next();
    checks.and_then(Result::ok).ok_or_else(|| output.trim().to_owned())
}
