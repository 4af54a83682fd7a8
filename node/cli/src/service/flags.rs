//! The flags of `service create` and `service update`, with the docker CLI's names and meanings.

use clap::{Arg, Args, ValueEnum};
use serde_json::Value;

use super::ports::{self, PortFlag};
use super::values::{self, AssetMount, NetworkAttachment};

/// Flags shared by both commands.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct SharedFlags {
    /// Number of replicas
    #[arg(long)]
    pub(crate) replicas: Option<u64>,
    /// Maximum number of concurrent tasks of a replicated job [default: all]
    #[arg(long, value_name = "NUMBER")]
    pub(crate) max_concurrent: Option<u64>,
    /// CPU cores to reserve per replica, such as 0.5
    #[arg(long, value_name = "CORES", value_parser = values::cpus)]
    pub(crate) reserve_cpu: Option<i64>,
    /// Memory to reserve per replica, such as 64m
    #[arg(long, value_name = "BYTES", value_parser = values::bytes)]
    pub(crate) reserve_memory: Option<i64>,
    /// CPU limit per replica, in cores
    #[arg(long, value_name = "CORES", value_parser = values::cpus)]
    pub(crate) limit_cpu: Option<i64>,
    /// Memory limit per replica
    #[arg(long, value_name = "BYTES", value_parser = values::bytes)]
    pub(crate) limit_memory: Option<i64>,
    /// Maximum number of processes per replica (0: no limit)
    #[arg(long, value_name = "COUNT")]
    pub(crate) limit_pids: Option<i64>,
    /// When to restart a replica that has exited [default: any]
    #[arg(long, value_enum)]
    pub(crate) restart_condition: Option<RestartCondition>,
    /// Delay between restart attempts [default: 5s]
    #[arg(long, value_name = "DURATION", value_parser = values::duration)]
    pub(crate) restart_delay: Option<i64>,
    /// Maximum number of restarts before giving up (0: no limit)
    #[arg(long, value_name = "COUNT")]
    pub(crate) restart_max_attempts: Option<u64>,
    /// Window in which restart attempts are counted
    #[arg(long, value_name = "DURATION", value_parser = values::duration)]
    pub(crate) restart_window: Option<i64>,
    #[command(flatten)]
    pub(crate) update: UpdateFlags,
    #[command(flatten)]
    pub(crate) rollback_config: RollbackFlags,
    #[command(flatten)]
    pub(crate) health: HealthFlags,
    #[command(flatten)]
    pub(crate) process: ProcessFlags,
    /// Maximum number of replicas per node (0: no limit)
    #[arg(long, value_name = "COUNT")]
    pub(crate) replicas_max_per_node: Option<u64>,
    /// Resolve the service's name to one virtual IP (vip) or to the replicas' addresses (dnsrr) [default: vip]
    #[arg(long, value_enum)]
    pub(crate) endpoint_mode: Option<EndpointMode>,
    /// Behaviour during a network partition: `available` runs replicas on every side, `majority` starts new replicas
    /// only on the majority side, `fenced` also stops replicas on the minority side
    #[arg(long, value_enum)]
    pub(crate) partition: Option<Partition>,
    #[command(flatten)]
    pub(crate) wait: WaitFlags,
}

#[derive(Args, Clone, Debug, Default)]
pub(crate) struct UpdateFlags {
    /// Number of replicas updated at once (0: all) [default: 1]
    #[arg(long, value_name = "COUNT")]
    pub(crate) update_parallelism: Option<u64>,
    /// Delay between updates
    #[arg(long, value_name = "DURATION", value_parser = values::duration)]
    pub(crate) update_delay: Option<i64>,
    /// Whether to stop the old task or start the new task first [default: stop-first]
    #[arg(long, value_enum)]
    pub(crate) update_order: Option<Order>,
    /// How long to monitor each updated replica for failure [default: 5s]
    #[arg(long, value_name = "DURATION", value_parser = values::duration)]
    pub(crate) update_monitor: Option<i64>,
    /// Action when too many updated replicas fail [default: pause]
    #[arg(long, value_enum)]
    pub(crate) update_failure_action: Option<UpdateFailure>,
    /// Failure rate to tolerate during an update, from 0 to 1
    #[arg(long, value_name = "RATIO", value_parser = values::ratio)]
    pub(crate) update_max_failure_ratio: Option<f64>,
}

