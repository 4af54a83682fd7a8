//! Two processes with the same key (a cloned disk) outbid each other's incarnation with growing backoff, so an
//! unnoticed clone causes little extra traffic.

use simulations::kernel::time::Span;
use simulations::run::faults::{Fault, Kind};
use simulations::workloads::script::{Script, h};

/// Returns the incarnation stored on each of the two disks.
fn incarnations(script: &Script) -> Vec<u64> {
    let hosts = [1, 4].map(|n| &script.run.world.hosts[n]);
    hosts.map(|host| host.disk.content().incarnation.0).to_vec()
}

/// Counts how often either process raises its incarnation within `secs` seconds.
fn count_increments(script: &mut Script, secs: u64) -> usize {
    let mut before = incarnations(script);
    let mut count = 0;
    for _ in 0..secs * 10 {
        script.run.pass(Span::ms(100));
        let now = incarnations(script);
        count += before.iter().zip(&now).filter(|(before, now)| before != now).count();
        before = now;
    }
    count
}

#[test]
fn clones_back_off_until_one_is_removed() {
    for seed in [5_001, 5_002] {
        let mut script = Script::of(seed, 5);
        script.create_web(10);
        script.pass(30);
        let sent = |script: &Script| script.run.world.traffic.messages;
        let before = sent(&script);
        script.pass(100);
        let baseline = sent(&script) - before;
        let (kind, hosts, lasts_ms) = (Kind::ClonedNode, vec![1, 4], 900_000);
        assert!(script.run.inject(&Fault { kind, hosts, lasts_ms, amount: 0 }));
        let first = count_increments(&mut script, 60);
        assert!(first >= 3, "the clones detect each other: {first}");
        script.pass(240);
        let before = sent(&script);
        let later = count_increments(&mut script, 300);
        let with_clone = (sent(&script) - before) / 3;
        assert!((5..=22).contains(&later), "one increment each per 30 to 60 s: {later}");
        assert!(with_clone < baseline * 2, "{with_clone} messages instead of {baseline}");
        script.pass(310);
        assert_ne!(script.id(h(1)), script.id(h(4)), "the clone got an empty disk");
        script.wait_converged(200);
        script.done();
    }
}
