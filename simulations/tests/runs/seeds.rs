//! Random runs: a few fixed seeds with all checks enabled, one of them twice. `tests/run` runs 200 more in an optimised
//! build.

use simulations::workloads::schedule::{Schedule, random};

use crate::harness::real;

fn assert_clean(seeds: std::ops::Range<u64>) {
    for seed in seeds {
        let outcome = random(seed, false, real());
        assert!(
            outcome.count == 0,
            "{:#?}\nreplay: cargo run --release -p simulations -- random --seed {seed} --verbose",
            outcome.violations
        );
    }
}

/// For a seed that `soak --extra-mixes` has found.
fn assert_clean_with_mixes(seed: u64, mixes: u32) {
    let mut schedule = Schedule::draw(seed);
    schedule.add_fault_mixes(mixes);
    let outcome = schedule.run(false, real());
    assert!(
        outcome.count == 0,
        "{:#?}\nrepeat: cargo run --release -p simulations -- soak --seed {seed} --count 1 --extra-mixes {mixes}",
        outcome.violations
    );
}

#[test]
fn same_seed_gives_same_trace() {
    let trace = |seed| random(seed, false, real()).trace;
    assert_eq!(trace(17), trace(17));
    assert_ne!(trace(17), trace(18));
}

#[test]
fn seeds_1_to_4_are_clean() {
    assert_clean(1..5);
}

#[test]
fn seeds_5_to_8_are_clean() {
    assert_clean(5..9);
}

/// A host finds a failed container at startup, after losing the label that the service requires and while being
/// drained.
#[test]
fn no_task_starts_in_violation_of_a_constraint() {
    assert_clean(880_028..880_029);
    assert_clean(990_008..990_009);
}

/// Another host has finished the slot's current work, while a previously unresponsive engine still has a container of
/// the earlier work.
#[test]
fn stale_container_does_not_rerun_finished_work() {
    assert_clean(1_900_274_638..1_900_274_639);
}

/// Both sides of a partition write a database in turn, and the data of the side that has stopped writing is superseded.
#[test]
fn data_of_a_stopped_writer_is_kept_when_another_copy_wins() {
    assert_clean(1_099_511_628_110..1_099_511_628_111);
}

/// A host claims a misplaced replica and then becomes ineligible itself. Its claim must not keep other hosts from
/// replacing the replica.
#[test]
fn ineligible_node_releases_its_takeover_claim() {
    assert_clean(2_133_361_703..2_133_361_704);
}

/// An engine completes a start requested by the previous process, on a host that is already at its replica limit. An
/// update must not replace that container on the same host.
#[test]
fn late_container_is_not_updated_beyond_the_per_node_limit() {
    assert_clean(2_133_361_551..2_133_361_552);
}

/// A drain is cancelled before the target host has started the last replacement replicas.
#[test]
fn cancelled_drain_leaves_unmoved_replicas_in_place() {
    assert_clean(3_677_338_678..3_677_338_679);
}

/// A clock was ahead, so the service's update is accepted while the later completion record is still future-dated.
#[test]
fn work_is_not_rerun_while_its_completion_record_is_future_dated() {
    assert_clean(2_338_772_662..2_338_772_663);
}

/// A full disk cannot store a removal; a task that never started waits for a removed network; a removal loses to an
/// edit.
#[test]
fn removals_during_other_faults_leave_nothing_behind() {
    for seed in [2_214_661_001, 2_928_773_931, 4_166_787_867] {
        assert_clean(seed..seed + 1);
    }
}

/// A host returns with a task that exited before an update and has a higher epoch than the running task.
#[test]
fn task_exit_from_before_an_update_stops_nothing() {
    assert_clean(1_099_511_700_190..1_099_511_700_191);
}

/// A clone of a host writes the database under the same identity. The original must not resume from its own, older
/// directory.
#[test]
fn last_writer_inspects_its_directory_before_resuming() {
    assert_clean(1_099_511_700_130..1_099_511_700_131);
}

/// A CPU-starved host declares all others down. It must not start from its own copy while the writer responds.
#[test]
fn writer_falsely_declared_down_is_contacted_before_failover() {
    assert_clean(1_099_511_700_374..1_099_511_700_375);
}

