//! Finds the problems of the wanted kinds in this node's view. The outages of the status and the alerts are selections of them.

use std::collections::BTreeSet;

use membership::time::{Now, Wall};
use shoal_model::io::certificates::CertificateInfo;
use shoal_model::io::problem::{Listing, Problem, ProblemKind};

use crate::node::Node;

/// A function that finds problems of one or more kinds. Of two alerts with one key, that of the later detector is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Detector {
    Hosts,
    UnavailableHosts,
    Services,
    Primaries,
    Retries,
    Losses,
    Addresses,
    Backups,
    Standbys,
    Operations,
    Certificates,
}

impl Detector {
    #[allow(clippy::match_same_arms, reason = "the arms have different reasons")]
    fn of(kind: ProblemKind) -> Option<Self> {
        use ProblemKind as Kind;
        match kind {
            Kind::Host => Some(Self::Hosts),
            Kind::HostUnavailable | Kind::EngineUnavailable => Some(Self::UnavailableHosts),
            Kind::ServiceDown
            | Kind::CrashLoopDown
            | Kind::ServiceDegraded
            | Kind::CrashLoop
            | Kind::Recovering
            | Kind::Job
            | Kind::Held
            | Kind::UpdatePaused => Some(Self::Services),
            Kind::NoPrimary => Some(Self::Primaries),
            Kind::JobRetrying => Some(Self::Retries),
            Kind::DataLoss => Some(Self::Losses),
            Kind::Address => Some(Self::Addresses),
            Kind::Backup => Some(Self::Backups),
            Kind::NoStandby => Some(Self::Standbys),
            Kind::Unfinished => Some(Self::Operations),
            Kind::Certificate => Some(Self::Certificates),
            // The API finds these in the hosts' reports.
            Kind::Frozen
            | Kind::Disk
            | Kind::UnprotectedImage
            | Kind::UnprotectedVolume
            | Kind::Replication
            | Kind::HostWarning
            | Kind::RepeatedLoss
            | Kind::Conflict => None,
            // The notifier's snapshot adds those of its own targets.
            Kind::NotificationFailing => None,
            // See `Node::warnings`.
            Kind::Removed
            | Kind::Member
            | Kind::Majority
            | Kind::Path
            | Kind::Network
            | Kind::Route
            | Kind::AddressCandidate
            | Kind::Spec
            | Kind::Promotion
            | Kind::Release
            | Kind::Operation
            | Kind::Group
            | Kind::Namespace
            | Kind::Storage
            | Kind::NotificationUnused => None,
        }
    }

    fn run(self, node: &Node, now: Now) -> Vec<Problem> {
        match self {
            Self::Hosts => node.host_outages(now.wall),
            Self::UnavailableHosts => node.unavailable_hosts(),
            Self::Services => node.service_outages(now),
            Self::Primaries => node.primary_outages(),
            Self::Retries => node.retrying_jobs(now.wall),
            Self::Losses => node.recent_losses(now.wall),
            Self::Addresses => node.address_outages(),
            Self::Backups => node.backup_outages(now.wall),
            Self::Standbys => node.volumes_without_standby(now),
            Self::Operations => node.operation_problems(now.wall),
            Self::Certificates => {
                node.certificates(now.wall).iter().filter_map(CertificateInfo::problem).collect()
            }
        }
    }
}

impl Node {
    /// Runs only the detectors that can find a wanted kind.
    pub fn problems(&self, now: Now, is_wanted: fn(ProblemKind) -> bool) -> Vec<Problem> {
        let kinds = ProblemKind::ALL.iter().copied().filter(|kind| is_wanted(*kind));
        let detectors = BTreeSet::from_iter(kinds.filter_map(Detector::of));
        let found = detectors.into_iter().flat_map(|detector| detector.run(self, now));
        found.filter(|problem| is_wanted(problem.kind)).collect()
    }

    /// The outages that follow from this node's view, most urgent first.
    pub fn outages(&self, wall: Wall) -> Vec<Problem> {
        let now = Now { at: self.env.handled, wall };
        let mut outages = self.problems(now, |kind| kind.listing() == Listing::Outage);
        for outage in &mut outages {
            if Detector::of(outage.kind) == Some(Detector::Services) {
                outage.detail = self.check_output(outage.subject.name());
            }
        }
        outages.sort_by(Problem::compare);
        outages
    }
}
