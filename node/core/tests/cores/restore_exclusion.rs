//! Scheduled jobs, releases and other restores wait for the restore of a stack or a volume.

use serde_json::{Value, json};
use shoal_model::io::command::Command;
use shoal_model::io::operations::{Ending, LEASE, Operation, OperationChange};
use shoal_model::io::problem::texts;
use shoal_model::io::releases::{ReleaseChange, ReleaseKind, ReleaseOutcome, ReleaseStep};
use shoal_model::reason::stored::REMOVAL_PREFIX;
use shoal_model::spec::schema::STACK_LABEL;

use crate::harness::now;
use crate::host::Host;

const TWO_TICKS: u64 = 130_000;

fn service(name: &str, stack: &str, volume: &str) -> Value {
    let mounts = json!([{ "Type": "volume", "Source": volume, "Target": "/data" }]);
    json!({
        "Name": name, "Labels": { STACK_LABEL: stack },
        "TaskTemplate": { "ContainerSpec": { "Image": "x", "Mounts": mounts } },
    })
}

/// The service `shop_db` mounts `rows`, and the job `shop_mail` mounts `queue`.
fn shop() -> Host {
    let mut host = Host::new(&service("shop_db", "shop", "rows"));
    let mut spec = service("shop_mail", "shop", "queue");
    spec["Mode"] = json!({ "ReplicatedJob": {} });
    spec["Labels"]["shoal.schedule"] = json!("* * * * *");
    host.command(Command::CreateService { spec, auth: None });
    host
}

fn scale(host: &mut Host, replicas: u64) {
    host.update(|spec| spec["Mode"] = json!({ "Replicated": { "Replicas": replicas } }));
}

fn has_job_run(host: &Host) -> bool {
    !host.node.find_service("shop_mail").and_then(|mail| mail.job).expect("it is a job").is_idle
}

fn operation(name: String, subject: &str, stopped: &[&str]) -> Operation {
    Operation {
        name,
        subject: subject.into(),
        description: format!("the work on {subject}"),
        remedy: "Repeat it".into(),
        stopped: stopped.iter().map(|name| ((*name).to_owned(), 1)).collect(),
        ..Operation::default()
    }
}

pub(crate) fn restore_of_stack(stopped: &[&str]) -> Operation {
    operation(Operation::stack_restore_name("shop"), "shop", stopped)
}

fn restore_of_volume(volume: &str) -> Operation {
    operation(Operation::restore_name(volume), volume, &[])
}

/// Returns the reply.
fn send(host: &mut Host, command: Command) -> String {
    host.command(command);
    host.replies.last().expect("the command has a reply").clone()
}

fn begin(host: &mut Host, operation: &Operation) -> String {
    let (run, operation) = ("run".into(), operation.clone());
    send(host, Command::Operation(OperationChange::Begin { run, operation }))
}

fn end(host: &mut Host, operation: &Operation, ending: Ending) {
    let (name, run) = (operation.name.clone(), "run".into());
    assert_eq!(send(host, Command::Operation(OperationChange::End { name, run, ending })), "done");
}

fn change_release(host: &mut Host, stack: &str, step: ReleaseStep) -> String {
    send(host, Command::Release(ReleaseChange { stack: stack.into(), id: 1, step }))
}

fn begin_release(host: &mut Host, stack: &str, origin: &str) -> String {
    let (after, kind) = (host.node.release_history(stack).latest_number(), ReleaseKind::Deploy);
    let step = ReleaseStep::Begin { after, kind, author: "ann".into(), origin: origin.into() };
    change_release(host, stack, step)
}

#[test]
fn a_scheduled_job_waits_for_the_restore_of_its_stack_and_then_runs() {
    let (mut host, restore) = (shop(), restore_of_stack(&["shop_db"]));
    assert_eq!(begin(&mut host, &restore), "done");
    for _ in 0..TWO_TICKS / 10_000 {
        host.advance(10_000);
        let (name, run) = (restore.name.clone(), "run".into());
        host.command(Command::Operation(OperationChange::Renew { name, run }));
    }
    assert!(!has_job_run(&host));
    let warning = texts(&host.node.operation_warnings(now(host.at).wall)).concat();
    assert!(warning.ends_with("the scheduled runs of shop_mail wait for it"), "{warning}");
    end(&mut host, &restore, Ending::Finished);
    host.advance(11_000);
    assert!(has_job_run(&host));
}

#[test]
fn after_a_failed_restore_a_scheduled_job_waits_until_the_services_are_started() {
    let (mut host, restore) = (shop(), restore_of_stack(&["shop_db"]));
    begin(&mut host, &restore);
    scale(&mut host, 0);
    end(&mut host, &restore, Ending::Unfinished);
    host.advance(TWO_TICKS);
    assert!(!has_job_run(&host));
    scale(&mut host, 1);
    host.advance(11_000);
    assert!(has_job_run(&host));
}

#[test]
fn the_restore_of_a_volume_postpones_only_the_jobs_that_mount_it() {
    for (volume, runs) in [("queue", false), ("rows", true)] {
        let mut host = shop();
        begin(&mut host, &restore_of_volume(volume));
        host.advance(TWO_TICKS);
        assert_eq!(has_job_run(&host), runs, "{volume}");
    }
}