#[derive(Args, Clone, Debug, Default)]
pub(crate) struct RollbackFlags {
    /// Like --update-parallelism, for a rollback
    #[arg(long, value_name = "COUNT")]
    pub(crate) rollback_parallelism: Option<u64>,
    /// Like --update-delay, for a rollback
    #[arg(long, value_name = "DURATION", value_parser = values::duration)]
    pub(crate) rollback_delay: Option<i64>,
    /// Like --update-order, for a rollback
    #[arg(long, value_enum)]
    pub(crate) rollback_order: Option<Order>,
    /// Like --update-monitor, for a rollback
    #[arg(long, value_name = "DURATION", value_parser = values::duration)]
    pub(crate) rollback_monitor: Option<i64>,
    /// Like --update-failure-action, for a rollback
    #[arg(long, value_enum)]
    pub(crate) rollback_failure_action: Option<RollbackFailure>,
    /// Like --update-max-failure-ratio, for a rollback
    #[arg(long, value_name = "RATIO", value_parser = values::ratio)]
    pub(crate) rollback_max_failure_ratio: Option<f64>,
}

#[derive(Args, Clone, Debug, Default)]
pub(crate) struct HealthFlags {
    /// Health check command
    #[arg(long, value_name = "COMMAND")]
    pub(crate) health_cmd: Option<String>,
    /// Time between health checks
    #[arg(long, value_name = "DURATION", value_parser = values::duration)]
    pub(crate) health_interval: Option<i64>,
    /// Timeout for one health check
    #[arg(long, value_name = "DURATION", value_parser = values::duration)]
    pub(crate) health_timeout: Option<i64>,
    /// Consecutive failures needed to report a replica as unhealthy
    #[arg(long, value_name = "COUNT")]
    pub(crate) health_retries: Option<u64>,
    /// Startup period during which failed checks do not count
    #[arg(long, value_name = "DURATION", value_parser = values::duration)]
    pub(crate) health_start_period: Option<i64>,
    /// Disable the image's health check
    #[arg(long, conflicts_with_all = ["health_cmd", "health_interval", "health_timeout", "health_retries", "health_start_period"])]
    pub(crate) no_healthcheck: bool,
}

#[derive(Args, Clone, Debug, Default)]
pub(crate) struct ProcessFlags {
    /// Time to wait for a container to stop before killing it [default: 10s]
    #[arg(long, value_name = "DURATION", value_parser = values::duration)]
    pub(crate) stop_grace_period: Option<i64>,
    /// Signal that stops the container
    #[arg(long, value_name = "SIGNAL")]
    pub(crate) stop_signal: Option<String>,
    /// User name or UID, optionally followed by :GROUP
    #[arg(long, short = 'u', value_name = "USER")]
    pub(crate) user: Option<String>,
    /// Working directory inside the container
    #[arg(long, short = 'w', value_name = "DIR")]
    pub(crate) workdir: Option<String>,
    /// Container hostname; may contain templates such as {{.Node.Hostname}}
    #[arg(long, value_name = "NAME")]
    pub(crate) hostname: Option<String>,
    /// Override the image's entrypoint
    #[arg(long, value_name = "COMMAND")]
    pub(crate) entrypoint: Option<String>,
    /// Run an init process that forwards signals and reaps processes
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    pub(crate) init: Option<bool>,
    /// Mount the container's root file system as read-only
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    pub(crate) read_only: Option<bool>,
    /// Allocate a pseudo-TTY
    #[arg(long, short = 't', value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    pub(crate) tty: Option<bool>,
}

/// Flags that control waiting for convergence.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct WaitFlags {
    /// Return as soon as the change is stored
    #[arg(long, short = 'd')]
    pub(crate) detach: bool,
    /// Suppress progress output
    #[arg(long, short = 'q')]
    pub(crate) quiet: bool,
    /// Stop waiting after this long, with exit code 3; the change stays in effect [default: no timeout]
    #[arg(long, value_name = "DURATION", value_parser = super::timeout)]
    pub(crate) timeout: Option<std::time::Duration>,
}

