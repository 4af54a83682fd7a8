//! The list of deliberate bugs.

/// The available bugs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// Treats a write as complete as soon as it is requested.
    AcksUnfinishedWrites,
    /// Keeps using a store after a failed write.
    IgnoresWriteErrors,
    /// Confirms records to its peers without storing them.
    AcksUnstoredRecords,
    /// Treats every claim from a peer as ready.
    TreatsClaimsAsReady,
    /// Drops other nodes' claims.
    IgnoresClaims,
    /// Drops probe acks and its peers' probe reports.
    DropsProbeAcks,
    /// Treats every stop as complete without executing it.
    NeverStops,
    /// Publishes its claims under ever lower epochs.
    DecreasesEpochs,
    /// Starts every time as its first incarnation.
    ResetsIncarnation,
    /// Declares twice the capacity that it has.
    OverstatesCapacity,
    /// Drops tombstones.
    DropsTombstones,
    /// Occasionally restarts its tasks for no reason.
    RestartsTasksOccasionally,
    /// Accepts commands but never responds.
    NeverResponds,
    /// Sees an empty list when it lists its containers.
    ListsNoContainers,
    /// Ignores placement constraints and limits.
    IgnoresPlacement,
    /// Ignores that a service must not run twice.
    IgnoresPartitionPolicy,
    /// After a restart, does not wait for the other side of a partition to stop a fenced replica.
    ForgetsFencing,
    /// Does not notice that a peer has claimed its running task again, and so keeps the copy that it started while it was cut off.
    IgnoresRaisedEpochs,
    /// Ignores that a service mounts another service's replicated volume.
    IgnoresSharedVolumes,
    /// Places and replicates the services of a bundle separately.
    IgnoresBundles,
    /// Discards losing edits.
    DiscardsConflicts,
    /// Keeps resending the same facts.
    ResendsFacts,
    /// Starts other nodes' slots whenever a member goes down.
    MovesHealthySlots,
    /// Does not reject removed nodes.
    AcceptsRemovedNodes,
    /// Keeps admitting hosts with the first token after a rotation.
    IgnoresTokenRotation,
    /// Does not record the credential with which another was requested.
    ForgetsIssuers,
    /// Does not store namespaces under their names.
    IgnoresNamespaces,
    /// Takes the records of a restricted host for those of a member.
    TrustsRestrictedHosts,
    /// Sends all its secrets to restricted hosts.
    SharesAllSecrets,
    /// Keeps its first network config forever.
    KeepsStaleNetworkConfig,
    /// Sends connections to the old tasks of a member again as soon as it is no longer down.
    RevivesLostTasks,
    /// Resets the connections with a host as soon as it is down.
    ResetsAtVerdict,
    /// Keeps the connections with a lost host forever.
    NeverResets,
    /// Applies network policies only to the tasks that are ready.
    IsolatesOnlyReadyTasks,
    /// Stores network policies without their egress rules.
    IgnoresEgressRules,
    /// Starts tasks without their addresses.
    OmitsAddresses,
    /// Drops other nodes' address blocks.
    DropsAddressBlocks,
    /// Drops the subnets of other hosts.
    DropsHostSubnets,
    /// Publishes private ports on all addresses.
    ExposesPrivatePorts,
    /// Accepts records with future stamps.
    AcceptsFutureStamps,
    /// Never executes a start.
    NeverStarts,
    /// Never rebalances.
    NeverRebalances,
    /// Restarts one of its tasks about every minute.
    RestartsTasksConstantly,
    /// Starts tasks without their secrets and configs.
    OmitsFiles,
    /// Reruns a finished slot of a job.
    RepeatsJobs,
    /// Does not request missing images from peers.
    NeverRequestsImages,
    /// Publishes no lingering claim when it releases a slot.
    OmitsLingeringClaim,
    /// Measures zero load on its replicas.
    ReportsZeroLoad,
    /// Counts the load of replicas that are still starting.
    SkipsWarmUp,
    /// Chooses a single host for the backups of all images.
    KeepsOneImageBackup,
    /// Loads no image before a task needs it.
    SkipsPreloads,
    /// Counts learners as voters.
    CountsLearners,
    /// Does not notice that it was removed from the cluster.
    IgnoresOwnRemoval,
    /// Deprovisions hosts before they have handed over their replicas.
    DeprovisionsWithoutDraining,
    /// Records its backups as running, but never takes them.
    DropsBackupJobs,
    /// Keeps one backup of each series, whatever the policy says.
    KeepsOneBackup,
    /// Backs up the cluster state in place of pinned data.
    SkipsPinnedData,
    /// Backs up only the directories of a pinned service, and not its volumes.
    SkipsPinnedVolumes,
    /// Takes and keeps a floating address that another machine uses.
    IgnoresArp,
    /// Never finds out that a floating address is free.
    NeverProbesAddresses,
    /// Keeps a floating address although its overlay networks reach no other host.
    IgnoresIsolation,
    /// Lists only one of the live hosts in DNS.
    PublishesOneHost,
    /// Raises no alert for a service that is down.
    HidesServiceOutages,
    /// Only the first sender ever sends a notification.
    LacksFallbackSenders,
    /// Does not read which alerts other members have announced.
    IgnoresDeliveryLog,
    /// Treats a rolling update as a failure.
    AlertsOnUpdates,
    /// Promotes its local copy of a volume even if a peer has a newer one.
    PromotesStaleCopy,
    /// Keeps no standby copies of volumes.
    KeepsNoStandbyCopies,
    /// Does not succeed the removed writer of a volume that no task uses.
    AbandonsIdleVolumes,
    /// Takes data from a term that the records lack for an outdated copy.
    OverwritesUnrecordedTerms,
    /// Shuts down without a last inspection of the copies of its volumes.
    SkipsRecheck,
    /// Takes small volumes for large ones, and large ones for small ones.
    MisjudgesVolumeSizes,
    /// Removes the copy of a former standby although no other is in sync.
    DiscardsFormerStandbys,
    /// Does not record conflict copies.
    DropsConflictCopyReports,
    /// Ignores the GPUs of the containers that it adopts.
    IgnoresAdoptedGpus,
    /// Lets its host shut down or its process exit without waiting for anything.
    ExitsImmediately,
    /// Trusts a container's exit code even if the engine interrupted it.
    TrustsExitCodes,
    /// Takes a host whose kernel responds for a dead one.
    IgnoresPortChecks,
    /// Ignores the accusations of other members than a target's regular observers.
    IgnoresStandIns,
    /// Sends each request for an indirect probe to all members.
    AsksAllToProbe,
    /// Ignores deploy labels, so tasks start without waiting for dependencies, predecessors, predeploy jobs and promotions.
    IgnoresDeployLabels,
    /// Forgets at a restart which ticks of a schedule it has handled.
    ForgetsTicks,
    /// Records no event when it stops a task.
    StopsSilently,
    /// Takes the lowest priority for the highest.
    InvertsPriorities,
    /// Ignores the weights of namespaces.
    IgnoresWeights,
    /// Ignores the quotas of namespaces.
    IgnoresQuotas,
    /// Ignores the memory quota, which limits a global service.
    IgnoresGlobalQuota,
    /// Ignores that a host is dedicated.
    IgnoresDedication,
    /// Drains a queued host at once.
    DrainsOutOfTurn,
    /// Lets no host take its turn while a service is pinned to one.
    WaitsForPinnedHosts,
    /// An endpoint of a document leads to no task.
    IgnoresSelectors,
    /// A canary Ingress is served like any other, without the authentication of its main Ingress.
    ServesCanariesDirectly,
    /// The update of a Kubernetes workload stops after its first pod.
    PausesRollouts,
    /// A task that an operator restarts keeps running.
    IgnoresRestarts,
    /// A new binding is stored as an earlier version would, and so stays inactive.
    StoresInactiveBindings,
    /// Kubernetes workloads follow only Swarm's rules.
    IgnoresControllers,
    /// A disruption budget selects nothing.
    IgnoresBudgets,
    /// A deleted claim is removed without its volume.
    KeepsVolumesOfClaims,
    /// Requests validation without waiting for the TXT record.
    SkipsPropagation,
    /// Forgets a TXT record that its hook has failed to remove.
    IgnoresFailedCleanups,
    /// Runs no probes.
    SkipsProbes,
    /// Runs no init containers.
    SkipsInitContainers,
    /// Ends a pod when one of its regular containers exits.
    ReplacesPods,
    /// Starts the sidecars of a pod after its regular containers.
    StartsSidecarsLast,
    /// Starts a replica with the template of an update that is still held.
    LeaksHeldUpdates,
    /// Does not report the requests that its ingress has open to draining replicas.
    IgnoresOpenRequests,
    /// Does not report that its packet rules still send connections to draining replicas.
    IgnoresLateRules,
    /// Counts no errors of a canary.
    IgnoresCanaryErrors,
    /// Does not notice the requests that its ingress holds.
    IgnoresHeldRequests,
    /// Confirms the update of a sleeping service without running the new version.
    SleepsThroughUpdates,
    /// Takes every check that it has asked for as passed.
    TrustsChecks,
    /// Puts only one task behind a selector endpoint.
    TruncatesEndpoints,
    /// Takes each of its tasks for a primary.
    IgnoresPrimaryProbe,
    /// Balances published ports over all zones.
    IgnoresZonePreference,
    /// Does not check the labels of the spec that it rolls back to.
    RollsBackUnchecked,
    /// Leaves one restart of each service out of the plan of a deploy.
    UnderstatesRestarts,
    /// Stores every update as a forced one.
    ForcesUpdates,
    /// Tells a member that has claimed a stack of no release.
    HidesReleases,
    /// Confirms the rollback of a service, but keeps its spec.
    IgnoresRollbacks,
    /// Ignores the holds of a restore.
    IgnoresHolds,
    /// Rebalances databases and only replicas without being asked to.
    RebalancesEverything,
    /// Treats a slow engine as lost.
    LosesSlowEngines,
    /// Counts a start that got no response as a failure of its task.
    FailsAbandonedStarts,
    /// Keeps its timer due while its engine is lost.
    SpinsWithoutEngine,
    /// Stops a member of a group without the agreement of the others.
    AssumesTurns,
    /// Stops only one of its members for a shutdown, and keeps that down while the others run.
    StopsOneMember,
    /// Starts every task of a member as if it had been replaced.
    StartsMembersEmpty,
    /// Publishes its claims in today's form, also beside a member of the previous release.
    IgnoresPreviousRelease,
}
