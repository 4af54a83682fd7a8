//! Random runs: a few fixed seeds with all checks on, one of them twice. `tests/run` plays two hundred more, optimised.

use simulations::cores;
use simulations::run::random;

fn clean(seeds: std::ops::Range<u64>) {
    for seed in seeds {
        let outcome = random(seed, false, cores::real(cores::settings()));
        assert!(
            outcome.count == 0,
            "{:#?}\nreplay: cargo run --release -p simulations -- random --seed {seed} --tell",
            outcome.violations
        );
    }
}

#[test]
fn one_seed_is_one_run() {
    let trace = |seed| random(seed, false, cores::real(cores::settings())).trace;
    assert_eq!(trace(17), trace(17));
    assert_ne!(trace(17), trace(18));
}

#[test]
fn seeds_1_to_4_are_clean() {
    clean(1..5);
}

#[test]
fn seeds_5_to_8_are_clean() {
    clean(5..9);
}

/// A host that found a failed container at its start had lost the label that the service wants, and was being drained.
#[test]
fn nothing_is_begun_against_a_constraint() {
    clean(880_028..880_029);
    clean(990_008..990_009);
}

/// Another host had done the slot's present work; here an engine that had been silent still had a container of the work before.
#[test]
fn finished_work_is_not_begun_again_for_an_older_container() {
    clean(1_900_274_638..1_900_274_639);
}

/// Two parts had written a database in turn. What one of them had, and had stopped to write, gave way to what the other one had.
#[test]
fn what_was_written_and_ended_is_kept_where_others_go_on_without_it() {
    clean(1_099_511_628_110..1_099_511_628_111);
}

/// A host had claimed a replica from one that must not run it, and may not run it itself since: nobody else relieved the other one.
#[test]
fn who_may_not_take_a_replica_over_any_more_leaves_it_to_others() {
    clean(2_133_361_703..2_133_361_704);
}

/// An engine carried a start out that the process before had ordered. There were enough replicas on the host already, and an
/// update replaced that one there.
#[test]
fn a_container_that_comes_late_is_not_updated_beyond_the_limit_for_a_node() {
    clean(2_133_361_551..2_133_361_552);
}

/// A host was to take replicas over from one that was drained, and had not begun with the last ones when the drain was taken back.
#[test]
fn what_was_not_begun_stays_where_it_is_when_a_drain_is_taken_back() {
    clean(3_677_338_678..3_677_338_679);
}

/// The service's update could be taken, and the later word that its work is done could not yet: a clock had been ahead.
#[test]
fn work_is_not_done_again_while_the_word_that_it_is_done_waits_for_its_time() {
    clean(2_338_772_662..2_338_772_663);
}

/// A full disk could not store a removal; a task that never started waited for a removed network; a removal had lost to an edit.
#[test]
fn removals_that_meet_other_trouble_leave_nothing_behind() {
    for seed in [2_214_661_001, 2_928_773_931, 4_166_787_867] {
        clean(seed..seed + 1);
    }
}

/// A host came back with the end of a task from before an update, and with a higher epoch than the task that ran.
#[test]
fn an_end_from_before_an_update_stops_nothing() {
    clean(1_099_511_700_190..1_099_511_700_191);
}

/// A copy of a host had written the database under the same name; the host itself went on from its own, older folder.
#[test]
fn who_is_said_to_have_written_last_looks_at_its_folder_first() {
    clean(1_099_511_700_130..1_099_511_700_131);
}

/// A host that was short of CPU declared all others down, and started from its own copy although the writer responded.
#[test]
fn a_writer_that_is_wrongly_believed_to_be_down_is_asked_before_a_failover() {
    clean(1_099_511_700_374..1_099_511_700_375);
}

/// An operator wrote into an empty standby volume between its inspection and its inventory, and the first fill overwrote that.
#[test]
fn files_that_appear_before_the_first_fill_are_kept() {
    clean(2_199_024_000_072..2_199_024_000_073);
}

/// A database was handed over every two minutes and always came back, because a task that waited on its host made that look full.
#[test]
fn a_database_is_not_handed_over_if_it_would_come_back() {
    clean(2_199_030_000_011..2_199_030_000_012);
}

/// Cloned hosts wrote one volume, and the data of the original was overwritten.
#[test]
fn the_data_of_a_writer_that_has_a_clone_is_kept() {
    for seed in [2_199_024_000_043, 2_199_024_000_156] {
        clean(seed..seed + 1);
    }
}