/// `shoal service create`
#[derive(Args, Clone, Debug)]
pub(crate) struct CreateFlags {
    /// Service name; generated if omitted
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// Service mode
    #[arg(long, value_enum, default_value_t)]
    pub(crate) mode: ModeName,
    /// Set an environment variable; NAME alone takes its value from the current environment
    #[arg(long, short = 'e', value_name = "NAME[=VALUE]", value_parser = values::env)]
    pub(crate) env: Vec<String>,
    /// Service label
    #[arg(long, short = 'l', value_name = "KEY=VALUE", value_parser = values::label)]
    pub(crate) label: Vec<(String, String)>,
    /// Container label
    #[arg(long, value_name = "KEY=VALUE", value_parser = values::label)]
    pub(crate) container_label: Vec<(String, String)>,
    /// Placement constraint, such as node.labels.disk==ssd
    #[arg(long, value_name = "EXPRESSION")]
    pub(crate) constraint: Vec<String>,
    /// Mount a host path, volume or tmpfs: type=bind|volume|tmpfs,source=…,target=…[,readonly]
    #[arg(long, value_name = "MOUNT", value_parser = values::mount)]
    pub(crate) mount: Vec<Value>,
    /// Publish a port: [[ADDRESS:]PUBLISHED:]TARGET[/udp] on every node, or mode=host,target=80[,published=8080][,host_ip=ADDRESS][,protocol=udp]
    /// only on nodes that run a replica
    #[arg(long, short = 'p', value_name = "PORT", value_parser = ports::parse)]
    pub(crate) publish: Vec<PortFlag>,
    /// Attach to a network: NAME, or name=NAME[,alias=OTHER-NAME]
    #[arg(long, value_name = "NETWORK", value_parser = values::network_attachment)]
    pub(crate) network: Vec<NetworkAttachment>,
    /// Mount a secret: NAME, or source=NAME[,target=FILE][,uid=0][,gid=0][,mode=0444]
    #[arg(long, value_name = "SECRET", value_parser = values::asset_mount)]
    pub(crate) secret: Vec<AssetMount>,
    /// Mount a config: NAME, or source=NAME[,target=PATH][,uid=0][,gid=0][,mode=0444]
    #[arg(long, value_name = "CONFIG", value_parser = values::asset_mount)]
    pub(crate) config: Vec<AssetMount>,
    #[command(flatten)]
    pub(crate) shared: SharedFlags,
    /// Image to run
    #[arg(value_name = "IMAGE")]
    pub(crate) image: String,
    /// Command and arguments, which replace the image's
    #[arg(value_name = "ARG", trailing_var_arg = true, allow_hyphen_values = true)]
    pub(crate) args: Vec<String>,
}