/// An operator writes into an empty standby volume between its inspection and its inventory. The first fill must not
/// overwrite those files.
#[test]
fn files_that_appear_before_the_first_fill_are_kept() {
    assert_clean(2_199_024_000_072..2_199_024_000_073);
}

/// A pending task makes a database's host look full. The database must not be handed over every two minutes only to
/// come back.
#[test]
fn a_database_is_not_handed_over_if_it_would_come_back() {
    assert_clean(2_199_030_000_011..2_199_030_000_012);
}

/// Cloned hosts write the same volume. The original's data must not be overwritten.
#[test]
fn the_data_of_a_writer_that_has_a_clone_is_kept() {
    for seed in [2_199_024_000_043, 2_199_024_000_156] {
        assert_clean(seed..seed + 1);
    }
}

/// A member that is down appears to return, and then fails to respond. Its stale claim must not stop the only ready task.
#[test]
fn stale_claim_of_an_unresponsive_member_stops_nothing() {
    assert_clean(970_451_428..970_451_429);
}

/// The engine is down when an exited container is removed. The removal must be retried while the node remembers the task,
/// or the exit is reported a second time.
#[test]
fn failed_removal_of_a_container_is_retried() {
    assert_clean(2_321_471_127..2_321_471_128);
}

/// As a partition heals, the former writer must not update its record before its successor's has arrived.
#[test]
fn former_writer_does_not_overwrite_a_later_term() {
    assert_clean(2_199_082_000_235..2_199_082_000_236);
}

/// A slow node learns of two members' return after they are gone again. They must not complete its majority.
#[test]
fn members_that_returned_briefly_complete_no_majority() {
    assert_clean(2_199_083_000_645..2_199_083_000_646);
}

/// The target of a rebalancing move does not take the database, which must not be handed over again and again.
#[test]
fn declined_handover_is_not_repeated() {
    assert_clean(2_199_083_001_963..2_199_083_001_964);
}

/// Two hosts write an `available` volume, and an operator promotes a copy whose term's record was overwritten.
#[test]
fn data_of_the_recorded_writer_is_kept_after_a_takeover_from_another_history() {
    assert_clean(2_199_084_000_496..2_199_084_000_497);
}

/// A job is removed after a node has seen completions of an execution that it missed. Their deletion must not be delayed.
#[test]
fn completions_of_a_removed_job_are_deleted_promptly() {
    assert_clean(2_199_085_003_242..2_199_085_003_243);
}

/// During partitions, a former writer receives only one of a group's two new records. It must not promote the other volume alone.
#[test]
fn group_is_not_split_by_records_that_arrive_separately() {
    assert_clean(2_199_085_003_745..2_199_085_003_746);
}

/// One volume of a group is pruned on the writer and edited on the standby. The writer must keep its other volume when it fetches
/// an older copy of the group.
#[test]
fn writer_keeps_the_intact_volume_of_an_incomplete_group() {
    assert_clean(2_199_086_000_315..2_199_086_000_316);
}

/// Two hosts allocate the same address block. A database must stop before its replacement starts with a new address.
#[test]
fn address_conflict_causes_no_second_writer() {
    assert_clean(2_199_086_000_125..2_199_086_000_126);
}

/// A node that is short of CPU discards its probes. It must not count members that it has not heard from.
#[test]
fn slow_node_counts_only_members_that_respond() {
    assert_clean(2_199_084_000_375..2_199_084_000_376);
}

/// Rebalancing must not claim a slot again that this node has started early.
#[test]
fn early_replica_keeps_its_epoch() {
    assert_clean(2_199_086_000_510..2_199_086_000_511);
}

/// A former writer's disk is slow to store its successor's term. It must not resume from its own data.
#[test]
fn former_writer_waits_for_a_term_that_it_has_received() {
    assert_clean(2_199_088_000_159..2_199_088_000_160);
}

/// A slow node changes its mind about the previous writer while the report that the data is ready waits in its queue.
#[test]
fn data_is_not_fetched_again_while_its_report_is_pending() {
    assert_clean(2_199_089_000_940..2_199_089_000_941);
}

/// Partitions change every few seconds, and old reports revive unreachable members each time.
#[test]
fn changing_partitions_do_not_postpone_fencing() {
    assert_clean(2_199_090_001_200..2_199_090_001_201);
}

