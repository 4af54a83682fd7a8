//! The actions of a timeline step: their names, keys and descriptions.
//!
//! The list is data, so that validation, error messages and the documentation cannot diverge.

use serde_json::Value;

use crate::kernel::time::Span;
use crate::models::links::Quality;

/// A valid value of the `do` key.
#[derive(Clone, Copy, Debug)]
pub struct ActionDef {
    pub name: &'static str,
    /// Required keys.
    pub required: &'static [&'static str],
    /// Optional keys.
    pub optional: &'static [&'static str],
    pub description: &'static str,
}

const fn def(
    name: &'static str,
    required: &'static [&'static str],
    optional: &'static [&'static str],
    description: &'static str,
) -> ActionDef {
    ActionDef { name, required, optional, description }
}

/// All actions. Each also accepts `at`, `every` and `times`; those that accept `on` also accept `as` and `apart`.
pub const ACTIONS: [ActionDef; 46] = [
    def(
        "create",
        &["spec"],
        &[],
        "an operator creates a service; `spec` is written like a table of [[services]]",
    ),
    def("scale", &["service", "replicas"], &[], "an operator changes the number of replicas"),
    def("update", &["service"], &[], "an operator deploys a new version of a service"),
    def("remove", &["service"], &[], "an operator removes a service"),
    def("load", &["service", "cpus"], &[], "sets a service's load, in CPU cores"),
    def("drain", &["on"], &[], "an operator drains the nodes: their replicas move away"),
    def("activate", &["on"], &[], "an operator lets the nodes take replicas again"),
    def(
        "crash",
        &["on"],
        &["for", "disk"],
        "power fails without warning; with `for` the host boots after that time, with `disk = \"new\"` with an empty disk",
    ),
    def("boot", &["on"], &[], "power comes back"),
    def("reboot", &["on"], &[], "the host is power-cycled; booting takes one to four seconds"),
    def(
        "shutdown",
        &["on"],
        &[],
        "a graceful shutdown: the host hands its volumes over, goes down, and boots 30 s later",
    ),
    def(
        "restart-shoal",
        &["on"],
        &[],
        "the shoal process gets SIGTERM, and is started again 15 s after it has exited",
    ),
    def("kill-shoal", &["on"], &["for"], "kill -9 of the shoal process; containers keep running"),
    def("start-shoal", &["on"], &[], "the shoal process starts again"),
    def(
        "freeze",
        &["on"],
        &["for"],
        "shoal and its host's kernel stop responding, as in a paused virtual machine",
    ),
    def(
        "stall",
        &["on"],
        &["for"],
        "the shoal process is stopped (SIGSTOP), while its host's kernel still responds",
    ),
    def(
        "cpu-limit",
        &["on", "share"],
        &["for"],
        "the shoal process may use a `share` of one core, and pays for every message",
    ),
    def("thaw", &["on"], &[], "the shoal process resumes"),
    def(
        "slow",
        &["on", "by"],
        &["for"],
        "the shoal process takes `by` for every input, as if starved of CPU",
    ),
    def(
        "partition",
        &["on"],
        &["for"],
        "the hosts are partitioned from all others, in both directions",
    ),
    def(
        "bridge",
        &["from", "to"],
        &["for"],
        "the two sides cannot reach each other; all other hosts reach both",
    ),
    def(
        "one-way",
        &["from", "to"],
        &["for"],
        "packets from `from` to `to` are dropped; the other direction works",
    ),
    def(
        "network",
        &[],
        &["on", "for", "loss", "delay", "duplicated", "reordered"],
        "degrades the network, everywhere or for the hosts given with `on`",
    ),
    def(
        "link",
        &["from", "to"],
        &["for", "loss", "delay", "duplicated", "reordered"],
        "degrades every link between the two sides in both directions; other links are unchanged",
    ),
    def(
        "garbage",
        &["on"],
        &["for", "share"],
        "a `share` of the hosts' messages (default 10%) is followed by a corrupted one",
    ),
    def("engine-hang", &["on"], &["for"], "the container engine accepts calls but never responds"),
    def(
        "engine-restart",
        &["on"],
        &["for", "containers"],
        "the engine is down for a while; with `containers = true` its containers stop too",
    ),
    def(
        "engine-slow",
        &["on"],
        &["for", "start", "share"],
        "starts take `start`, and a `share` of them fails",
    ),
    def("slow-pull", &["on"], &["for", "by"], "pulling an image takes up to `by` (default 45 s)"),
    def(
        "crash-loop",
        &["on"],
        &["for"],
        "every container started on the hosts exits within seconds",
    ),
    def("container-dies", &["on"], &["service"], "one container on each host is killed"),
    def(
        "container-removed",
        &["on"],
        &["service"],
        "one container on each host is removed manually",
    ),
    def(
        "disk-full",
        &["on"],
        &["for"],
        "every write to disk fails, and images from other hosts cannot be stored",
    ),
    def("disk-slow", &["on"], &["for", "by"], "a write takes up to `by` (default 15 s)"),
    def(
        "disk-lies",
        &["on"],
        &["for"],
        "the disk acknowledges writes that a power failure will lose",
    ),
    def(
        "sync-fails",
        &["on"],
        &[],
        "the next write to disk fails, but reads return its data until power fails",
    ),
    def(
        "torn-write",
        &["on", "for"],
        &["disk"],
        "power fails during the next write and returns after `for`; with `disk = \"damaged\"` the store is corrupted and an operator gives the host an empty disk",
    ),
    def("copy-disk", &["on"], &[], "takes a copy of the disk for a later `restore-disk`"),
    def(
        "restore-disk",
        &["on"],
        &[],
        "the host is powered off and boots two seconds later with the copy from `copy-disk`",
    ),
    def(
        "clone",
        &["from", "to"],
        &["for"],
        "the first host of `to` boots with a copy of the disk of the first host of `from`, including its key; with `for` an operator then gives it an empty disk",
    ),
    def(
        "downgrade",
        &["on"],
        &["for"],
        "shoal restarts with the previous protocol and an older placement version",
    ),
    def("upgrade", &["on"], &[], "shoal restarts as the current release"),
    def("clock", &["on", "by"], &["for"], "the wall clock jumps by `by`, as -1h or +20s"),
    def("heal", &[], &[], "ends all faults from earlier steps"),
    def("note", &["by"], &[], "does nothing; the text in `by` is shown on the timeline"),
    def(
        "pause",
        &["on"],
        &[],
        "an operator pauses the nodes: they keep their replicas and take no new ones",
    ),
];

