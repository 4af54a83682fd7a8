//! The features that depend on the peer protocol version.
//!
//! Members of different versions run side by side during a rolling upgrade. A node checks a member's version here
//! before it sends a message, or writes a record, that an older member would not understand.

use crate::member::Profile;

/// A feature that some supported protocol versions lack. Everything else is available from
/// [`MIN_PROTOCOL_VERSION`](crate::wire::MIN_PROTOCOL_VERSION) on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Feature {
    /// Facts that name the standalone containers on a network.
    StandaloneContainers,
    /// Load readings, and coordination of an autoscaled service.
    Autoscaling,
    /// The label `shoal.scale.down-delay`. Older members read only its released name.
    ScaleDownDelayLabel,
    /// Shared and replicated volumes, and their leases. An older member would start a task with an empty volume.
    Volumes,
    /// Host provisioning and host load reports. Older members cannot read the record.
    HostProvisioning,
    /// Rotation of the join token. Older members cannot read the record.
    TokenRotation,
    /// Secrets whose value comes from a driver. Older members cannot fetch a secret from a plugin.
    SecretDrivers,
    /// Subnets smaller than a /26. Older members cannot read a network with four-address blocks.
    TinySubnets,
    /// SCTP ingress ports. Older members cannot read a service with such a port.
    SctpIngress,
    /// Services on more than 12 networks.
    ManyNetworks,
    /// Replicated volumes that are shared by services, mounted in groups, or combined with start-first updates.
    /// Older members replicate one volume per service, and treat every service as the only user of its volume.
    VolumeGroups,
    /// Lease extensions that bridge a restart.
    LeaseExtensions,
    /// Deletion of a conflict copy at the request of another host. Older members ignore the request.
    ConflictCopyDiscard,
    /// Operations on a volume at the request of another host.
    RemoteVolumeAdmin,
    /// Autoscaling by metrics other than CPU, per-replica activity, and stopping an autoscaled service.
    ScalingMetrics,
    /// Container API requests that are forwarded to the container's host.
    RemoteContainers,
    /// Gossip rounds that compare a hash before they exchange digests.
    GossipSummaries,
    /// Keep-alives whose interval grows with the cluster. Older members close the connection on such a frame.
    KeepAliveFrames,
    /// Alerts and reports about a silent host, ahead of the verdict.
    EarlySuspicion,
    /// Requests for only those facts that the sender lacks.
    IncrementalSync,
    /// Gaps in the slot numbers of a replicated service. Older members run the slots from 1 to the replica count.
    SlotGaps,
    /// Tunnel packets without their IPv6 addresses. Older members drop them.
    CompactPackets,
    /// The larger default subnet of the ingress network. An older member in another partition would use the smaller one.
    WideIngress,
    /// Revocations and pending hosts. Older members store these records, but do not enforce them.
    AccessControl,
    /// Users, namespaces and the audit log. Older members store the records, but enforce no policy.
    Users,
    /// Locking the node's key with the cluster's unlock key. Older members leave their key readable.
    Autolock,
    /// Restricted hosts. Older members refuse their certificates, and would place a pool's services on any host.
    Pools,
    /// The label `shoal.after`. Older members start a task without waiting.
    StartOrder,
    /// Scheduled jobs. Older members run such a job once, when it is created or changed.
    Schedules,
    /// Probes, hooks, init containers, sidecars and variables from labels. Older members start a task without them.
    TaskLifecycle,
    /// Secrets and configs with several keys. Older members mount them as one file.
    AssetKeys,
    /// Predeploy jobs, canaries, ordered start and selector endpoints. Older members ignore their labels.
    Deployments,
    /// Autoscaling from 0 replicas. Older members cannot read such a service.
    ScaleToZero,
    /// Affinity, dedicated hosts, priorities, quotas, fair shares and drains in turn. Older members would ignore them.
    Sharing,
    /// Documents, and services that are composed from them. Older members only store and forward the records.
    Documents,
    /// Probes of sidecars, probe headers, sleeping hooks and sets in constraints. Older members cannot read them.
    ExtendedSpecs,
    /// Standby copies that stay usable while they catch up, and limits on a volume's failover. Older members overwrite
    /// the copy, and fail over to a copy of any age.
    VolumeProtection,
    /// Reports of open requests, sticky sessions, HTTPS replicas, body limits, IP strategies and more entry point names.
    /// Older members ignore these labels, or do not serve the route.
    ExtendedIngress,
    /// Durations such as `1m30s`, `1.5s` and `7d` in every label. Older members cannot parse them.
    DurationSyntax,
    /// Packet rules that confine the tasks of a namespace. Older members load none, and drop the allowances for them.
    Confinement,
    /// The list of voters, which tells a new member whether it has all their admissions.
    VoterList,
    /// The event history and the logs of ended tasks. Older members keep neither, and take no copies.
    History,
    /// Scheduled backups. Older members store and forward the records, but take no backup.
    Backups,
    /// Notifications. Older members store and forward the records, but send no message.
    Notifications,
    /// Pods whose containers restart separately, and the status of each container. Older members replace the whole task.
    Pods,
    /// Kubernetes' rules for availability, retries, deadlines, order and disruption budgets. Older members ignore them.
    Controllers,
    /// Routes with weights, rewrites, redirects and an authentication service. Older members do not serve them.
    RouteAnnotations,
    /// Network policies. Older members would run a selected task unprotected.
    NetworkPolicies,
    /// Tokens with which pods read the Kubernetes API. Older members start a pod without one.
    ServiceAccounts,
    /// Relayed packets, hole punching, and the fact that lists a member's paths. Older members need a direct path.
    Relays,
    /// The label `shoal.network.prefer=zone`. Older members cannot read a spec that has it.
    ZonePreference,
    /// Floating addresses. Older members store and forward the records, but never hold an address.
    FloatingAddresses,
    /// Certificates that are ordered with DNS-01, and wildcard names. Older members order neither.
    DnsChallenges,
    /// A backup retention that outlasts a change of the policy. Older members delete the surplus backups at once.
    BackupRetention,
    /// Requests to load an image before a move. Older members cannot read the message.
    ImagePreloads,
    /// Ports that are published on one address. Older members do not publish them, and start their tasks without an address for them.
    PrivatePorts,
    /// The strategies `OnDelete` and `Recreate`. Older members replace pods without waiting.
    UpdateStrategies,
    /// A new name for the successor of a deleted pod. Older members would show the old one.
    RenamedPods,
    /// Pods in the process namespace of their host. Older members cannot read their spec.
    HostProcesses,
    /// The containers of `shoal run`. Older members would start one without its client, and again after a failover.
    OneOffs,
    /// Backups of local volumes and bind mounts. Older members ignore the labels.
    PinnedBackups,
    /// The fact that lists a host's subnets and routes, and a network's stored MTU. Older members know neither.
    HostSubnets,
    /// The ingress and published ports over IPv6. Older members accept only IPv4.
    Ipv6Ingress,
    /// Services whose replicas are members of a group. Older members would start a member empty on another host.
    MemberGroups,
    /// The name that leads to a group's primary. Older members run no such check, and do not resolve the name.
    PrimaryChecks,
    /// The state of a member's clock, which is sent with its time. Older members trust all clocks alike.
    ClockStates,
    /// Builds for a client of another node. Older members refuse the requests.
    RemoteBuilds,
    /// The request logs of routes. Older members keep none, and cannot read the request for one.
    RequestLogs,
    /// Maintenance pages. Older members store and forward the records, but keep forwarding requests.
    MaintenancePages,
    /// GPUs, CDI devices, runtimes and the host's processes in `shoal.devices`. Older members reject such a task.
    DeviceRequests,
    /// The label `shoal.timeout`. Older members let the job run on.
    JobTimeouts,
    /// Targets that hear of deploys, and Telegram. Older members would drop the setting, and cannot read such a target.
    ExtendedNotifications,
    /// A replaced primary that waits until another member has taken over. Older members start it at once.
    PrimaryHandover,
    /// The output of failing health checks in task statuses. Older members would show it to clients that may not read logs.
    CheckOutput,
    /// The label `shoal.copies.interval`. Older members send rounds as often as without it, and report a healthy copy as lagging.
    RoundIntervals,
    /// The label `shoal.copies.with`. Older members would place and replicate the services of a bundle separately.
    Bundles,
    /// The records and messages behind the safe defaults of 0.8. Older members keep the defaults of 0.7.
    SafeDefaults,
}