/// The writer and every eligible standby lose their disks. The last copy is on a host that the constraints exclude.
#[test]
fn last_copy_on_an_excluded_host_is_used() {
    assert_clean(2_199_091_002_057..2_199_091_002_058);
}

/// A standby's disk is full when it takes over. Its copy must stay a copy, and not become a conflict copy at each attempt.
#[test]
fn undone_promotion_keeps_the_standby_copy() {
    assert_clean(2_199_092_004_247..2_199_092_004_248);
}

/// A former writer that is short of CPU claims the slot again before it has received its successor's term.
#[test]
fn former_writer_asks_the_standbys_before_it_resumes() {
    assert_clean(2_199_092_000_874..2_199_092_000_875);
}

/// A clone runs on the host of a lost member, and must not shrink the majority by retiring that member.
#[test]
fn clone_retires_no_predecessor() {
    assert_clean(2_199_092_001_719..2_199_092_001_720);
}

/// A node restarts with a container whose epoch came from a clock that was hours ahead.
#[test]
fn epoch_of_an_inherited_container_is_not_undercut() {
    assert_clean(2_199_092_002_296..2_199_092_002_297);
}

/// A member is suspected while its replicas are still starting.
#[test]
fn no_provisional_replica_is_the_only_ready_one() {
    assert_clean(2_199_092_004_301..2_199_092_004_302);
}

/// A standby copy of a volume that is still empty is edited by hand. That is a conflict copy, not newer data.
#[test]
fn edit_of_a_standby_does_not_continue_an_empty_volume() {
    assert_clean(2_199_092_000_121..2_199_092_000_122);
}

/// A successor gets the lease just before a partition hides its term from the majority that the old writer then rejoins.
#[test]
fn old_writer_is_refused_by_the_grantors_of_its_successor() {
    assert_clean(2_199_093_000_476..2_199_093_000_477);
}

/// A clone of the writer has no task, and must not hand its data over while the original keeps writing.
#[test]
fn clone_hands_no_volume_over() {
    assert_clean(2_199_092_003_761..2_199_092_003_762);
}

/// The writer loses its disk and an operator removes it. The standby must not wait five minutes for it.
#[test]
fn removed_writer_is_not_waited_for() {
    assert_clean_with_mixes(2_199_096_000_119, 2);
}

/// A container is still being stopped when its slot is claimed again. With a volume, adopting it would undo an operator's
/// takeover.
#[test]
fn container_is_not_adopted_under_a_later_claim() {
    assert_clean_with_mixes(2_199_096_000_861, 2);
    assert_clean_with_mixes(2_199_097_000_530, 5);
}

/// A member returns after a reboot, and the claims of its previous process have not expired yet.
#[test]
fn claim_from_before_a_restart_stops_nothing() {
    assert_clean_with_mixes(2_199_096_001_534, 2);
}

/// A joining host loses its disk after it has connected to only some members.
#[test]
fn host_that_never_finished_joining_is_forgotten() {
    assert_clean_with_mixes(2_199_096_002_490, 2);
    assert_clean_with_mixes(2_199_099_000_900, 2);
}

/// A hung engine starts an outdated container just before it lists the current one to a new process.
#[test]
fn nothing_is_adopted_before_the_first_listing() {
    assert_clean_with_mixes(2_199_099_001_882, 2);
}

/// A former standby removes its copy just before the writer shuts down. That does not make it a standby.
#[test]
fn removal_of_a_copy_is_no_replication() {
    assert_clean(2_199_101_000_676..2_199_101_000_677);
}

/// A link has flapped several times, and is cut once more for a moment. The member must not be declared down later.
#[test]
fn flap_damping_does_not_outlast_the_grace_period() {
    assert_clean(2_199_101_000_759..2_199_101_000_760);
}

/// One volume of a group is edited on a standby. The other volume belongs to the conflict copy too.
#[test]
fn edited_group_becomes_a_conflict_copy_as_a_whole() {
    assert_clean(2_199_101_001_749..2_199_101_001_750);
}

/// One inspection waits for a restarting engine. That must not delay the detection of a pruned copy by minutes.
#[test]
fn one_slow_inspection_does_not_delay_the_next() {
    assert_clean(2_199_101_001_812..2_199_101_001_813);
}

/// A node without a majority must not claim a replica for rebalancing. It would start it when the next fault is under way.
#[test]
fn minority_does_not_rebalance() {
    assert_clean(2_199_102_000_597..2_199_102_000_598);
}

