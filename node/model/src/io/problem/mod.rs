//! What is wrong in the cluster. The status, the alerts, the events, the metrics and the dashboard are projections of [`Problem`].
//!
//! The code that detects a problem words it. Its [kind](ProblemKind) decides where it appears, and [`stored`] reads the problems
//! that were stored as sentences.

mod kinds;
pub mod stored;

use std::cmp::Ordering;
use std::fmt;

pub use self::kinds::{AlertKind, Evidence, Listing, Owner, ProblemKind, Recording};
use crate::io::answers::describe_check_output;
use crate::io::notifications::{Alert, AlertKey, Urgency};

/// What a viewer reads in place of the problem of a backup.
pub const HIDDEN_BACKUP_PROBLEM: &str = "needs attention; a deployer or an admin can see why";

/// It is displayed as `heading: summary. remedy`, with the detail.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    pub kind: ProblemKind,
    pub subject: Subject,
    /// Tells the alerts of one kind and subject apart. Mostly empty.
    pub instance: String,
    /// How long it must last to be announced, if its kind alerts.
    pub urgency: Urgency,
    /// Names the subject, as in `service web`. `None` if the summary does that.
    pub heading: Option<String>,
    pub summary: String,
    /// `None` if there is none, or if the summary includes it.
    pub remedy: Option<String>,
    pub detail: Option<Detail>,
}

/// The object that a problem is about. Its name decides who may see the problem.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Subject {
    Cluster,
    Host(String),
    Service(String),
    /// `SERVICE.SLOT`.
    Task(String),
    Volume(String),
    /// Such as a stack, an address, a target or the source of a backup.
    Other(String),
}

/// The part of a problem that not everyone may see.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Detail {
    /// Only the status has it, because the readers of notifications may not read logs.
    CheckOutput(String),
    /// The error can quote a dump's output or a target's location. Events omit it, and the status tells a viewer only that the
    /// backup has a problem.
    Backup { error: Option<String> },
}

impl Subject {
    /// Empty for the cluster.
    pub fn name(&self) -> &str {
        match self {
            Self::Cluster => "",
            Self::Host(name)
            | Self::Service(name)
            | Self::Task(name)
            | Self::Volume(name)
            | Self::Other(name) => name,
        }
    }

    /// The name of the variant in the API.
    pub fn type_name(&self) -> &'static str {
        match self {
            Self::Cluster => "cluster",
            Self::Host(_) => "host",
            Self::Service(_) => "service",
            Self::Task(_) => "task",
            Self::Volume(_) => "volume",
            Self::Other(_) => "other",
        }
    }
}

impl ProblemKind {
    /// One problem for each text, none of which is about a single service, host or volume.
    pub fn of_cluster(
        self,
        texts: impl IntoIterator<Item = String>,
    ) -> impl Iterator<Item = Problem> {
        texts.into_iter().map(move |text| Problem::of_cluster(self, text))
    }
}

impl Problem {
    /// A problem without a heading, whose urgency is [`Urgency::Failure`].
    pub fn new(kind: ProblemKind, subject: Subject, summary: impl Into<String>) -> Self {
        Self {
            kind,
            subject,
            instance: String::new(),
            urgency: Urgency::Failure,
            heading: None,
            summary: summary.into(),
            remedy: None,
            detail: None,
        }
    }

    pub fn of_cluster(kind: ProblemKind, summary: impl Into<String>) -> Self {
        Self::new(kind, Subject::Cluster, summary)
    }

    /// A warning that only this host can see. The warnings of one `topic` share an alert.
    pub fn local_warning(topic: &str, summary: impl Into<String>) -> Self {
        Self::of_cluster(ProblemKind::HostWarning, summary).with_instance(topic)
    }

    pub fn of_host(kind: ProblemKind, name: &str, summary: impl Into<String>) -> Self {
        Self::new(kind, Subject::Host(name.to_owned()), summary)
            .with_heading(format!("host {name}"))
    }

    pub fn of_service(kind: ProblemKind, name: &str, summary: impl Into<String>) -> Self {
        let subject = Subject::Service(name.to_owned());
        Self::new(kind, subject, summary).with_heading(format!("service {name}"))
    }

    pub fn of_volume(kind: ProblemKind, name: &str, summary: impl Into<String>) -> Self {
        let subject = Subject::Volume(name.to_owned());
        Self::new(kind, subject, summary).with_heading(format!("volume {name}"))
    }

    #[must_use]
    pub fn with_heading(self, heading: String) -> Self {
        Self { heading: Some(heading), ..self }
    }

    #[must_use]
    pub fn with_remedy(self, remedy: impl Into<String>) -> Self {
        Self { remedy: Some(remedy.into()), ..self }
    }

    #[must_use]
    pub fn with_urgency(self, urgency: Urgency) -> Self {
        Self { urgency, ..self }
    }

    #[must_use]
    pub fn with_instance(self, instance: impl Into<String>) -> Self {
        Self { instance: instance.into(), ..self }
    }