/// The validated action of a step.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    Create(Value),
    Scale {
        service: String,
        replicas: u64,
    },
    Update {
        service: String,
    },
    /// The load is in millicores.
    Load {
        service: String,
        milli: u64,
    },
    Remove {
        service: String,
    },
    /// active, pause or drain
    Availability(&'static str),
    Crash {
        new_disk: bool,
    },
    Boot,
    Reboot,
    Shutdown,
    RestartShoal,
    KillShoal,
    StartShoal,
    Freeze,
    Stall,
    /// In thousandths of a core.
    CpuLimit(u32),
    Thaw,
    Slow(Span),
    Partition,
    Bridge,
    OneWay,
    Network(Quality),
    EngineHang,
    EngineRestart {
        containers: bool,
    },
    EngineSlow {
        start: Option<(Span, Span)>,
        fails: u32,
    },
    ContainerDies {
        service: Option<String>,
    },
    ContainerRemoved {
        service: Option<String>,
    },
    DiskFull,
    DiskSlow(Span),
    DiskLies,
    SyncFails,
    /// The share of messages, per thousand, that is followed by a corrupted one.
    Garbage(u32),
    /// The links between two sets of hosts.
    Link(Quality),
    /// The maximum duration of an image pull.
    SlowPull(Span),
    CrashLoop,
    TornWrite {
        damaged: bool,
    },
    CopyDisk,
    RestoreDisk,
    Clone,
    Downgrade,
    Upgrade,
    Clock {
        ms: i64,
    },
    Heal,
    Note(String),
}

impl Action {
    /// Whether the action is an operator command.
    pub fn is_command(&self) -> bool {
        matches!(
            self,
            Self::Create(_)
                | Self::Scale { .. }
                | Self::Update { .. }
                | Self::Remove { .. }
                | Self::Availability(_)
        )
    }

    /// Whether the action is a fault.
    pub fn is_fault(&self) -> bool {
        !self.is_command()
            && !matches!(
                self,
                Self::Boot
                    | Self::StartShoal
                    | Self::Thaw
                    | Self::Upgrade
                    | Self::CopyDisk
                    | Self::Heal
                    | Self::Load { .. }
                    | Self::Note(_)
            )
    }
}

/// Returns the action that produces a kind of fault in a timeline, alone or repeated with `every` and `apart`.
#[cfg(test)]
fn action_for(kind: crate::run::faults::Kind) -> &'static str {
    use crate::run::faults::Kind;
    match kind {
        Kind::Crash
        | Kind::CrashWithDisk
        | Kind::PowerLoss
        | Kind::CrashStorm
        | Kind::RackLoss
        | Kind::ZoneLoss
        | Kind::Churn => "crash",
        Kind::Shutdown => "shutdown",
        Kind::RestartShoal => "restart-shoal",
        Kind::KillShoal => "kill-shoal",
        Kind::Freeze => "freeze",
        Kind::Stall => "stall",
        Kind::CpuLimit => "cpu-limit",
        Kind::SlowLoop => "slow",
        Kind::Halves | Kind::Minority | Kind::FlipFlop => "partition",
        Kind::OneWay => "one-way",
        Kind::Bridge => "bridge",
        Kind::Loss | Kind::HostLoss | Kind::Reorder | Kind::HostDelay | Kind::Duplicate => {
            "network"
        }
        Kind::LinkLoss | Kind::LinkDelay => "link",
        Kind::EngineHang => "engine-hang",
        Kind::EngineRestart => "engine-restart",
        Kind::EngineSlow | Kind::EngineLag => "engine-slow",
        Kind::CrashLoop => "crash-loop",
        Kind::SlowPull => "slow-pull",
        Kind::ContainerDies => "container-dies",
        Kind::ContainerRemoved => "container-removed",
        Kind::DiskFull => "disk-full",
        Kind::DiskSlow => "disk-slow",
        Kind::DiskLies => "disk-lies",
        Kind::SyncFails => "sync-fails",
        Kind::TornWrite => "torn-write",
        Kind::RestoredDisk => "restore-disk",
        Kind::ClonedNode => "clone",
        Kind::ClockOff | Kind::ClockJump => "clock",
        // The timeline itself powers on the hosts of a table with `joins`.
        Kind::JoinStorm => "boot",
        Kind::RollingUpgrade => "downgrade",
        Kind::AddressChange | Kind::MappingLoss | Kind::RelayRefusal => {
            unreachable!("a scenario has no sites")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_fault_kind_has_an_action() {
        for kind in crate::run::faults::KINDS {
            let name = action_for(kind);
            assert!(ACTIONS.iter().any(|def| def.name == name), "{kind}: {name}");
        }
    }
}