/// The writer restarts with its clock set back. Its later rounds must still outrank the copy of a standby that was down.
#[test]
fn rounds_increase_when_the_clock_is_set_back() {
    assert_clean(2_199_102_000_689..2_199_102_000_690);
}

/// A listing overlaps the removal of a container that its engine stopped. The task must not count as complete.
#[test]
fn container_being_removed_is_not_adopted() {
    assert_clean(2_199_103_000_336..2_199_103_000_337);
}

/// A service is revived on a node whose profile its peer does not know yet. The node must still get the endpoints.
#[test]
fn revived_service_has_backends() {
    assert_clean(2_199_104_000_541..2_199_104_000_542);
}

/// Packet loss delays a successor's claim for longer than its predecessor's release. The slot must not look orphaned.
#[test]
fn release_does_not_overtake_the_successors_claim() {
    assert_clean(2_199_104_000_662..2_199_104_000_663);
}

/// After a partition, a node receives a service before its writer term. It must not start with an empty volume.
#[test]
fn volume_is_not_new_while_records_are_missing() {
    assert_clean(2_199_105_001_197..2_199_105_001_198);
}

/// A restored disk erases a term with a higher epoch. A service that shares the volume starts in the current term.
#[test]
fn shared_volume_starts_in_the_current_term() {
    assert_clean(2_199_105_004_827..2_199_105_004_828);
}

/// A promotion is interrupted while its report waits for a slow disk, and the volume is pruned. The task must not start.
#[test]
fn a_delayed_report_of_an_interrupted_promotion_starts_no_task() {
    assert_clean(2_199_106_003_357..2_199_106_003_358);
}

/// A node stalls with a stop pending, and the replacement fails meanwhile. The old task must keep running.
#[test]
fn a_pending_stop_is_reevaluated_after_a_stall() {
    assert_clean(2_199_106_001_135..2_199_106_001_136);
}

/// An overloaded node has the start and the exit of a container in its queue. It must not announce the task as ready.
#[test]
fn an_overloaded_node_announces_no_task_that_has_exited() {
    assert_clean(2_199_106_002_774..2_199_106_002_775);
}

/// An operator edits a volume after its final round, just before the host goes down. The edit must not be lost.
#[test]
fn an_edit_at_the_end_of_a_shutdown_is_kept() {
    assert_clean(2_199_106_002_189..2_199_106_002_190);
}

/// A former standby's copy is edited between its last inspection and its removal. It must become a conflict copy.
#[test]
fn a_copy_that_was_just_edited_is_not_removed() {
    assert_clean(2_199_107_000_290..2_199_107_000_291);
}

/// A cancelled start writes once after an import on another host, during a shutdown. That write must be kept.
#[test]
fn a_write_after_an_import_elsewhere_is_kept() {
    assert_clean(2_199_107_003_287..2_199_107_003_288);
}

/// A slow host has missed a move, and asks the previous writer, which is the new writer's standby by now.
#[test]
fn a_standby_of_an_unknown_term_hands_nothing_over() {
    assert_clean(2_199_109_000_801..2_199_109_000_802);
}

/// A removal loses to a concurrent edit before it is written, so only its conflict record is stored. The service stays.
#[test]
fn a_removal_that_lost_before_it_was_stored_forbids_nothing() {
    assert_clean(2_199_110_000_877..2_199_110_000_878);
}

/// A starved host yields a slot to a replacement that a scale-down has ended in the meantime. The slot is not desired.
#[test]
fn a_starved_host_may_yield_a_slot_that_was_scaled_away() {
    assert_clean(2_199_110_002_440..2_199_110_002_441);
}

/// An edited standby copy is replaced by an older one. The reported loss must be that of the older copy.
#[test]
fn a_copy_that_replaces_a_newer_one_does_not_inherit_its_age() {
    assert_clean(2_199_110_002_764..2_199_110_002_765);
}

/// The last epoch lies in the future, and both sides of a partition choose the next one.
#[test]
fn concurrent_writers_choose_different_epochs() {
    assert_clean(2_199_110_003_382..2_199_110_003_383);
}

/// The only other member shuts down while a reinstalled host is joining.
#[test]
fn a_host_without_records_retires_no_member() {
    assert_clean(2_199_110_003_635..2_199_110_003_636);
}

