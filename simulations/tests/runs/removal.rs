//! Member removal: of a running member, and of one that rejoins through a member that is unaware of the removal.

use membership::member::MemberState;
use membership::record::Kind;
use shoal_model::io::command::Command;
use shoal_model::spec::files::RedactedBytes;
use simulations::run::RunSpec;
use simulations::run::operators::ServiceParams;
use simulations::workloads::script::{Script, h};

#[test]
fn a_running_member_that_is_removed_stops_its_tasks_and_takes_none_over() {
    let mut script = Script::of(81, 3);
    let web = script.create_web(6);
    script.wait_converged(60);
    assert_eq!(script.counts(web), [2, 2, 2]);
    let id = script.id(h(2));
    assert!(
        script
            .command(h(0), Command::RemoveNode { id, force: false, allow_partition: false })
            .is_err()
    );
    script
        .command(h(0), Command::RemoveNode { id, force: true, allow_partition: false })
        .expect("removed");
    script.wait("its replicas to move", 60, |script| script.counts(web) == [3, 3, 0]);
    // It considers the others down by now, and has its removal on disk.
    script.pass(120);
    script.restart_shoal(h(2));
    script.pass(120);
    assert_eq!(script.counts(web), [3, 3, 0]);
    assert_eq!(script.state_of(h(1), h(2)), None);
}

#[test]
fn a_late_member_cannot_undo_a_removal() {
    let mut script = Script::of(82, 3);
    let web = script.create_web(4);
    script.wait_converged(60);
    script.crash(h(1));
    script.crash(h(2));
    let are_down = |script: &mut Script| {
        [1, 2].map(|n| script.state_of(h(0), h(n))) == [Some(MemberState::Down); 2]
    };
    script.wait("both to be down", 120, are_down);
    let id = script.id(h(2));
    script
        .command(h(0), Command::RemoveNode { id, force: false, allow_partition: false })
        .expect("it is down");
    script.crash(h(0));
    // The new name makes the node rewrite its admission record.
    script.run.world.hosts[2].spec.name = "renamed".to_owned();
    script.boot(h(1));
    script.boot(h(2));
    script.pass(90);
    assert_eq!(script.state_of(h(1), h(2)), Some(MemberState::Alive));
    script.boot(h(0));
    script.pass(120);
    assert_eq!([0, 1].map(|n| script.state_of(h(n), h(2))), [None, None]);
    let counts = script.counts(web);
    assert_eq!((counts[0] + counts[1], counts[2]), (4, 0));
}

#[test]
fn a_removal_warns_if_no_further_failure_can_be_tolerated() {
    let mut script = Script::of(83, 4);
    // Without the label, fencing ends when only two members remain.
    let partition = Some("fenced".to_owned());
    script.create(h(0), ServiceParams { copies: 1, partition, ..ServiceParams::web(1) }.spec("db"));
    script.wait_converged(60);
    let warned = [3, 2].map(|host| {
        let command =
            Command::RemoveNode { id: script.id(h(host)), force: true, allow_partition: false };
        let reply = format!("{:?}", script.command(h(0), command).expect("removed"));
        reply.contains("tolerates no further failure")
    });
    assert_eq!(warned, [false, true]);
}

fn token(number: u8) -> RedactedBytes {
    RedactedBytes::new([number])
}

#[test]
fn a_host_that_joined_with_a_replaced_token_is_pending_until_it_is_approved() {
    let mut script = Script::with(&RunSpec { spare: 1, ..RunSpec::plain(84, 3) });
    script.wait_converged(60);
    let partition = script.isolate(&[h(0)]);
    script.pass(60);
    script.command(h(0), Command::ChangeToken { secret: token(1) }).expect("rotated");
    script.run.world.join(h(2));
    script.wait("the join", 60, |script| script.state_of(h(1), h(2)) == Some(MemberState::Alive));
    script.heal_partition(partition);
    let is_pending = |script: &mut Script| {
        [0, 1].into_iter().all(|on| script.members(h(on)).iter().any(|member| member.is_pending))
    };
    script.wait("it to be pending", 60, is_pending);
    let pending = script.members(h(0)).into_iter().find(|member| member.is_pending).unwrap();
    assert!(pending.reason.starts_with("it is not approved yet"), "{}", pending.reason);
    script.pass(60);
    assert!(is_pending(&mut script) && script.run.world.hosts[2].token().is_empty());

    script.command(h(0), Command::ApproveNode { id: script.id(h(2)) }).expect("approved");
    script.wait("its return", 60, |script| script.state_of(h(0), h(2)) == Some(MemberState::Alive));
    script.wait("the token", 60, |script| script.run.world.hosts[2].token() == [token(1)]);
}

#[test]
fn a_revocation_by_a_node_whose_clock_is_a_day_ahead_takes_effect_at_once() {
    let mut script = Script::of(85, 3);
    script.wait_converged(60);
    let partition = script.isolate(&[h(0)]);
    script.run.world.shift_clock(h(0), 86_400_000);
    script.restart_shoal(h(0));
    script.pass(90);
    let command = Command::RevokeNode {
        id: script.id(h(2)),
        force: true,
        allow_partition: false,
        secret: token(1),
    };
    script.command(h(0), command).expect("revoked");
    script.heal_partition(partition);
    script.wait("the revocation", 60, |script| script.state_of(h(1), h(2)).is_none());
    assert!(script.run.world.hosts[2].token().is_empty());
}

#[test]
fn a_member_leaves_only_once_another_has_its_records() {
    let mut script = Script::of(84, 2);
    script.crash(h(1));
    script.pass(60);
    let unreplicated =
        script.create(h(0), simulations::run::operators::service("early", "sim/web", 0));
    let refusal = script.command(h(0), Command::Leave { force: false }).unwrap_err().message;
    assert!(refusal.contains("remains a member"), "{refusal}");

    script.boot(h(1));
    script.wait("its return", 60, |script| script.state_of(h(0), h(1)) == Some(MemberState::Alive));
    // It is alive, but cannot store the next record.
    script.set_disk_full(h(1), true);
    let spec = simulations::run::operators::service("late", "sim/web", 0);
    script.try_create(h(0), spec).unwrap_err();
    let leave = Command::Leave { force: false };
    let number = script.run.operators.command(&mut script.run.world, h(0), leave);
    script.pass(30);
    assert!(!script.run.replies.contains_key(&number));

    script.set_disk_full(h(1), false);
    script.wait("the departure", 90, |script| script.run.replies.contains_key(&number));
    assert!(script.run.replies[&number].is_ok());
    let records = &script.run.world.hosts[1].disk.content().records;
    let services = Vec::from_iter(records.keys().filter(|key| key.kind == Kind::Service));
    assert!(services.len() == 2 && services.iter().any(|key| key.id == unreplicated.0));
}
