//! The releases of a stack: its lock and its history, and the spec to which a service returns.

use serde_json::{Value, json};
use shoal_core::Input;
use shoal_model::io::command::Command;
use shoal_model::io::operations::LEASE;
use shoal_model::io::problem::texts;
use shoal_model::io::releases::{
    KEPT_GOOD, MAX_LISTED, ReleaseChange, ReleaseKind, ReleaseOutcome, ReleaseStep,
};
use shoal_model::io::runtime::{ContainerState, RuntimeAction, RuntimeEvent};
use shoal_model::slot::Slot;
use shoal_model::spec::registry_auth::AuthChange;
use shoal_model::spec::schema::STACK_LABEL;
use shoal_model::spec::template_id;

use crate::harness::{SERVICE, now};
use crate::host::Host;

const STACK: &str = "shop";
/// The slot of a job's only task.
const JOB_SLOT: u32 = 0;

fn spec(name: &str, image: &str) -> Value {
    json!({
        "Name": name, "Labels": { STACK_LABEL: STACK }, "Mode": { "Replicated": { "Replicas": 1 } },
        "TaskTemplate": { "ContainerSpec": { "Image": image } },
    })
}

fn shop() -> Host {
    Host::new(&spec("shop_web", "good"))
}

fn reply(host: &Host) -> &str {
    host.replies.last().expect("a command was answered")
}

/// Returns whether the step was accepted.
fn send(host: &mut Host, id: u32, step: ReleaseStep) -> bool {
    host.command(Command::Release(ReleaseChange { stack: STACK.into(), id, step }));
    reply(host) == "done"
}

fn begin_after(host: &mut Host, id: u32, after: u64) -> bool {
    let (author, origin) = (format!("user{id}"), "/shop".to_owned());
    send(host, id, ReleaseStep::Begin { after, kind: ReleaseKind::Deploy, author, origin })
}

fn begin(host: &mut Host, id: u32) -> bool {
    let after = host.node.release_history(STACK).latest_number();
    begin_after(host, id, after)
}

fn succeed(host: &mut Host, id: u32) -> bool {
    send(host, id, ReleaseStep::End { outcome: ReleaseOutcome::Succeeded })
}

fn set_image(host: &mut Host, image: &str) {
    host.update(|spec| spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!(image));
}

fn image(host: &Host) -> String {
    host.view().spec.fields().container().image.clone()
}

/// Returns whether a task of the service's current spec starts within 30 s.
fn starts_current_spec(host: &mut Host) -> bool {
    let template = template_id(&host.view().spec);
    (0..120).any(|_| {
        host.advance(250);
        host.engine.values().any(|found| {
            (found.service, found.template) == (SERVICE, template)
                && matches!(found.state, ContainerState::Running { .. })
        })
    })
}

fn revert_to(host: &mut Host, image: &str) {
    let view = host.view();
    let (mut spec, version) = (Value::clone(&view.spec), view.version);
    spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!(image);
    host.command(Command::RevertService { id: SERVICE, version, spec, auth: AuthChange::Keep });
    assert_eq!(reply(host), "done");
}

#[test]
fn a_release_locks_its_stack_until_its_lease_expires() {
    let mut host = shop();
    assert!(begin(&mut host, 1), "{:?}", host.replies);
    for _ in 0..3 {
        host.advance(LEASE.0 / 2);
        assert!(send(&mut host, 1, ReleaseStep::Renew));
    }
    assert!(!begin(&mut host, 2));
    assert!(reply(&host).ends_with("from /shop is in progress"), "{}", reply(&host));
    assert!(host.node.release_warnings(now(host.at).wall).is_empty());

    host.advance(LEASE.0);
    assert!(
        texts(&host.node.release_warnings(now(host.at).wall)).concat().contains("was interrupted")
    );
    assert!(begin(&mut host, 2));
    let first = host.node.releases(STACK).into_iter().find(|release| release.id == 1).unwrap();
    assert_eq!(first.outcome, Some(ReleaseOutcome::Abandoned));
    assert!(host.node.release_warnings(now(host.at).wall).is_empty());
}

#[test]
fn a_stale_client_goes_on_only_until_it_has_a_successor() {
    let mut host = shop();
    assert!(begin(&mut host, 1));
    host.advance(LEASE.0);
    assert!(send(&mut host, 1, ReleaseStep::Renew));
    host.advance(LEASE.0);
    assert!(begin(&mut host, 2));
    assert!(host.node.check_release(STACK, 1, now(host.at).wall).is_err());
    assert!(!send(&mut host, 1, ReleaseStep::Renew) && !succeed(&mut host, 1));
    assert!(succeed(&mut host, 2));
    assert!(!send(&mut host, 1, ReleaseStep::Renew) && !send(&mut host, 2, ReleaseStep::Renew));
}

