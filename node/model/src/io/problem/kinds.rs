//! The kinds of problem and of alert, and where each appears. Their names are part of the API.
//!
//! Every match here is exhaustive, so a new kind cannot skip a decision.

use serde::{Deserialize, Serialize};

use super::stored;

/// The part of the status that lists a problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Listing {
    /// It has happened, and is no current problem.
    Loss,
    Outage,
    Warning,
    /// The status lists another kind for the same cause, in other words.
    Unlisted,
}

/// Each row has a kind, its listing, its name in the API, and the kind of its alert.
macro_rules! problem_kinds {
    ($($(#[$doc:meta])* $kind:ident: $listing:ident $name:literal, $alert:expr;)*) => {
        /// Outages are declared most urgent first. Kinds that share a name differ only in their alerts.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum ProblemKind { $($(#[$doc])* $kind),* }

        impl ProblemKind {
            pub const ALL: &[Self] = &[$(Self::$kind),*];

            pub fn listing(self) -> Listing {
                match self { $(Self::$kind => Listing::$listing),* }
            }

            pub fn name(self) -> &'static str {
                match self { $(Self::$kind => $name),* }
            }

            pub fn alert(self) -> Option<AlertKind> {
                match self { $(Self::$kind => $alert),* }
            }
        }
    };
}

problem_kinds! {
    /// A failover has lost writes.
    DataLoss: Loss "data-loss", Some(AlertKind::DataLoss);

    /// No replica of a service runs.
    ServiceDown: Outage "service-down", Some(AlertKind::ServiceDown);
    /// The replicas keep failing, and none runs.
    CrashLoopDown: Outage "service-down", Some(AlertKind::CrashLoop);
    /// No host can hold a floating address.
    Address: Outage "address", Some(AlertKind::Address);
    /// A restore holds a service back until an operator resumes it.
    Held: Outage "held", Some(AlertKind::Held);
    /// An interrupted restore or adoption has left services stopped.
    Unfinished: Outage "unfinished", Some(AlertKind::Unfinished);
    /// A container is frozen. Only its own host detects this.
    Frozen: Outage "frozen", None;
    /// [`Self::HostUnavailable`] and [`Self::EngineUnavailable`] are its alerts.
    Host: Outage "host", None;
    /// A service lacks replicas.
    ServiceDegraded: Outage "service-degraded", Some(AlertKind::ServiceDegraded);
    /// The replicas keep failing, and some run.
    CrashLoop: Outage "service-degraded", Some(AlertKind::CrashLoop);
    /// All replicas run again after recent failures.
    Recovering: Outage "service-degraded", None;
    /// No replica of a service is its primary.
    NoPrimary: Outage "service-degraded", None;
    /// A job has failed or is delayed.
    Job: Outage "service-degraded", Some(AlertKind::Job);
    /// The hosts' reports show that no standby copy of a volume could take over.
    UnprotectedVolume: Outage "unprotected", Some(AlertKind::UnprotectedVolume);
    /// No other host could get a service's image.
    UnprotectedImage: Outage "unprotected", Some(AlertKind::UnprotectedImage);
    /// A backup has failed or was missed, or its target is paused.
    Backup: Outage "backup", Some(AlertKind::Backup);
    UpdatePaused: Outage "update-paused", Some(AlertKind::UpdatePaused);
    /// A disk or a volume's image is full. Only the affected host detects this.
    Disk: Outage "disk", Some(AlertKind::Disk);

    /// This node was removed from the cluster.
    Removed: Warning "removed", None;
    /// A member is pending, replaced, named like another, or takes its turn to drain.
    Member: Warning "member", None;
    /// The majority is lost or at risk, or a partition would have two writers.
    Majority: Warning "majority", None;
    /// Members have no path to each other, or a slow one.
    Path: Warning "path", None;
    Network: Warning "network", None;
    Route: Warning "route", None;
    /// A floating address lacks a holder, or a candidate has a problem.
    AddressCandidate: Warning "floating-address", None;
    Certificate: Warning "certificate", Some(AlertKind::Certificate);
    /// A spec or a Kubernetes object does not work as written.
    Spec: Warning "spec", None;
    /// A canary waits for an operator.
    Promotion: Warning "promotion", None;
    /// A canary is under way, or a release has left its stack partly updated.
    Release: Warning "release", None;
    /// An operation is in progress, or its interruption has left nothing stopped.
    Operation: Warning "operation", None;
    Group: Warning "group", None;
    Namespace: Warning "namespace", None;
    /// A service may find other data than it expects, now or on another host.
    Storage: Warning "storage", None;
    /// The writer or a standby copy of a volume has a problem.
    Replication: Warning "replication", None;
    /// The new writer's warning about a listed [`Self::DataLoss`].
    RepeatedLoss: Warning "repeated-loss", None;
    /// A losing edit, or the conflict copies of volumes.
    Conflict: Warning "conflict", None;
    /// A notification target is paused, or its namespace is gone.
    NotificationUnused: Warning "notification", None;
    NotificationFailing: Warning "notification", Some(AlertKind::Notification);
    /// Anything that a host's drivers report.
    HostWarning: Warning "host-warning", Some(AlertKind::HostWarning);

    HostUnavailable: Unlisted "host", Some(AlertKind::Host);
    EngineUnavailable: Unlisted "host", Some(AlertKind::Engine);
    /// A task of a job keeps failing, but the job has attempts left.
    JobRetrying: Unlisted "service-degraded", Some(AlertKind::Job);
    /// The records show that no standby copy of a volume could take over.
    NoStandby: Unlisted "unprotected", Some(AlertKind::UnprotectedVolume);
}

impl ProblemKind {
    /// Whether the event history records its start and its end.
    pub fn is_recorded(self) -> bool {
        self.alert().is_some_and(|alert| alert.recording() != Recording::Never)
    }

    /// The position in the status, which kinds with the same name share.
    pub(super) fn rank(self) -> usize {
        Self::ALL.iter().take_while(|kind| kind.name() != self.name()).count()
    }
}

/// Messages list lost writes first, and the other alerts in this order, which puts causes before their consequences.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AlertKind {
    Host,
    Engine,
    Disk,
    /// A failover has lost writes. This is an event, and has no recovery.
    DataLoss,
    /// A deploy or a rollback has failed or was interrupted. This is an event too.
    DeployFailed,
    /// A deploy or a rollback has begun or has ended well. It is an event, and no problem.
    Deploy,
    /// No host can hold a floating address.
    Address,
    ServiceDown,
    CrashLoop,
    ServiceDegraded,
    Held,
    Unfinished,
    UpdatePaused,
    Job,
    Backup,
    UnprotectedVolume,
    UnprotectedImage,
    Certificate,
    HostWarning,
    Notification,
    /// A newer version has logged it.
    #[serde(other)]
    Unknown,
}