impl Feature {
    /// Returns the protocol version of the first release with this feature.
    pub const fn since(self) -> u16 {
        match self {
            Self::StandaloneContainers
            | Self::Autoscaling
            | Self::Volumes
            | Self::HostProvisioning
            | Self::TokenRotation
            | Self::SecretDrivers
            | Self::TinySubnets
            | Self::SctpIngress
            | Self::ManyNetworks => 8,
            Self::VolumeGroups
            | Self::LeaseExtensions
            | Self::ConflictCopyDiscard
            | Self::RemoteVolumeAdmin
            | Self::ScalingMetrics
            | Self::ScaleDownDelayLabel
            | Self::RemoteContainers
            | Self::GossipSummaries
            | Self::KeepAliveFrames
            | Self::EarlySuspicion
            | Self::IncrementalSync
            | Self::SlotGaps
            | Self::CompactPackets
            | Self::WideIngress
            | Self::AccessControl
            | Self::Users
            | Self::Autolock
            | Self::Pools
            | Self::StartOrder
            | Self::Schedules
            | Self::TaskLifecycle
            | Self::AssetKeys
            | Self::Deployments
            | Self::ScaleToZero
            | Self::Sharing
            | Self::Documents
            | Self::ExtendedSpecs => 16,
            Self::VolumeProtection
            | Self::ExtendedIngress
            | Self::DurationSyntax
            | Self::History
            | Self::Confinement
            | Self::Backups
            | Self::Notifications
            | Self::Pods
            | Self::Controllers
            | Self::RouteAnnotations
            | Self::NetworkPolicies
            | Self::ServiceAccounts
            | Self::Relays
            | Self::ZonePreference
            | Self::FloatingAddresses
            | Self::DnsChallenges
            | Self::VoterList => 17,
            Self::BackupRetention => 18,
            Self::ImagePreloads => 19,
            Self::PrivatePorts
            | Self::UpdateStrategies
            | Self::RenamedPods
            | Self::HostProcesses
            | Self::OneOffs
            | Self::PinnedBackups => 20,
            Self::HostSubnets
            | Self::Ipv6Ingress
            | Self::MemberGroups
            | Self::PrimaryChecks
            | Self::ClockStates
            | Self::RemoteBuilds
            | Self::RequestLogs
            | Self::MaintenancePages
            | Self::DeviceRequests
            | Self::JobTimeouts
            | Self::ExtendedNotifications => 21,
            Self::PrimaryHandover | Self::CheckOutput | Self::RoundIntervals | Self::Bundles => 22,
            Self::SafeDefaults => 23,
        }
    }
}

impl Profile {
    /// Whether the member's protocol version has this feature.
    pub fn supports(&self, feature: Feature) -> bool {
        self.protocol_version >= feature.since()
    }
}