#[test]
fn a_plan_is_refused_after_another_release() {
    let mut host = shop();
    assert!(begin(&mut host, 1) && succeed(&mut host, 1));
    assert!(!begin_after(&mut host, 2, 0));
    assert!(reply(&host).contains("since the plan was made"), "{}", reply(&host));
}

#[test]
fn a_stack_that_was_deployed_without_a_release_becomes_the_rollback_target() {
    let mut host = shop();
    assert!(begin(&mut host, 1));
    set_image(&mut host, "new");
    assert!(starts_current_spec(&mut host) && succeed(&mut host, 1));
    let history = host.node.release_history(STACK);
    assert_eq!(history.current().map(|release| release.number), Some(2));
    let target = history.rollback_target().unwrap();
    assert_eq!((target.number, target.kind), (1, ReleaseKind::Found));
    let specs = host.node.release_specs(STACK, target.id).unwrap();
    assert_eq!(specs[0]["TaskTemplate"]["ContainerSpec"]["Image"], "good");

    assert!(begin(&mut host, 2));
    assert_eq!(host.node.releases(STACK).len(), 3, "a described stack is not found again");
}

#[test]
fn a_service_that_was_scaled_to_zero_does_not_become_the_rollback_target() {
    let mut host = shop();
    assert!(begin(&mut host, 1) && succeed(&mut host, 1));
    let before = host.node.releases(STACK).len();
    host.update(|spec| spec["Mode"]["Replicated"]["Replicas"] = json!(0));
    assert!(begin(&mut host, 2));
    assert_eq!(host.node.releases(STACK).len(), before + 1);
}

#[test]
fn a_task_that_has_to_move_is_not_ready() {
    let mut host = shop();
    assert!(host.node.progress(SERVICE).unwrap().is_converged());
    host.update(|spec| {
        spec["TaskTemplate"]["Placement"] = json!({ "Constraints": ["node.hostname==other"] });
    });
    let progress = host.node.progress(SERVICE).unwrap();
    assert!(!progress.is_converged(), "{progress:?}");
    assert_eq!(progress.detail, "a task runs on a host that the constraints exclude");
}

#[test]
fn the_history_and_its_specs_are_bounded() {
    let mut host = shop();
    let ids = 1..=MAX_LISTED as u32 + 2;
    for id in ids.clone() {
        assert!(begin(&mut host, id), "{}", reply(&host));
        set_image(&mut host, &format!("web:{id}"));
        assert!(succeed(&mut host, id), "{}", reply(&host));
    }
    let listed = Vec::from_iter(host.node.releases(STACK).iter().map(|release| release.id));
    assert_eq!(listed, Vec::from_iter(ids.clone().skip(2)));
    let kept = Vec::from_iter(ids.filter(|id| host.node.release_specs(STACK, *id).is_some()));
    assert_eq!(kept, listed[MAX_LISTED - KEPT_GOOD..]);
}

#[test]
fn the_history_is_deleted_with_the_last_service() {
    let mut host = shop();
    host.command(Command::CreateService { spec: spec("shop_worker", "good"), auth: None });
    assert!(begin(&mut host, 1) && succeed(&mut host, 1));
    let services = host.node.stack_services(STACK);
    assert_eq!(services.len(), 2);
    for id in services {
        assert!(host.node.release_specs(STACK, 1).is_some());
        host.command(Command::RemoveService { id });
    }
    assert!(host.node.releases(STACK).is_empty() && host.node.release_specs(STACK, 1).is_none());
}

#[test]
fn no_rollback_returns_to_a_spec_that_has_not_converged() {
    let mut web = spec("shop_web", "good");
    web["UpdateConfig"] = json!({ "Monitor": 60_000_000_000_u64 });
    let mut host = Host::new(&web);
    for bad in ["bad", "worse"] {
        set_image(&mut host, bad);
        assert!(starts_current_spec(&mut host), "{bad}");
        host.exit_task(1, 3);
        assert_eq!(host.view().update_status.unwrap().state, "paused", "{bad}");
        // Trying the same spec again clears the status.
        set_image(&mut host, bad);
    }
    host.command(Command::RollbackService { id: SERVICE, version: host.view().version });
    assert_eq!(image(&host), "good");
    assert!(starts_current_spec(&mut host));
    host.command(Command::RollbackService { id: SERVICE, version: host.view().version });
    assert!(reply(&host).contains("does not have a previous spec"), "{}", reply(&host));
    assert_eq!(image(&host), "good");
}

#[test]
fn a_revert_runs_no_predeploy_job() {
    let mut host = shop();
    host.update(|spec| {
        spec["Labels"]["shoal.predeploy"] = json!("migrate");
        spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!("new");
    });
    host.exit_task(JOB_SLOT, 0);
    assert!(starts_current_spec(&mut host));
    revert_to(&mut host, "good");
    assert!(starts_current_spec(&mut host));
    assert_eq!(host.starts.iter().filter(|slot| **slot == Slot::Index(JOB_SLOT)).count(), 1);
}

