//! The list of invariants, each with its name in output and the coverage that random runs must give it.
//!
//! The descriptions are shown in reports, and omit these bounds and exceptions:
//!
//! - `durable`: one disk is enough while only one node is alive.
//! - `make before break`: an operator, a stop-first update and fencing may stop a ready replica.
//! - `announced`: a drained host and the first ten minutes of a new service that is starting are exempt. Each host
//!   beyond three adds 20 s to the two minutes.
//! - `observers`: beyond 11 members, the lost ones are down within 30 s. Members that reach only one other make none
//!   unstable except as regular observers, and add a bounded number of probes.
//! - `paths`, `path warnings`: a path is found within 15 s, and a warning names members that have had none for 45 s.
//! - `rerouting`: traffic resumes within 3 s of the loss of a relay, and within 10 s of an address change.
//! - `releases`: two releases exclude each other while their nodes can reach each other. A failed one leaves the last
//!   good version unless it has a migration, and a rollback runs no migration.
//! - `member turns`: a member that has just failed counts only once its own node can know that, and a skipped one does not.
//! - `updates`: a slot counts as not ready once its node has said so, and the other node can have heard it.
//! - `pods`: after healing, the model skips the rest of a backoff.

use std::fmt;

/// The least activity of a check over [`Floor::SEEDS`] random runs. Floors are far below the measured values, so that
/// only a check that has become inactive misses them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Floor {
    /// The number of judged cases.
    pub judged: u64,
    /// Their percentage of all cases.
    pub percent: u64,
}

impl Floor {
    pub const SEEDS: u64 = 160;
}

const fn floor(judged: u64, percent: u64) -> Option<Floor> {
    Some(Floor { judged, percent })
}

macro_rules! invariants {
    ($($variant:ident: $name:literal, $floor:expr, $description:literal;)*) => {
        /// A property that the simulator checks.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Invariant {
            $(#[doc = $description] $variant,)*
        }

        impl Invariant {
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// The name in reports and on the command line, which must not change.
            pub fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }

            pub fn description(self) -> &'static str {
                match self { $(Self::$variant => $description,)* }
            }

            /// `None` if only scenarios and scripted runs exercise the invariant.
            pub fn floor(self) -> Option<Floor> {
                match self { $(Self::$variant => $floor,)* }
            }
        }
    };
}

