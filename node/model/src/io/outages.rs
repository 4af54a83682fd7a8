//! The kinds of outage. Their names are part of the API.

/// The kind of an outage, most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OutageKind {
    /// No replica of a service runs.
    ServiceDown,
    /// No host can hold a floating address.
    Address,
    /// A restore holds a service back until an operator resumes it.
    Held,
    /// An interrupted restore or adoption has left services stopped.
    Unfinished,
    /// A container is frozen. Only its own host detects this.
    Frozen,
    Host,
    /// A service lacks replicas or a primary, or its tasks keep failing.
    ServiceDegraded,
    /// A replicated volume has no standby copy that could take over, or no other host could get a service's image.
    Unprotected,
    /// A backup has failed or was missed, or its target is paused.
    Backup,
    UpdatePaused,
    /// A disk problem. Only the affected host detects this.
    Disk,
}

impl OutageKind {
    pub fn name(self) -> &'static str {
        match self {
            Self::ServiceDown => "service-down",
            Self::Address => "address",
            Self::Held => "held",
            Self::Unfinished => "unfinished",
            Self::Frozen => "frozen",
            Self::Host => "host",
            Self::ServiceDegraded => "service-degraded",
            Self::Unprotected => "unprotected",
            Self::Backup => "backup",
            Self::UpdatePaused => "update-paused",
            Self::Disk => "disk",
        }
    }
}
