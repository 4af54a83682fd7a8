//! The messages of a task that is starting or running.

use super::Reason;
use super::sentences::sentences;

sentences! {
    /// What a task is doing, in Swarm's wording where Swarm has one.
    pub enum Activity {
        Started = "progress", "started";
        /// Its update has not finished watching it.
        Watched = "progress", "started, and watched by its update";
        /// Tells the previous owner why a ready replacement has taken the slot.
        Rebalancing = "progress", "started to rebalance the load";
        /// The task that `primary.SERVICE` leads to.
        Primary = "progress", "primary";
        Queued = "progress", "queued to start";
        Preparing = "progress", "preparing";
        Adopted = "progress", "adopted";
        Unready = "unready", "running, but not ready";
        Frozen = "frozen", "frozen";
        BeingStopped = "progress", "being stopped";
        LeftOver = "progress", "left over";
        Ended = "progress", "ended";
        /// Carries the output of a failing health check. Unlike the error, which is quoted in updates' statuses and in
        /// notifications, the message stays with its task.
        CheckOutput { output: String } = "unready", "check: {output}";
    }
}

sentences! {
    /// Why a running task gets no traffic.
    pub enum Unready {
        ReadinessProbe { result: String } = "unready", "its readiness probe fails: {result}";
        SlowStart { hours: u64 } = "unready", "waiting up to {hours} h for its health check to pass for the first time";
        HealthWithdrawn = "unready", "its health check has passed once, but fails again";
        NoLongerReady = "unready", "it is no longer ready";
        CheckHangs = "unready", "its check hangs";
        ChecksFail { count: u32, result: String } = "unready", "{count} checks in a row have failed: {result}";
        SidecarCrashLoop { exit: String } = "unready", "a sidecar keeps exiting: {exit}";
        ContainerRestarting { exit: String } = "unready", "{exit}, and is being restarted";
        ContainersStopping = "unready", "its containers are stopping";
    }
}

sentences! {
    /// A note on a task that keeps its slot.
    pub enum Remark {
        UpdateLacksCapacity = "update-blocked", "its update is pending: no host has capacity for the updated reservations";
        UpdateLacksHost = "update-blocked",
            "no node satisfies the constraints of its update and has capacity: it keeps running on its current node";
        UpdateLacksDependency = "update-blocked", "its update is pending: a service that shoal.after names is not available";
        UpdateFailing = "update-blocked", "its update is pending: the replicas that it has replaced are not all ready";
        /// The new task of a start-first update.
        UnreadyReplacement { reason: Box<Reason> } = "update", "its replacement is not ready: {reason}";
        UpdateAwaitsDownload { progress: Box<Reason> } = "update", "its update is waiting for {progress}";
        /// The download of the new image has not begun.
        UpdateDelayed { reason: Box<Reason> } = "update", "its update is delayed: {reason}";
        MoveAwaitsImage { host: String } = "waiting", "its move is waiting for its image to reach {host}";

        Frozen { cause: String } = "frozen", "frozen: {cause}";
        StaleFiles { error: String } = "files", "a changed config has not taken effect: {error}";

        OutdatedVolume { volume: String, writer: String, span: String } = "lost-writes",
            "volume {volume} was missing or outdated on {writer}: it continues from a copy that lacks up to {span}";
        OutdatedVolumeOfUnknownAge { volume: String, writer: String } = "lost-writes",
            "volume {volume} was missing or outdated on {writer}: it continues from a copy of unknown age";
        LostWriter { volume: String, span: String, writer: String } = "lost-writes",
            "volume {volume} continues as it was up to {span} before {writer} was lost";
        LostWriterOfUnknownAge { volume: String, writer: String } = "lost-writes",
            "volume {volume} continues from a copy of unknown age, because {writer} was lost";
        /// Any other sentence about a volume, such as one of the above whose end was cut off.
        Volume { text: String } = "volume", "volume {text}";
    }
}
