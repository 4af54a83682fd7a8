//! Reads the notifications that a webhook has received, and judges whether each incident was announced once.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use anyhow::{Result, ensure};
use serde::Deserialize;

#[derive(Deserialize)]
struct Message {
    id: String,
    alerts: Vec<Notice>,
}

/// A change of an alert's state.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct Notice {
    state: State,
    kind: String,
    subject: String,
    instance: Option<String>,
    text: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum State {
    Firing,
    Flapping,
    Resolved,
    Missed,
    Ongoing,
}

impl Notice {
    fn key(&self) -> (&str, &str, Option<&str>) {
        (&self.kind, &self.subject, self.instance.as_deref())
    }

    fn is_alarm(&self) -> bool {
        matches!(self.state, State::Firing | State::Missed)
    }

    /// Whether it reports lost writes of a volume whose name has this prefix.
    pub(super) fn is_loss_of(&self, prefix: &str) -> bool {
        self.kind == "data-loss" && self.subject.starts_with(prefix)
    }
}

impl fmt::Display for Notice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} {} {}", self.state, self.kind, self.subject)
    }
}

/// Returns the changes in the order of their arrival. A receiver is expected to drop messages whose id it has seen.
pub(super) fn parse(messages: &str) -> Result<Vec<Notice>> {
    let (mut ids, mut notices) = (BTreeSet::new(), Vec::new());
    for line in messages.split_inclusive('\n').filter(|line| line.ends_with('\n')) {
        let message: Message = serde_json::from_str(line)?;
        if ids.insert(message.id) {
            notices.extend(message.alerts.into_iter().filter(|item| item.state != State::Ongoing));
        }
    }
    Ok(notices)
}

fn latest_notices(notices: &[Notice]) -> impl Iterator<Item = &Notice> {
    BTreeMap::from_iter(notices.iter().map(|notice| (notice.key(), notice))).into_values()
}

/// A flapping host counts as announced, because its further failures are not.
pub(super) fn require_host_down(notices: &[Notice], host: &str) -> Result<()> {
    let mut open = latest_notices(notices)
        .filter(|notice| matches!(notice.state, State::Firing | State::Flapping));
    ensure!(open.any(|notice| notice.kind == "host" && notice.subject == host), "there is none");
    Ok(())
}

/// Lost writes are never resolved, and a flapping alert only after half an hour.
pub(super) fn require_resolved(notices: &[Notice]) -> Result<()> {
    let open = latest_notices(notices)
        .filter(|notice| notice.state == State::Firing && notice.kind != "data-loss");
    let open = Vec::from_iter(open);
    ensure!(open.is_empty(), "{open:?}");
    Ok(())
}

/// Judges the notices from the index `first` on, which belong to one step.
pub(super) fn judge(notices: &[Notice], first: usize, is_fault: bool) -> Result<()> {
    for (index, notice) in notices.iter().enumerate().skip(first) {
        let text = notice.text.as_deref().unwrap_or_default();
        let is_same = |other: &&Notice| other.key() == notice.key();
        let previous = notices[..index].iter().rfind(is_same).map(|other| other.state);
        // Resolved within one step and announced again is also twice.
        let is_repeat = notice.is_alarm()
            && (previous == Some(State::Firing)
                || notices[first..index].iter().filter(is_same).any(Notice::is_alarm));
        ensure!(!is_repeat, "announced twice: {notice}: {text}");
        let is_open = matches!(previous, Some(State::Firing | State::Flapping));
        match notice.state {
            State::Resolved => ensure!(is_open, "resolved without being open: {notice}"),
            State::Flapping if is_open => {}
            _ => ensure!(is_fault, "an alert without a fault: {notice}: {text}"),
        }
    }
    Ok(())
}

/// Judges the notices of a step that has affected only one host.
pub(super) fn judge_hosts(notices: &[Notice], affected: &str) -> Result<()> {
    for notice in notices.iter().filter(|notice| notice.kind == "host") {
        let is_alarm = notice.state != State::Resolved;
        ensure!(!is_alarm || notice.subject == affected, "a false alarm: {notice:?}");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Each message is its id, and the state of the alert for the host h1.
    fn notices(messages: &[(&str, &str)]) -> Vec<Notice> {
        let lines = messages.iter().map(|(id, state)| {
            let alert = json!({ "state": state, "kind": "host", "subject": "h1" });
            json!({ "id": id, "alerts": [alert] }).to_string() + "\n"
        });
        parse(&String::from_iter(lines)).expect("the messages are valid")
    }

    #[test]
    fn an_incident_is_announced_and_resolved_once() {
        let once =
            notices(&[("a", "firing"), ("a", "firing"), ("b", "ongoing"), ("c", "resolved")]);
        assert!(judge(&once, 0, true).is_ok());
        assert!(judge_hosts(&once, "h1").is_ok() && judge_hosts(&once, "h2").is_err());
        assert!(judge(&once, 0, false).is_err(), "there was no fault");
        assert!(judge(&notices(&[("a", "firing"), ("b", "firing")]), 1, true).is_err());
        assert!(judge(&notices(&[("a", "resolved")]), 0, true).is_err());
        let again = notices(&[("a", "firing"), ("b", "resolved"), ("c", "firing")]);
        assert!(judge(&again, 0, true).is_err());
        assert!(judge(&again, 2, true).is_ok(), "the second is another incident");
    }

    #[test]
    fn the_latest_notice_says_whether_an_alert_is_open() {
        let all = notices(&[("a", "firing"), ("b", "resolved"), ("c", "flapping")]);
        let is_down = |count: usize| require_host_down(&all[..count], "h1").is_ok();
        assert_eq!([0, 1, 2, 3].map(is_down), [false, true, false, true]);
        assert!(require_host_down(&all, "h2").is_err());
        let is_resolved = |count: usize| require_resolved(&all[..count]).is_ok();
        assert_eq!([0, 1, 2, 3].map(is_resolved), [true, false, true, true]);
    }
}