#[test]
fn no_release_begins_during_a_restore_and_only_a_removal_after_its_failure() {
    for restore in [restore_of_stack(&["shop_db"]), restore_of_volume("rows")] {
        let mut host = shop();
        begin(&mut host, &restore);
        for origin in ["/shop", REMOVAL_PREFIX] {
            let reply = begin_release(&mut host, "shop", origin);
            assert!(reply.contains("is in progress"), "{reply}");
        }
        assert_eq!(begin_release(&mut host, "blog", "/blog"), "done");
        host.advance(LEASE.0);
        let reply = begin_release(&mut host, "shop", "/shop");
        let dismissal = format!("--dismiss {}`", restore.name);
        assert!(reply.contains("Repeat it") && reply.contains(&dismissal), "{reply}");
        assert_eq!(begin_release(&mut host, "shop", REMOVAL_PREFIX), "done");
    }
}

#[test]
fn neither_a_removal_nor_a_return_to_compose_gets_around_a_failed_restore() {
    let mut host = Host::new(&service("shop_db", "shop", "shop_rows"));
    let restore = operation(Operation::restore_name("shop_rows"), "shop_rows", &["shop_db"]);
    begin(&mut host, &restore);
    scale(&mut host, 0);
    end(&mut host, &restore, Ending::Unfinished);
    let reply = begin(&mut host, &operation(Operation::return_name("shop"), "shop", &[]));
    assert!(reply.contains("is unfinished"), "{reply}");
    let id = host.node.find_service("shop_db").unwrap().id;
    host.command(Command::RemoveService { id });
    let reply = begin(&mut host, &operation(Operation::return_name("shop"), "shop", &[]));
    assert!(reply.contains("is unfinished"), "{reply}");
    assert!(begin_release(&mut host, "shop", "/shop").contains("is unfinished"));
    assert_eq!(begin_release(&mut host, "sho", "/sho"), "done");
}

#[test]
fn no_restore_begins_during_a_release_of_its_stack() {
    for restore in [restore_of_stack(&[]), restore_of_volume("rows")] {
        let mut host = shop();
        assert_eq!(begin_release(&mut host, "shop", "/shop"), "done");
        assert!(begin(&mut host, &restore).contains("is in progress"));
        assert_eq!(begin(&mut host, &restore_of_volume("posts")), "done");
        change_release(&mut host, "shop", ReleaseStep::End { outcome: ReleaseOutcome::Succeeded });
        assert_eq!(begin(&mut host, &restore), "done");
    }
}

#[test]
fn the_restores_of_a_stack_and_of_its_volume_exclude_each_other_until_one_has_finished() {
    let (stack, volume) = (restore_of_stack(&[]), restore_of_volume("rows"));
    for (first, second) in [(&stack, &volume), (&volume, &stack)] {
        let mut host = shop();
        begin(&mut host, first);
        assert!(begin(&mut host, second).contains("is in progress"));
        assert_eq!(begin(&mut host, &restore_of_volume("posts")), "done");
        end(&mut host, first, Ending::Unfinished);
        assert!(begin(&mut host, second).contains("is unfinished. Repeat it"));
        assert_eq!(begin(&mut host, first), "done");
        end(&mut host, first, Ending::Finished);
        assert_eq!(begin(&mut host, second), "done");
    }
}

#[test]
fn a_volume_is_not_imported_while_the_restore_of_its_stack_runs() {
    let (mut host, import) = (shop(), operation("import:rows".into(), "rows", &[]));
    begin(&mut host, &restore_of_stack(&[]));
    assert!(begin(&mut host, &import).contains("is in progress"));
    host.advance(LEASE.0);
    assert_eq!(begin(&mut host, &import), "done");
}

#[test]
fn an_expired_lease_is_lost_once_work_has_begun_that_it_would_have_excluded() {
    let renew = |host: &mut Host, operation: &Operation| {
        let (name, run) = (operation.name.clone(), "run".into());
        send(host, Command::Operation(OperationChange::Renew { name, run }))
    };
    let way_back = operation(Operation::return_name("shop"), "shop", &[]);
    let import = operation("import:rows".into(), "rows", &[]);
    for (first, second, is_kept) in [
        (&way_back, restore_of_stack(&[]), false),
        (&way_back, restore_of_volume("rows"), false),
        (&import, restore_of_volume("rows"), false),
        (&import, restore_of_volume("posts"), true),
    ] {
        let mut host = shop();
        begin(&mut host, first);
        host.advance(LEASE.0);
        assert_eq!(begin(&mut host, &second), "done");
        end(&mut host, &second, Ending::Finished);
        assert_eq!(renew(&mut host, first) == "done", is_kept, "{first:?} {second:?}");
    }

    let restore = restore_of_stack(&[]);
    for second in [&restore, &operation("import:shop_old".into(), "shop_old", &[])] {
        let mut host = shop();
        begin_release(&mut host, "shop", "/shop");
        host.advance(LEASE.0);
        assert_eq!(begin(&mut host, second), "done");
        assert_ne!(change_release(&mut host, "shop", ReleaseStep::Renew), "done", "{second:?}");
    }

    let mut host = shop();
    begin(&mut host, &restore);
    host.advance(LEASE.0);
    assert_eq!(begin_release(&mut host, "shop", REMOVAL_PREFIX), "done");
    assert_ne!(renew(&mut host, &restore), "done");
}
