//! The reasons of a task that has not started, or is not ready yet.

use super::sentences::sentences;
use super::{Refusal, Refusals};

sentences! {
    /// Something that is expected to happen. Every sentence that begins with "waiting for" is one of these.
    pub enum Wait {
        Node = "unplaced", "waiting for a node";
        MemberReport { host: String } = "syncing", "waiting for {host} to report its tasks";
        PreemptedTasks = "preemption", "waiting for preempted tasks to stop";

        AnotherService = "start-order", "waiting for another service";
        MissingService { service: String, scope: String } = "start-order",
            "waiting for service {service}, which does not exist{scope}";
        Service { service: String, condition: String } = "start-order", "waiting for service {service}, which {condition}";
        /// The replica in a lower slot of an ordered service.
        Predecessor { replica: String } = "start-order", "waiting for {replica}, which is not ready";
        Predeploy { job: String } = "migration", "waiting for {job} to succeed";
        OldPods { host: String } = "update", "waiting for the old pods on {host} to stop";
        PodDeletions = "update", "waiting for the old pods to be deleted, because the strategy is OnDelete";

        Files = "files", "waiting for its secrets and configs";
        Secret { name: String } = "files", "waiting for the secret {name}";
        Config { name: String } = "files", "waiting for the config {name}";
        Document { name: String } = "files", "waiting for the document {name}";
        Data = "volume", "waiting for its data";
        Mount = "volume", "waiting for a mount";
        Resources = "waiting", "waiting for its resources";
        Address = "waiting", "waiting for an address";
        Engine = "waiting", "waiting for the container engine";

        FirstHealthCheck = "unready", "waiting for its first successful health check";
        HealthCheck = "unready", "waiting for a successful health check";
        PostStartHook = "unready", "waiting for its post-start hook";
        StartupProbe = "unready", "waiting for its startup probe";
        FailingStartupProbe { result: String } = "unready", "waiting for its startup probe: {result}";
        ReadinessProbe = "unready", "waiting for its readiness probe";
        FailingReadinessProbe { result: String } = "unready", "waiting for its readiness probe: {result}";

        /// Anything else, such as a container of its pod or its image.
        Other { subject: String } = "waiting", "waiting for {subject}";
    }
}