    /// The text without its heading, for a place that already names the subject.
    pub fn body(&self) -> String {
        let (summary, remedy) = (&self.summary, self.remedy_suffix());
        match &self.detail {
            None | Some(Detail::Backup { error: None }) => format!("{summary}{remedy}"),
            Some(Detail::Backup { error: Some(error) }) => format!("{summary}: {error}{remedy}"),
            Some(Detail::CheckOutput(output)) => {
                format!("{summary}{remedy} ({})", describe_check_output(output))
            }
        }
    }

    fn remedy_suffix(&self) -> String {
        self.remedy.as_ref().map(|remedy| format!(". {remedy}")).unwrap_or_default()
    }

    /// What the status shows to a caller who may see the subject, but is no deployer of it.
    #[must_use]
    pub fn for_viewers(self) -> Self {
        match self.detail {
            None | Some(Detail::CheckOutput(_)) => self,
            Some(Detail::Backup { .. }) => {
                let name = self.subject.name();
                let heading =
                    format!("backup of {}", if name.is_empty() { "the cluster" } else { name });
                Self::new(self.kind, self.subject, HIDDEN_BACKUP_PROBLEM).with_heading(heading)
            }
        }
    }

    /// Returns `None` if its kind does not alert.
    pub fn alert(&self) -> Option<Alert> {
        let key =
            AlertKey::new(self.kind.alert()?, self.subject.name()).with_instance(&self.instance);
        let text = match self.detail {
            None => self.to_string(),
            // The error can quote the output of a dump, which neither viewers nor a chat service may get.
            Some(Detail::Backup { .. }) => {
                let (backup, remedy) = (&key.instance, self.remedy_suffix());
                format!("{backup} needs attention; {}{remedy}", self.summary)
            }
            Some(Detail::CheckOutput(_)) => Self { detail: None, ..self.clone() }.to_string(),
        };
        Some(Alert::new(key, self.urgency, &text))
    }

    /// The alert as the event history records it, which viewers may read. Returns `None` if its kind is not recorded.
    pub fn recorded_alert(&self) -> Option<Alert> {
        if self.kind.is_recorded() { self.alert() } else { None }
    }

    /// The order of outages in the status: the most urgent kind first.
    pub fn compare(&self, other: &Self) -> Ordering {
        let by_kind = self.kind.rank().cmp(&other.kind.rank());
        let by_subject = by_kind.then_with(|| self.subject.name().cmp(other.subject.name()));
        by_subject.then_with(|| self.to_string().cmp(&other.to_string()))
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(heading) = &self.heading {
            write!(formatter, "{heading}: ")?;
        }
        formatter.write_str(&self.body())
    }
}

/// The complete text of each problem.
pub fn texts(problems: &[Problem]) -> Vec<String> {
    problems.iter().map(ToString::to_string).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failed_backup() -> Problem {
        let heading = "backup of volume/db to s3";
        let problem =
            Problem::new(ProblemKind::Backup, Subject::Other("db".into()), "failed on h1");
        let detail = Some(Detail::Backup { error: Some("dump: hunter2".into()) });
        Problem { detail, ..problem }.with_heading(heading.into()).with_instance(heading)
    }

    #[test]
    fn the_error_of_a_backup_reaches_no_viewer_event_or_notification() {
        let (problem, full) =
            (failed_backup(), "backup of volume/db to s3: failed on h1: dump: hunter2");
        assert_eq!(problem.to_string(), full);
        assert_eq!(problem.alert(), problem.recorded_alert());
        assert_eq!(
            problem.recorded_alert().unwrap().text,
            "backup of volume/db to s3 needs attention; failed on h1"
        );
        assert_eq!(
            problem.for_viewers().to_string(),
            "backup of db: needs attention; a deployer or an admin can see why"
        );
    }

    #[test]
    fn the_kind_decides_whether_a_problem_alerts_and_is_recorded() {
        let projections = |kind| {
            let problem = Problem::of_service(kind, "web", "it is wrong").with_remedy("Fix it");
            (problem.alert().map(|alert| alert.text), problem.recorded_alert().is_some())
        };
        let text = Some("service web: it is wrong. Fix it".to_owned());
        assert_eq!(projections(ProblemKind::NoPrimary), (None, false));
        assert_eq!(projections(ProblemKind::ServiceDown), (text.clone(), false));
        assert_eq!(projections(ProblemKind::UnprotectedImage), (text, true));
    }

    #[test]
    fn kinds_with_one_name_are_sorted_together_by_subject() {
        let degraded = Problem::of_service(ProblemKind::ServiceDegraded, "b", "");
        let is_earlier =
            |kind, name| Problem::of_service(kind, name, "").compare(&degraded).is_lt();
        assert!(
            is_earlier(ProblemKind::CrashLoop, "a") && !is_earlier(ProblemKind::CrashLoop, "c")
        );
        assert!(is_earlier(ProblemKind::CrashLoopDown, "z"));
    }
}