/// An operator imports a volume on a node that has received only one of its group's records.
#[test]
fn an_import_does_not_split_a_group() {
    assert_clean(2_199_121_001_126..2_199_121_001_127);
}

/// One of the writer's links is cut, and two faults add up to 100% loss on the other. That is a network partition.
#[test]
fn a_writer_behind_total_packet_loss_is_failed_over() {
    assert_clean(2_199_124_001_079..2_199_124_001_080);
}

/// Two services share a volume, and only the younger one can start.
#[test]
fn a_volume_that_only_a_companion_writes_gets_a_standby() {
    assert_clean(2_199_125_001_721..2_199_125_001_722);
}

/// An operator edits a volume while its final round is in transit.
#[test]
fn a_shutdown_waits_for_an_edit_during_the_final_round() {
    assert_clean(2_199_126_000_195..2_199_126_000_196);
}

/// A host confirms a record, drops its unsynced writes in a power loss, and is overwritten by a clone.
#[test]
fn a_confirmation_counts_although_its_disk_is_then_lost_twice() {
    assert_clean(2_199_128_000_222..2_199_128_000_223);
}

/// An operator overwrites the standby copy after the final round, shortly before the writer's host would go down.
#[test]
fn a_shutdown_inspects_the_standby_copy_last() {
    assert_clean(2_199_128_001_734..2_199_128_001_735);
    assert_clean(2_199_128_003_630..2_199_128_003_631);
}

/// While the engine hangs, a task fails, its replacement becomes ready, and the service is updated again.
#[test]
fn a_superseded_replacement_stays_if_it_is_the_only_task() {
    assert_clean(2_199_129_000_183..2_199_129_000_184);
}

/// A host gives several slots up in a crash loop, and then runs another replica of that service.
#[test]
fn rebalancing_does_not_wait_for_the_backoff_of_a_host_that_has_recovered() {
    assert_clean(2_199_131_000_238..2_199_131_000_239);
}

/// The writer and one standby crash, the other standby's copy is pruned, and a former standby still has an old copy.
#[test]
fn a_pruned_standby_does_not_fail_over_to_an_outdated_copy() {
    assert_clean(2_199_132_000_388..2_199_132_000_389);
}

/// A one-shot task completes its slot because its container is removed, while an earlier task's host is down.
#[test]
fn a_completion_counts_although_its_container_is_gone() {
    assert_clean(2_199_133_000_498..2_199_133_000_499);
}

/// The former writer's disk is full when its successor's term arrives, and has room again when its own is queued.
#[test]
fn a_former_writer_does_not_overwrite_a_term_that_it_failed_to_store() {
    assert_clean(2_199_134_000_236..2_199_134_000_237);
}

/// Clocks have jumped back by an hour, so a delayed record of the previous writer has the later stamp. It arrives between
/// two tasks of a crash loop.
#[test]
fn a_delayed_record_of_the_previous_writer_does_not_roll_a_volume_back() {
    assert_clean(2_199_135_002_816..2_199_135_002_817);
}

/// In the first run, preempted tasks survive an outage of the engine. In the second, a cancelled start succeeds late.
#[test]
fn preemption_never_exceeds_a_hosts_capacity() {
    assert_clean(247..248);
    assert_clean(312..313);
}

/// A config changes while a task runs a template between two paused updates.
#[test]
fn seed_3133_is_clean() {
    assert_clean(3133..3134);
}

/// A node claims two followers whose anchor then turns out to be lost.
#[test]
fn seed_13091_is_clean() {
    assert_clean(13091..13092);
}

/// Hosts that were wiped must not remember their earlier uploads of an image.
#[test]
fn seed_26832_is_clean() {
    assert_clean(26832..26833);
}

/// A volume is removed while a container that mounts it is still starting.
#[test]
fn a_removed_volume_outlasts_a_container_that_is_starting() {
    assert_clean(4_398_046_511_272..4_398_046_511_273);
}

/// The removal of one service frees capacity for another, whose own removal has not reached the host yet.
#[test]
fn a_host_may_start_a_task_while_the_removal_is_in_flight() {
    assert_clean(9_101_105..9_101_106);
}

#[test]
fn members_rebalance_although_a_restricted_host_has_just_failed() {
    assert_clean(845_413_836..845_413_837);
}