/// `shoal service update`
#[derive(Args, Clone, Debug)]
#[command(mut_args = conflict_with_rollback)]
pub(crate) struct ChangeFlags {
    /// The image to run
    #[arg(long)]
    pub(crate) image: Option<String>,
    /// The command's arguments, as one quoted string
    #[arg(long, value_name = "COMMAND", allow_hyphen_values = true)]
    pub(crate) args: Option<String>,
    /// Add or change an environment variable; NAME alone takes its value from the current environment
    #[arg(long, value_name = "NAME[=VALUE]", value_parser = values::env)]
    pub(crate) env_add: Vec<String>,
    /// Remove an environment variable
    #[arg(long, value_name = "NAME")]
    pub(crate) env_rm: Vec<String>,
    /// Add or change a service label
    #[arg(long, value_name = "KEY=VALUE", value_parser = values::label)]
    pub(crate) label_add: Vec<(String, String)>,
    /// Remove a service label
    #[arg(long, value_name = "KEY")]
    pub(crate) label_rm: Vec<String>,
    /// Add or change a container label
    #[arg(long, value_name = "KEY=VALUE", value_parser = values::label)]
    pub(crate) container_label_add: Vec<(String, String)>,
    /// Remove a container label
    #[arg(long, value_name = "KEY")]
    pub(crate) container_label_rm: Vec<String>,
    /// Add a constraint, such as node.labels.disk==ssd
    #[arg(long, value_name = "EXPRESSION")]
    pub(crate) constraint_add: Vec<String>,
    /// Remove a constraint, written as it was added
    #[arg(long, value_name = "EXPRESSION")]
    pub(crate) constraint_rm: Vec<String>,
    /// Publish a port; same syntax as `service create --publish`
    #[arg(long, value_name = "PORT", value_parser = ports::parse)]
    pub(crate) publish_add: Vec<PortFlag>,
    /// Remove a published port by its target port
    #[arg(long, value_name = "TARGET")]
    pub(crate) publish_rm: Vec<u16>,
    /// Add a mount; same syntax as `service create --mount`
    #[arg(long, value_name = "MOUNT", value_parser = values::mount)]
    pub(crate) mount_add: Vec<Value>,
    /// Remove a mount by its target path
    #[arg(long, value_name = "TARGET")]
    pub(crate) mount_rm: Vec<String>,
    /// Attach to a network: NAME, or name=NAME[,alias=OTHER-NAME]
    #[arg(long, value_name = "NETWORK", value_parser = values::network_attachment)]
    pub(crate) network_add: Vec<NetworkAttachment>,
    /// Detach from a network
    #[arg(long, value_name = "NAME")]
    pub(crate) network_rm: Vec<String>,
    /// Add a secret; same syntax as `service create --secret`
    #[arg(long, value_name = "SECRET", value_parser = values::asset_mount)]
    pub(crate) secret_add: Vec<AssetMount>,
    /// Remove a secret, by its name
    #[arg(long, value_name = "NAME")]
    pub(crate) secret_rm: Vec<String>,
    /// Add a config; same syntax as `service create --config`
    #[arg(long, value_name = "CONFIG", value_parser = values::asset_mount)]
    pub(crate) config_add: Vec<AssetMount>,
    /// Remove a config, by its name
    #[arg(long, value_name = "NAME")]
    pub(crate) config_rm: Vec<String>,
    /// Replace all replicas even if nothing changed
    #[arg(long)]
    pub(crate) force: bool,
    /// Roll back to the previous spec; other changes are not applied
    #[arg(long)]
    pub(crate) rollback: bool,
    #[command(flatten)]
    pub(crate) shared: SharedFlags,
    /// Name, id or id prefix
    #[arg(value_name = "SERVICE")]
    pub(crate) service: String,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum ModeName {
    /// A given number of replicas, on any suitable nodes
    #[default]
    Replicated,
    /// One task on every node
    Global,
    /// A given number of tasks that each run to completion
    ReplicatedJob,
    /// One task on every node that runs to completion
    GlobalJob,
}

impl ModeName {
    /// Returns the mode's key in the API.
    pub(super) fn key(self) -> &'static str {
        match self {
            Self::Replicated => "Replicated",
            Self::Global => "Global",
            Self::ReplicatedJob => "ReplicatedJob",
            Self::GlobalJob => "GlobalJob",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum RestartCondition {
    None,
    OnFailure,
    Any,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Order {
    StopFirst,
    StartFirst,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum UpdateFailure {
    Pause,
    Continue,
    Rollback,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum RollbackFailure {
    Pause,
    Continue,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum EndpointMode {
    Vip,
    Dnsrr,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Partition {
    Available,
    Majority,
    Fenced,
}

/// Returns a value's name, which is the same on the command line and in the API.
pub(crate) fn value_name(value: &impl ValueEnum) -> String {
    value.to_possible_value().map(|known| known.get_name().to_owned()).unwrap_or_default()
}

/// A rollback restores the whole previous spec, so every flag that changes the spec is refused with it, as in Docker.
fn conflict_with_rollback(arg: Arg) -> Arg {
    match arg.get_id().as_str() {
        "rollback" | "service" | "detach" | "quiet" | "timeout" => arg,
        _ => arg.conflicts_with("rollback"),
    }
}
