//! Membership alone in a small cluster: all nodes detect a crash, and no live node is declared down.
#![allow(clippy::unwrap_used, reason = "a panic shows where the test failed")]

use simulations::workloads::membership::{Args, run};

#[test]
fn eight_nodes_detect_a_crash_without_false_verdicts() {
    let args = Args {
        nodes: 8,
        loss: vec![0, 5],
        seed: 7,
        minutes: 1,
        updates: 2,
        crashes: 1,
        format: None,
    };
    for report in run(&args).unwrap() {
        assert!(report.joined_ms.is_some(), "{report:?}");
        assert_eq!((report.false_verdicts, report.undetected), (0, 0), "{report:?}");
        let (first, last) = (report.detected_first.unwrap(), report.detected_last.unwrap());
        assert!(first.median_ms > 500, "implausibly fast detection: {report:?}");
        assert!(last.worst_ms < 10_000, "{report:?}");
        assert!(
            report.convergence.unwrap().worst_ms <= report.convergence_chitchat.unwrap().worst_ms
        );
        assert!(report.bytes_per_node_second.probes > 0);
        assert!(report.bytes_per_node_second.chitchat > 0);
    }
}