invariants! {
    DuplicateReplicas: "twins", floor(300, 30), "no slot runs twice for long within one network partition";
    MakeBeforeBreak: "make before break", floor(300, 40),
        "a ready replica is not stopped before its replacement is ready";
    DurableRecords: "durable", floor(1_000, 80), "an acknowledged change is on two disks, and does not disappear";
    MonotonicCounters: "rising", floor(10_000, 80), "epochs and incarnations only increase";
    Capacity: "capacity", floor(200, 80), "reservations on a host never exceed its capacity";
    MinorityPartition: "minority", floor(100, 10), "a minority partition starts no replica that must not run twice";
    RemovedServices: "removed", floor(30, 70), "removed objects never reappear";
    FalseVerdicts: "verdicts", floor(3_000, 20), "no running, reachable node is declared down";
    Observers: "observers", floor(3, 100),
        "beyond all-to-all probing, exactly the lost members are declared down, and stuck ones disturb no others";
    Paths: "paths", floor(1_000, 15), "members behind NAT find a path if there is one, and a direct one if possible";
    PathWarnings: "path warnings", floor(1, 100), "a warning names two live members that have no path";
    Rerouting: "rerouting", floor(10, 100),
        "after an address change or the loss of one of two relays, traffic resumes and no task restarts";
    UnrelatedMoves: "moves", floor(120, 2), "no replica moves because of an unrelated failure";
    PlacementLimits: "limits", floor(2_000, 100), "constraints and limits of a service hold on each host";
    Adoption: "adopted", floor(2_000, 100), "a node does not duplicate a replica that it already runs";
    CommandResponses: "answers", floor(300, 15), "every command gets a reply, and a stable cluster does not reject it";
    ConcurrentEdits: "conflicts", floor(500, 50), "the losing one of two concurrent edits is kept and reported";
    RevokedHosts: "revoked", floor(3, 100), "nothing on a revoked host's disk readmits it";
    UserAccess: "users", floor(5, 50),
        "a revoked token and its descendants stay invalid, and a namespace's policy holds on every node";
    NetworkPolicies: "policies", floor(10, 100), "a selected task is never open, and hosts that agree allow exactly what the policies do";
    ServiceAccounts: "accounts", floor(10, 100), "each host honours the current bindings, and the tokens of exactly its running pods";
    Certificates: "certificates", floor(6, 100),
        "a wildcard is validated only after its TXT record has propagated, every host serves it, and the record is removed";
    PoolSecrets: "pool secrets", floor(5, 50), "a restricted host stores no secret from outside its pool";
    PoolRecords: "pool records", floor(5, 50), "no record of a restricted host is stored";
    PoolTasks: "pool tasks", floor(5, 50),
        "a pool's services run exactly once, on its hosts alone, and its jobs complete";
    RemovedNodes: "expelled", floor(5, 50), "a removed node receives no further cluster state";
    Outsiders: "outsiders", None,
        "a host without the join token can neither read nor change state; malformed input is harmless";
    FinishedJobs: "jobs", floor(100, 40), "a finished job slot is not run again";
    StartOrder: "order", floor(5, 50),
        "no task starts before its dependencies and its predecessors have been available";
    Readiness: "readiness", floor(5, 50), "no task is ready before its init containers and its probes have passed";
    Pods: "pods", floor(5, 100), "a pod starts its containers in order, and outlasts the exit of any of them";
    Updates: "updates", floor(100, 30),
        "no old replica that serves is stopped while its update is paused, or while a replaced slot is not ready";
    Watches: "watches", floor(15, 20),
        "a version that breaks within its watch takes neither the last good replica nor a second member of a group";
    Predeploy: "predeploy", floor(5, 50), "no version starts before its predeploy job has succeeded";
    Canary: "canary", floor(5, 50), "no replica runs a version that was not promoted, and every release ends";
    ScaleToZero: "sleep", floor(3, 100), "an unused service scales to zero, and a request or an update wakes it";
    OpenRequests: "open requests", floor(3, 50), "a replica finishes its open requests, within its grace period";
    PreemptionRank: "outranked", floor(5, 50), "a task is preempted only for a higher rank";
    Affinity: "affinity", floor(5, 50),
        "services that avoid each other never share a host; after healing followers and dedicated hosts are respected";
    FairShares: "shares", floor(3, 100),
        "after healing the highest priority runs, quotas hold, and namespaces have their fair shares";
    QueuedDrains: "turns", floor(2, 100), "queued hosts drain one at a time, and one that cannot is passed over";
    ScheduleTicks: "ticks", floor(2, 50), "a tick of a schedule begins one execution";
    ExplainedTasks: "events", floor(2_000, 100), "every start and stop of a task has an event with its reason";
    TaskFiles: "files", floor(200, 100),
        "no task runs without its secrets and configs, and their contents are never exposed";
    Networks: "networks", floor(500, 100),
        "no task runs without its addresses, addresses are unique, and every host learns of running endpoints";
    ZonePreference: "zone preference", floor(10, 100),
        "after healing connections stay in a preferred zone that has a ready replica, and otherwise use all replicas";
    Primary: "primary", floor(10, 100),
        "the name of a primary follows its probe, outlasts restarts of shoal, and does not lead to a lost host";
    LostTasks: "lost tasks", floor(10, 30), "a task that died with its host gets no traffic when the host returns";
    Resets: "resets", floor(100, 50),
        "connections with a task on a lost host are reset once it is replaced or a minute has passed, and no sooner";
    WriterTerm: "writer term", floor(200, 100),
        "no container writes to a replicated volume before its writer term is stored on two disks";
    NewestData: "newest data", floor(100, 20), "a replica resumes from the newest reachable data";
    LostData: "lost data", floor(80, 40), "a crash loses only the last seconds of writes";
    ReportedLoss: "reported loss", floor(15, 70), "a failover loses no more than it reports";
    LinearHistory: "history", floor(10_000, 100), "a volume holds the writes of successive replicas, never a mixture";
    BundleMoments: "bundle moments", floor(20, 100), "the volumes of a bundle never fail over to different moments";
    Bundles: "bundles", floor(5, 50), "after healing, exactly the services with one key are replicated together";
    SecondWriters: "second writers", floor(5, 100), "no task starts beside a container outside the cluster that writes its volume";
    FencedData: "fenced data", floor(5_000, 90), "fenced data is not written in two network partitions";
    KeptWriter: "kept writer", floor(2_000, 50),
        "with default settings, the side that has kept a volume's writer never loses its data to a standby";
    LoneWorkers: "lone workers", floor(30, 100), "a lone worker never runs on both sides of a partition";
    MajorityTasks: "majority tasks", floor(10, 10), "when a partition heals, the task that has kept the majority stays";
    FencedMoves: "fenced moves", floor(10, 5), "a fenced replica stops before it starts on another healthy host";
    FencedTakeovers: "fenced takeovers", floor(10, 30),
        "a fenced replica has stopped before the other side of a partition starts it";
    KeptData: "kept data", floor(100, 100), "superseded writes are kept as a conflict copy and listed";
    VerifiedData: "verified data", floor(30, 70),
        "a planned move starts from content that was verified against the source";
    LastCopy: "last copy", floor(5, 50), "a standby copy stays valid until a newer one is complete";
    ScrubbedCopies: "scrubbed copies", floor(3, 90), "a running task with sized volumes moves only after a scrub of its connected standbys, and a copy that failed it does not take over";
    ReportedLag: "reported lag", floor(5, 50), "a standby copy is no further behind than its host reports";
    LostStandbys: "lost standbys", floor(3, 100),
        "a small volume whose standby is down has another within a minute, and a large one waits for it";
    WaitingVolumes: "waiting", floor(5, 30), "a volume that waits for its host loses no write";
    MemberTurns: "member turns", floor(15, 20), "planned work never takes a second member of a group down";
    MemberShutdowns: "member shutdowns", floor(15, 60), "hosts that shut down with members of several groups do not wait for each other";
    MemberData: "member data", floor(30, 40), "a member of a group starts on empty or older data only after its replacement";
    FreshBackups: "fresh backups", floor(10, 30), "a backup from a standby has every write from before it began";
    ScheduledBackups: "backups", floor(10, 100),
        "after healing the cluster state and every volume in use are backed up again";
    BackupHistory: "backup history", floor(3, 100),
        "a series keeps the promised number of backups, also after an unconfirmed lower retention";
    PinnedBackups: "pinned backups", floor(10, 100), "the data of a pinned service is backed up by its host, and by no other";
    AddressHolders: "holders", floor(1_000, 70), "each connected part of a LAN has one holder of a floating address";
    FloatingAddresses: "addresses", floor(15, 100),
        "after healing the provider and DNS point at ready hosts, and a returning host moves no address";
    ServingHolders: "serving", floor(3, 30), "a floating address moves to a host that can serve, if there is one";
    Announcements: "announced", floor(10, 70), "no outage of two minutes goes unannounced";
    FalseAlarms: "false alarms", floor(5, 50), "healthy hosts and a rolling update cause no notification";
    SingleMessage: "one message", floor(10, 100),
        "the loss of a host causes one notification in time, and its return another";
    CopiesInSync: "copies", floor(50, 100), "after healing each volume has one writer, and identical copies";
    GracefulShutdown: "shutdown", floor(15, 25), "a graceful shutdown loses no writes";
    InterruptedTasks: "interrupted", floor(200, 100), "a task that its engine stopped does not count as complete";
    SlowEngines: "slow engines", floor(10, 15), "an engine that answers late does not count as lost, and its tasks start";
    AbandonedStarts: "late starts", floor(3, 50), "a start that the engine does not answer in time is no failure of the task";
    IdleWaiting: "idle", floor(1_000, 100), "no timer fires in a loop without effect";
    ProvisionalStarts: "provisional", floor(500, 100),
        "only a service that tolerates duplicates starts before its claim is published";
    Kubernetes: "kubernetes", floor(5, 50), "after healing Kubernetes objects roll out, and a new claim starts empty";
    Controllers: "controllers", floor(7, 100),
        "drains, scale-downs and broken updates keep the pods that Kubernetes would, and Jobs end at their deadline";
    Autoscaling: "load", floor(2, 50), "autoscaling follows the load and spares busy replicas";
    Images: "images", floor(5, 50), "an image on a reachable member is found, and two hosts back up each pinned image";
    StandbyImages: "standby images", floor(15, 100), "after healing every standby has the image of its volume's writer";
    HostProvisioning: "hosts", None, "provisioning respects the maximum, and deletes only empty hosts";
    Admission: "admission", floor(3, 50), "a rollback is refused like an update to the same spec";
    StackDeploys: "deploy", floor(5, 100),
        "after healing a repeated deploy completes its stack, and a plan names the tasks that restart";
    Releases: "releases", floor(90, 60),
        "releases of a stack exclude each other, a failed one leaves the last good version, and a rollback restores one";
    RestoreHolds: "holds", floor(3, 50),
        "after a restore no schedule runs and no task starts on an empty volume until an operator resumes it";
    UnaskedRebalancing: "rebalancing", floor(20, 100),
        "rebalancing stops a database or a service's only replica only if a label asks for it";
    PreviousRelease: "previous release", floor(20, 100),
        "a node that knows a member of the previous release publishes only what that member can read";
    EqualPlans: "plans", floor(150, 100), "nodes with equal views make equal plans";
    ExactlyOnce: "exactly once", floor(150, 100), "after healing every slot runs exactly once";
    RebalancingEnds: "rest", floor(150, 100), "after healing starts and stops eventually cease";
    Balance: "even", floor(100, 50), "after healing replicas are balanced";
    Quiescence: "silence", floor(100, 50), "after convergence no replica is started or stopped";
    ScenarioExpectations: "expected", None, "the metrics meet the scenario's expectations";
    InitialDeployment: "fill", None, "the initial deployment completes";
    Recovery: "recovery", None, "lost replicas are replaced";
    FleetBoot: "boot", None, "every slot runs exactly once before the outage";
    FleetMoves: "moved", None, "a slot served elsewhere is not started unless it was lost";
    ZoneSpread: "zones", None, "replacements are spread over the zones almost as evenly as by a central scheduler";
}

impl fmt::Display for Invariant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}
