//! The reasons of a task that has ended.

use super::sentences::sentences;
use super::{Reason, Refusal};

sentences! {
    /// Why its node has stopped a task.
    pub enum Stop {
        Replaced = "replaced", "replaced by a newer task";
        Superseded = "replaced", "superseded by a newer update";
        UpdatePaused = "replaced", "its update is paused";
        PredecessorEnded = "replaced", "its predecessor has ended";
        Restarted = "replaced", "restarted by an operator";
        AddressConflict = "replaced", "its address is also used by another node";

        NotNeeded = "stopped", "no longer needed";
        ScaledDown = "stopped", "no longer needed: scaled down";
        ServiceRemoved = "stopped", "its service was removed";
        NameTaken = "name-taken", "an older service has its name";
        SlotCompleted = "stopped", "its slot has completed";
        JobSuspended = "stopped", "the job was suspended";
        JobFailed = "stopped", "the job has failed";
        JobRolledBack = "stopped", "its update was rolled back";
        JobChanged = "stopped", "the job was changed, and waits for its schedule";
        JobRerun = "replaced", "the job is being executed again";
        PrecautionForbidden = "precaution", "started as a precaution, but its service no longer allows that";
        PrecautionUnneeded { host: String } = "precaution", "started as a precaution, but {host} is responding again";

        HostShuttingDown = "stopped", "its host is shutting down";
        HostRemoved = "stopped", "this node was removed from the cluster";
        Fenced { alive: usize, all: usize } = "no-majority",
            "fenced: only {alive} of {all} members are reachable from this node";
        OverQuota { quota: Box<Reason> } = "quota", "this node stops it, because {quota}";
        PreemptedByPriority { replica: String, priority: i32, own: i32 } = "preemption",
            "preempted by {replica} (priority {priority} over {own})";
        PreemptedByShare { replica: String } = "preemption",
            "preempted by {replica}, because it ran beyond the fair share of its namespace";
        /// What is left of either sentence if its end was cut off.
        Preempted { replica: String } = "preemption", "preempted by {replica}";

        Rebalanced = "moved", "moved to another host to rebalance the load";
        Moved { host: String, refusal: Refusal } = "moved", "moved to {host}, because this node {refusal}";
        SlotTaken { host: String } = "moved", "its slot is owned by {host}";
        KeepsFailing = "moved", "too many consecutive failures on this node";
        VolumeMoves { volume: String } = "moved", "volume {volume} moves to another host";
        VolumeElsewhere { volume: String } = "moved", "volume {volume} must be fetched from another host first";
        VolumeTakenOver = "moved", "another host has taken its volume over";
        MemberReplaced { host: String } = "moved", "the member continues with other data on {host}";
        Draining = "moved", "this node is draining";
        NoCapacity = "moved", "this node has insufficient capacity for it";
        NoCapacityForUpdate = "moved", "this node has insufficient capacity for the updated reservations";
        TooManyReplicas = "moved", "this node runs more replicas of the service than it may";
        UnsuitedToCompanion = "moved", "this node does not satisfy the constraints of a service that shares its volume";
        Unplaceable { refusal: Refusal } = "unplaced", "this node {refusal}, and no other node can take it";
        Refused { refusal: Refusal } = "moved", "this node {refusal}";
    }
}

impl From<&placement::Refusal> for Stop {
    fn from(refusal: &placement::Refusal) -> Self {
        Self::Refused { refusal: refusal.into() }
    }
}

sentences! {
    /// Why a task has ended although it was still wanted.
    pub enum Fault {
        Exited { code: i32 } = "exited", "task: non-zero exit ({code})";
        OutOfMemory { code: i32 } = "out-of-memory", "task: non-zero exit ({code}): out of memory";
        /// It should have kept running.
        ExitedEarly = "exited", "it exited with 0";
        Interrupted = "interrupted", "stopped externally, or by a shutdown of its engine or host";
        ContainerRemoved = "interrupted", "its container was removed externally";
        SandboxStopped = "interrupted", "its sandbox container has stopped";
        CannotFence { error: String } = "interrupted", "stopped, because it cannot be fenced: {error}";
        /// In the engine's words, which the runtime also uses if no member has the image.
        NoSuchImage { detail: String } = "no-image", "No such image{detail}";

        Unhealthy { cause: Box<Reason> } = "unhealthy", "task: unhealthy container: {cause}";
        HealthCheck = "unhealthy", "its health check reached the limit of consecutive failures";
        HealthTimeout { limit: String } = "unhealthy", "did not report healthy within {limit}";
        SlowStart { hours: u64 } = "unhealthy", "its health check has not passed within {hours} h";
        PostStartHook { result: String } = "unhealthy", "its post-start hook failed: {result}";
        StartupProbe { limit: String, result: String } = "unhealthy", "its startup probe did not pass within {limit}: {result}";
        LivenessProbe { result: String } = "unhealthy", "its liveness probe failed: {result}";
        FailedWatch { cause: Box<Reason> } = "unhealthy", "it was ready, but then stopped working: {cause}";

        JobDeadline = "job-limit", "the job was active for longer than its deadline";
        JobBackoffLimit = "job-limit", "the job has reached its backoff limit";
    }
}
