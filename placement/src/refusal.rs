//! The reason that one host cannot take a replica. [`crate::pending`] summarises these over all hosts.

use std::fmt;

use crate::host::Closed;
use crate::request::HostPort;
use crate::units::{Bytes, cpus};

/// The reason that one host cannot take a replica. Only the first failed check is reported.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Refusal {
    /// The host accepts no new replicas.
    Closed(Closed),
    /// The first constraint that the host does not satisfy.
    Constraint {
        constraint: String,
    },
    Platform {
        os: String,
        arch: String,
    },
    /// Insufficient CPU: the free and requested amounts in millicores.
    Cpu {
        free_milli: u64,
        wanted_milli: u64,
    },
    /// Insufficient memory: the free and requested amounts in bytes.
    Memory {
        free_bytes: u64,
        wanted_bytes: u64,
    },
    /// An insufficient generic resource.
    Generic {
        kind: String,
        free: u64,
        wanted: u64,
    },
    /// The host's engine lacks this plugin.
    Plugin(String),
    HostPort(HostPort),
    /// The host already runs the maximum number of replicas of the service.
    MaxPerNode {
        limit: u32,
    },
    /// The host has no in-sync copy of this volume, which the slot needs.
    Data(String),
    /// The host recently declined this slot or failed to start it.
    PassedOver,
    /// No such host in the view.
    Unknown,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Closed(closed) => closed.fmt(f),
            Self::Constraint { constraint } => write!(f, "does not satisfy {constraint}"),
            Self::Platform { os, arch } => {
                write!(f, "runs {os}/{arch}, which the image does not support")
            }
            Self::Cpu { free_milli, wanted_milli } => {
                write!(f, "has {} of {} CPUs free", cpus(*free_milli), cpus(*wanted_milli))
            }
            Self::Memory { free_bytes, wanted_bytes } => {
                write!(f, "has {} of {} free", Bytes(*free_bytes), Bytes(*wanted_bytes))
            }
            Self::Generic { kind, free, wanted } => write!(f, "has {free} of {wanted} {kind} free"),
            Self::Plugin(plugin) => write!(f, "has no plugin {plugin}"),
            Self::HostPort(port) => write!(f, "has port {port} in use"),
            Self::MaxPerNode { limit } => {
                write!(f, "already runs {limit} of at most {limit} replicas")
            }
            Self::Data(volume) => write!(f, "has no in-sync copy of volume {volume}"),
            Self::PassedOver => {
                f.write_str("declined or failed to start it and is temporarily excluded")
            }
            Self::Unknown => f.write_str("is not a member"),
        }
    }
}

/// Refusal categories, at the granularity of Swarm's messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RefusalKind {
    Closed,
    Resources,
    Constraint,
    Platform,
    Plugin,
    HostPort,
    MaxPerNode,
    Data,
    PassedOver,
}

impl Refusal {
    pub fn kind(&self) -> RefusalKind {
        match self {
            Self::Closed(_) | Self::Unknown => RefusalKind::Closed,
            Self::Cpu { .. } | Self::Memory { .. } | Self::Generic { .. } => RefusalKind::Resources,
            Self::Constraint { .. } => RefusalKind::Constraint,
            Self::Platform { .. } => RefusalKind::Platform,
            Self::Plugin(_) => RefusalKind::Plugin,
            Self::HostPort(_) => RefusalKind::HostPort,
            Self::MaxPerNode { .. } => RefusalKind::MaxPerNode,
            Self::Data(_) => RefusalKind::Data,
            Self::PassedOver => RefusalKind::PassedOver,
        }
    }
}