#[test]
fn only_a_service_that_is_rolled_back_starts_after_a_failed_job() {
    let mut host = shop();
    let mut job = spec("shop_migrate", "new");
    job["Mode"] = json!({ "ReplicatedJob": { "TotalCompletions": 1, "MaxConcurrent": 1 } });
    job["TaskTemplate"]["RestartPolicy"] = json!({ "Condition": "none" });
    host.command(Command::CreateService { spec: job, auth: None });
    host.exit_task(JOB_SLOT, 1);
    host.update(|spec| {
        spec["Labels"]["shoal.after"] = json!("migrate");
        spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!("new");
    });
    assert_eq!(image(&host), "new", "{}", reply(&host));
    assert!(!starts_current_spec(&mut host));
    revert_to(&mut host, "older");
    assert!(starts_current_spec(&mut host));
}

#[test]
fn an_upgrade_waits_for_a_release_until_it_ends() {
    let mut host = shop();
    let work = |host: &Host| host.node.work_in_progress(host.node.snapshot().me, now(host.at).wall);
    assert!(begin(&mut host, 1));
    assert_eq!(work(&host), ["release 2 of stack shop from /shop is in progress"]);
    assert!(succeed(&mut host, 1));
    assert!(work(&host).is_empty());
}

#[test]
fn a_rollback_after_a_change_of_the_replica_count_leaves_the_version() {
    let mut host = shop();
    assert!(begin(&mut host, 1));
    set_image(&mut host, "slow");
    assert!(starts_current_spec(&mut host) && succeed(&mut host, 1));
    let target = |host: &Host| host.node.release_history(STACK).rollback_target().unwrap().number;
    host.update(|spec| spec["Mode"]["Replicated"]["Replicas"] = json!(3));
    assert_eq!(target(&host), 1);
    set_image(&mut host, "edited");
    assert_eq!(target(&host), 2);
}

#[test]
fn a_failed_release_is_a_warning_until_its_changes_are_undone() {
    let mut host = shop();
    assert!(begin(&mut host, 1));
    set_image(&mut host, "new");
    assert!(send(&mut host, 1, ReleaseStep::End { outcome: ReleaseOutcome::Failed }));
    let warnings = |host: &Host| texts(&host.node.release_warnings(now(host.at).wall)).concat();
    let expected = "left the stack partly updated: shop_web differs from release 1";
    assert!(warnings(&host).contains(expected), "{}", warnings(&host));
    revert_to(&mut host, "good");
    assert_eq!(warnings(&host), "");
}

#[test]
fn a_replica_restarts_with_the_old_version_while_the_new_image_is_unavailable() {
    let mut host = shop();
    let old = template_id(&host.view().spec);
    host.cannot_pull = true;
    set_image(&mut host, "lost");
    for _ in 0..2 {
        assert!(!starts_current_spec(&mut host));
        host.exit_task(1, 137);
        assert!(!starts_current_spec(&mut host));
        let is_running = |state| matches!(state, &ContainerState::Running { .. });
        assert!(
            host.engine.values().any(|found| found.template == old && is_running(&found.state))
        );
    }
    host.cannot_pull = false;
    assert!(!(0..4).any(|_| starts_current_spec(&mut host)), "a paused update has gone on");
    host.update(|_| {});
    assert!((0..4).any(|_| starts_current_spec(&mut host)), "a repeated update is not tried");
}

#[test]
fn the_progress_says_when_a_predeploy_job_has_succeeded() {
    let mut host = shop();
    host.update(|spec| {
        spec["Labels"]["shoal.predeploy"] = json!("migrate");
        spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!("new");
    });
    assert!(!host.node.progress(SERVICE).unwrap().has_migrated);
    host.exit_task(JOB_SLOT, 0);
    assert!(starts_current_spec(&mut host));
    assert!(host.node.progress(SERVICE).unwrap().has_migrated);
}

#[test]
fn the_progress_names_the_download_of_a_replacement() {
    let mut web = spec("shop_web", "good");
    web["UpdateConfig"] = json!({ "Order": "start-first" });
    let mut host = Host::new(&web);
    host.slow_engine = Some(Vec::new());
    set_image(&mut host, "large");
    host.advance(1_000);
    let Some((_, RuntimeAction::Start(start))) = host.slow_engine.iter().flatten().next() else {
        panic!("no task is starting");
    };
    let (task, text) = (start.task, "large from h1: 5 of 90 MB".to_owned());
    host.feed(Input::Runtime(RuntimeEvent::Fetching { task, progress: text.clone().into() }));
    host.advance(1_000);
    let progress = host.node.progress(SERVICE).unwrap();
    assert_eq!(
        (progress.detail, progress.downloads),
        (format!("copying the image {text}"), vec![text])
    );
}
