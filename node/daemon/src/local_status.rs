//! Node status that is kept outside the core's views, mainly warnings for the operator.
//!
//! A persistent problem is shown until its source reports it resolved. A one-off warning is shown for a limited time.
//! Conflicts are listed separately.

use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;

use membership::member::Profile;
use membership::time::{Millis, Wall};
use shoal_handle::status::FailoverSuspension;
use shoal_model::io::Notice;
use shoal_model::io::problem::Problem;
use shoal_settings::Settings;
use shoal_system::problems::Problems;

/// How long a one-off warning is shown.
const WARNING_TTL: Millis = Millis(15 * 60 * 1000);
/// Maximum number of one-off warnings; the newest are kept.
const MAX_WARNINGS: usize = 50;

#[derive(Debug)]
pub(crate) struct LocalStatus {
    pub(super) settings: Settings,
    pub(super) profile: Profile,
    pub(super) failover_suspension: Option<FailoverSuspension>,
    pub(super) warnings: WarningLog,
    /// The engine's data directories, once they are known.
    pub(super) engine_directories: Vec<PathBuf>,
}

impl LocalStatus {
    pub(crate) fn new(settings: &Settings, profile: &Profile, drivers: Problems) -> Self {
        let mut warnings = WarningLog { drivers, ..WarningLog::default() };
        warnings.persistent.insert("the token".to_owned(), settings.token_warnings.clone());
        Self {
            settings: settings.clone(),
            profile: profile.clone(),
            failover_suspension: None,
            warnings,
            engine_directories: Vec::new(),
        }
    }

    pub(crate) fn record(&mut self, notice: &Notice, wall: Wall) {
        if let Notice::FailoverSuspended { on, reason, at_most } = notice {
            self.failover_suspension = on.then(|| FailoverSuspension {
                reason: reason.clone(),
                at_most: *at_most,
                since: wall,
            });
        }
        self.warnings.record(notice, wall);
    }
}

/// The current warnings for the operator.
#[derive(Debug, Default)]
pub(super) struct WarningLog {
    /// One-off warnings with the time of their last occurrence, oldest first.
    recent: VecDeque<(Wall, Problem)>,
    /// Persistent problems, by subject.
    persistent: BTreeMap<String, Vec<String>>,
    pub(super) drivers: Problems,
}

impl WarningLog {
    fn record(&mut self, notice: &Notice, wall: Wall) {
        match notice {
            Notice::Warning(problem) => {
                self.recent.retain(|(_, known)| known != problem);
                self.recent.push_back((wall, problem.clone()));
                while self.recent.len() > MAX_WARNINGS {
                    self.recent.pop_front();
                }
            }
            Notice::WarningWithdrawn { text } => {
                self.recent.retain(|(_, known)| known.summary != *text)
            }
            Notice::Problems { about, texts } if texts.is_empty() => {
                self.persistent.remove(about);
            }
            Notice::Problems { about, texts } => {
                self.persistent.insert(about.clone(), texts.clone());
            }
            _ => {}
        }
    }

    pub(super) fn persistent(&self) -> Vec<Problem> {
        let of_drivers = self.drivers.by_component();
        let of_core = self.persistent.iter().map(|(about, texts)| (about.as_str(), texts));
        let all = of_core.chain(of_drivers.iter().map(|(component, texts)| (*component, texts)));
        all.flat_map(|(topic, texts)| {
            texts.iter().map(move |text| Problem::local_warning(topic, text))
        })
        .collect()
    }

    pub(super) fn at(&self, wall: Wall) -> impl Iterator<Item = Problem> + '_ {
        let is_recent = move |at: Wall| wall.since(at) < WARNING_TTL;
        let recent = self.recent.iter().filter(move |(at, _)| is_recent(*at));
        // Without its age, an event would read as the current state.
        self.persistent().into_iter().chain(recent.map(
            move |(at, problem)| match wall.since(*at).0 / 60_000 {
                0 => problem.clone(),
                minutes => Problem {
                    summary: format!("{} (reported {minutes} min ago)", problem.summary),
                    ..problem.clone()
                },
            },
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_shows_its_age_until_it_is_withdrawn() {
        let mut log = WarningLog::default();
        for text in ["a", "b"] {
            log.record(&Notice::Warning(Problem::local_warning("", text)), Wall(0));
        }
        log.record(&Notice::WarningWithdrawn { text: "a".to_owned() }, Wall(0));
        assert_eq!(
            Vec::from_iter(log.at(Wall(150_000)).map(|problem| problem.summary)),
            ["b (reported 2 min ago)"]
        );
    }

    #[test]
    fn problems_persist_until_resolved_and_warnings_expire() {
        let mut log = WarningLog::default();
        let trouble = |texts: &[&str]| Notice::Problems {
            about: "networks".to_owned(),
            texts: texts.iter().map(|text| (*text).to_owned()).collect(),
        };
        let visible = |log: &WarningLog, at| {
            log.at(Wall(at)).map(|problem| problem.summary).collect::<Vec<_>>()
        };
        log.record(&trouble(&["a cannot be taken down", "b"]), Wall(0));
        for at in [0, 5] {
            log.record(&Notice::Warning(Problem::local_warning("", "once")), Wall(at));
        }
        log.record(&Notice::Conflict { text: "has a list of its own".to_owned() }, Wall(0));
        assert_eq!(visible(&log, 10), ["a cannot be taken down", "b", "once"]);
        log.record(&trouble(&["b"]), Wall(0));
        assert_eq!(visible(&log, WARNING_TTL.0 + 5), ["b"]);
        log.record(&trouble(&[]), Wall(0));
        assert!(visible(&log, WARNING_TTL.0 + 5).is_empty());
    }
}