/// Decides which namespace an alert concerns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner {
    /// It concerns no namespace.
    Cluster,
    /// The namespace of its subject.
    Subject,
    /// Likewise, but a canary or a predeploy job counts as its service.
    Service,
}

/// What a member must know before the absence of an alert shows that it has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Evidence {
    /// The states of the members, which a minority knows too.
    Membership,
    /// The current records and facts.
    View,
    /// The report of the host that is its subject.
    SubjectReport,
    /// The report of the host that is its instance.
    InstanceReport,
    /// Any survey of the hosts.
    Survey,
    /// This version cannot tell.
    Unavailable,
}

/// Whether the event history records an alert, and for which object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recording {
    /// Other events reveal it.
    Never,
    Cluster,
    Host,
    /// For the service and the namespace of its subject.
    Workload,
}

impl AlertKind {
    fn row(self) -> (Owner, Evidence, Recording) {
        match self {
            Self::Host => (Owner::Cluster, Evidence::Membership, Recording::Never),
            Self::Engine | Self::Address | Self::Notification => {
                (Owner::Cluster, Evidence::View, Recording::Never)
            }
            Self::Disk | Self::HostWarning => {
                (Owner::Cluster, Evidence::SubjectReport, Recording::Host)
            }
            Self::Certificate => (Owner::Cluster, Evidence::View, Recording::Cluster),
            Self::DataLoss | Self::DeployFailed | Self::Deploy => {
                (Owner::Subject, Evidence::View, Recording::Never)
            }
            Self::Backup => (Owner::Subject, Evidence::View, Recording::Workload),
            Self::UnprotectedVolume => (Owner::Subject, Evidence::Survey, Recording::Workload),
            Self::ServiceDown
            | Self::CrashLoop
            | Self::ServiceDegraded
            | Self::Held
            | Self::UpdatePaused
            | Self::Job => (Owner::Service, Evidence::View, Recording::Never),
            Self::Unfinished => (Owner::Service, Evidence::View, Recording::Cluster),
            Self::UnprotectedImage => {
                (Owner::Service, Evidence::InstanceReport, Recording::Workload)
            }
            Self::Unknown => (Owner::Cluster, Evidence::Unavailable, Recording::Never),
        }
    }

    pub fn owner(self) -> Owner {
        self.row().0
    }

    pub fn evidence(self) -> Evidence {
        self.row().1
    }

    pub fn recording(self) -> Recording {
        self.row().2
    }

    /// Whether it is about a release. Only the targets that ask for those get it, and only once.
    pub fn is_deploy(self) -> bool {
        matches!(self, Self::Deploy | Self::DeployFailed)
    }

    /// Names the problem without a verb, so that it also suits a recovery. A resolved alert has no `text`.
    pub fn title(self, subject: &str, instance: &str, text: Option<&str>) -> String {
        match self {
            Self::Host => format!("host {subject} unavailable"),
            Self::Engine => format!("no container engine on {subject}"),
            Self::Disk if instance.is_empty() => format!("disk problem on {subject}"),
            Self::Disk => format!("volume {instance} not writable on {subject}"),
            Self::DataLoss => format!("lost writes in volume {subject}"),
            // These have no recovery, and their text begins with the event.
            Self::DeployFailed | Self::Deploy => {
                stored::deploy_event(text.unwrap_or(subject)).to_owned()
            }
            Self::Address => format!("floating address {subject} without a host"),
            Self::ServiceDown => format!("service {subject} down"),
            Self::CrashLoop => format!("service {subject} in a crash loop"),
            Self::ServiceDegraded => format!("service {subject} degraded"),
            Self::Held => format!("service {subject} held after a restore"),
            Self::Unfinished => format!("unfinished operation on {subject}"),
            Self::UpdatePaused => format!("update of {subject} stuck"),
            Self::Job => format!("job {subject} not succeeding"),
            Self::Backup => instance.to_owned(),
            Self::UnprotectedVolume => format!("volume {subject} without a standby"),
            Self::UnprotectedImage => {
                format!("service {subject} without an image to fail over")
            }
            Self::Certificate => format!("certificate for {subject}"),
            Self::HostWarning => format!("warning on {subject} ({instance})"),
            Self::Notification => format!("notification target {subject} failing"),
            Self::Unknown => subject.to_owned(),
        }
    }
}