sentences! {
    /// What keeps a slot from getting a host, a task from starting, or an update from going on.
    pub enum Obstacle {
        FailedPredeploy { failure: String } = "migration", "{failure}. Deploy again to retry";
        Superseded = "update", "waiting to be replaced by the latest update";
        Promotion { progress: String, service: String } = "promotion",
            "canary: {progress}; waiting for `shoal service promote {service}`";
        PromotionOrRequests { progress: String, service: String } = "promotion",
            "canary: {progress}; waiting for `shoal service promote {service}`, or for requests after the maintenance page has ended";
        Canary { progress: String } = "update", "canary: {progress}";

        /// The only copy of a volume is on a host that the service may not use.
        PinnedElsewhere { refusals: Refusals, volume: String } = "unplaced",
            "{refusals}. To restore its latest backup on the host that the service is pinned to, run `shoal volume restore {volume} --stop`";
        NoSuitableNode { refusals: Refusals } = "unplaced", "{refusals}";
        Quota { namespace: String } = "quota", "it exceeds the quota of namespace {namespace}";
        NameTaken { service: String } = "name-taken",
            "its name is taken by service {service}, which was created first on the other side of a network partition: remove one of the two, or create this one again under another name";
        UnreadableSpec { error: String } = "unplaced", "this node cannot read its spec: {error}";
        Restoring { hold: String } = "held", "held: {hold}";
        AwaitsResume { hold: String, service: String } = "held",
            "held after a restore: {hold}, then run `shoal service resume {service}`";

        InitialSync = "syncing", "this node has just started and is still syncing with its peers";
        CompletionSync = "syncing", "checking with the other nodes which tasks of this service have completed";
        Leaving = "unplaced", "this node is leaving";
        FailoverSuspended = "failover-delayed",
            "most peers are unreachable; failover is briefly suspended in case this node is isolated";
        FailoverThrottled { members: usize, spread: String } = "failover-delayed",
            "more than a fifth of the {members} members disappeared within a minute. This may be a network failure, so their replicas are started gradually, over {spread}";
        Minority { alive: usize, all: usize } = "no-majority",
            "no majority: {alive} of {all} members are reachable from this node, and this service requires more than half";
        UnconfirmedMajority = "no-majority", "no majority: at most half of the members respond to this node";
        EmptyMemberInMinority = "no-majority",
            "no majority: a member that has no data yet starts only while more than half of the hosts are reachable";

        JobVolumesElsewhere { host: String } = "volume",
            "its volumes are on {host}, which cannot take it now. Drain that host to run it elsewhere with empty volumes";
        MemberDataElsewhere { host: String, member: String } = "volume",
            "its data is on {host}. If that host is gone for good, run `shoal service replace {member}`";
        NoPrimary { subject: String, member: String } = "volume",
            "{subject} starts empty once another member is the primary. If the others need it for that, run `shoal service skip {member}`. Check first that one of them leads, or they may copy its empty data";
        AbsentWriter { volume: String, host: String, label: String } = "volume",
            "volume {volume} waits for {host}, because it has {label}=wait. To use a standby copy, which lacks the latest writes, run shoal volume force-promote {volume} on its host";
        UnfencedWriter { volume: String, host: String, standby: String } = "volume",
            "volume {volume} waits for {host}, which may still be writing it. If that host is off, start from the standby copy with `shoal volume force-promote {volume} --node {standby}`";
        DivergedCopies { hosts: usize, volume: String } = "volume",
            "{hosts} hosts have different data in volume {volume}. Run shoal volume force-promote {volume} on the host with the right data; the others become conflict copies";
        ExternalVolume { volume: String } = "volume",
            "volume {volume}: the volume has mount options or another driver, so its data is not in its own directory and cannot be replicated";
        MemberDataUnavailable { volume: String, problem: String } = "volume",
            "volume {volume} {problem}. To start this member empty, use shoal service replace";
        SilentSuccessor { volume: String } = "volume",
            "volume {volume} was sent to a host that does not respond, and that may have newer data. To start anyway, run shoal volume force-promote {volume} on this host";
        PossibleSuccessor { volume: String } = "volume",
            "another host may have taken volume {volume} over";
        OutdatedCopy { volume: String } = "volume",
            "only an outdated copy of volume {volume} is reachable: waiting for its writer or a standby. To use it anyway, run shoal volume force-promote {volume} on this host";
        FailoverForbidden { volume: String, reason: String } = "volume",
            "volume {volume} waits for the host that wrote it: {reason}. To use the copy, run shoal volume force-promote {volume} on this host";
        DamagedCopy { volume: String } = "volume",
            "the copy of volume {volume} on this host is damaged, and no reachable host has an intact one. To use it anyway, run shoal volume force-promote {volume} on this host";
        MissingVolume { volume: String } = "volume",
            "volume {volume} is missing on the host that wrote it, and no reachable host has a copy. Check its disk, then use shoal volume restore or import, or start empty with shoal volume force-promote {volume}";
        ChangedCopy { volume: String } = "volume",
            "the copy of volume {volume} was changed on this host, and its writer is unreachable. To use it anyway, run shoal volume force-promote {volume} on this host";
        NoValidCopy { volume: String } = "volume",
            "no reachable host has a valid copy of volume {volume}: waiting for the host that wrote it";
        CopyOfUnknownAge { volume: String } = "volume",
            "this host's copy of volume {volume} may be stale: waiting up to five minutes for the host that wrote it. To use the copy now, run shoal volume force-promote {volume} on this host";
        PossibleWriter { volume: String } = "volume", "until it is certain that no other task writes volume {volume}";
        VolumeNotOpen { volume: String } = "volume", "until volume {volume} is ready on this host";
        OwnerNotRunning { volume: String, owner: String } = "volume",
            "it shares volume {volume} with {owner}, which is not running";
        NoWriter { volume: String } = "volume",
            "volume {volume} has no current writer: start a replicated service that mounts it first";
        /// `place` names the host of the volume, and its owner if it has one. `refusal` begins with that host.
        VolumeHostRefuses { place: String, volume: String, refusal: Refusal } = "unplaced",
            "it must run {place}, where volume {volume} is, but {refusal}";
        VolumeHostNotReady { place: String, volume: String } = "volume",
            "it runs {place}, and waits for volume {volume} there";
    }
}
