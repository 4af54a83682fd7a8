//! The parts of `shoal backup run --stack` that tell whether the stack's backups are complete, and of one moment.

use std::time::{Duration, Instant};

use shoal_compose::data::{is_replicated, written_mounts};
use shoal_model::io::backups::MISSING_SERIES_PREFIX;
use shoal_model::spec::schema::SubmittedSpec;
use shoal_wire::v1::{BackupSeries, UncoveredVolume, Volume};

use super::schedule::CLUSTER_SERIES;
use crate::client::Client;
use crate::client::docker::Service;
use crate::exit::{Failure, Outcome};
use crate::output::note;
use crate::stacks;

const DUMP_SERIES_PREFIX: &str = "dump/";
const WRITER_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Refuses an unknown stack, and lists its volumes without backups.
pub(super) async fn check(client: &Client, stack: &str) -> Outcome {
    let services = client.services_of(stack).await?;
    if services.is_empty() {
        return Err(Failure::failed(format!(
            "stack {stack} has no services: see `shoal stack ls`"
        )));
    }
    wait_for_writers(client, stack).await?;
    let volumes: Vec<UncoveredVolume> = client.get_as("/shoal/v1/uncovered-volumes").await?;
    for UncoveredVolume { name, services: users, reason } in volumes {
        if services.iter().any(|service| users.iter().any(|user| user == service.name())) {
            note(format!("{name} is not backed up: {reason}"));
        }
    }
    Ok(())
}

/// A volume has no series until its writer is recorded. That follows a moment after a running service has begun to replicate it, as
/// at the end of an adoption.
async fn wait_for_writers(client: &Client, stack: &str) -> Outcome {
    let deadline = Instant::now() + WRITER_TIMEOUT;
    loop {
        let (services, _) = stacks::split_off(&client.services_with_counts().await?, stack);
        let running = services.iter().filter(|service| service.counts.running_tasks > 0);
        let volumes: Vec<Volume> = client.get_as("/shoal/v1/volumes").await?;
        let Some(name) =
            running.map(Service::fields).find_map(|spec| find_unlisted(&spec, &volumes))
        else {
            return Ok(());
        };
        if Instant::now() >= deadline {
            return Err(Failure::failed(format!(
                "volume {name} has no writer yet, so it cannot be backed up: see `shoal status`"
            )));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// A volume that the service replicates, but that the cluster does not list. That of a template has another name.
fn find_unlisted(spec: &SubmittedSpec, volumes: &[Volume]) -> Option<String> {
    let mounts = written_mounts(spec).filter(|mount| mount.kind == "volume");
    let mut names = mounts.map(|mount| &mount.source).filter(|name| !name.contains("{{"));
    let is_listed = |name: &str| volumes.iter().any(|volume| volume.name == name);
    names.find(|name| is_replicated(spec, name) && !is_listed(name)).cloned()
}

/// Returns a warning for each target that gets none of the stack's data, or gets it from several moments. `results` has the
/// series of the stack, and those of the cluster state.
pub(super) fn list_warnings(
    stack: &str,
    targets: &[String],
    results: &[BackupSeries],
) -> Vec<String> {
    let mut warnings = Vec::new();
    for target in targets {
        let own = results.iter().filter(|one| one.target == *target && is_of_stack(one));
        let mut names = Vec::from_iter(own.map(|one| one.series.as_str()));
        if names.is_empty() {
            warnings.push(format!("warning: {target} gets no data of stack {stack}"));
        }
        // No restore loads a dump together with the volumes.
        names.retain(|name| {
            !name.starts_with(DUMP_SERIES_PREFIX) && !name.starts_with(MISSING_SERIES_PREFIX)
        });
        if names.len() > 1 {
            warnings.push(format!(
                "warning: the backups of stack {stack} on {target} are from different moments, because its data is not in one bundle: {}",
                names.join(" and ")
            ));
        }
    }
    warnings
}

/// Fails if only the cluster state was backed up, so that a script does not rely on a backup that has none of the data.
pub(super) fn check_has_data(stack: &str, results: &[BackupSeries]) -> Outcome {
    if results.iter().any(is_of_stack) {
        return Ok(());
    }
    Err(Failure::failed(format!(
        "no data of stack {stack} was backed up, because it has no volume or dump for these targets: see `shoal backup status`"
    )))
}

fn is_of_stack(result: &BackupSeries) -> bool {
    result.series != CLUSTER_SERIES
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of warnings, and whether the command may succeed.
    fn judge(series: &[&str]) -> (usize, bool) {
        let results = Vec::from_iter(series.iter().map(|name| BackupSeries {
            target: "nas".into(),
            series: (*name).into(),
            ..BackupSeries::default()
        }));
        let warnings = list_warnings("shop", &["nas".to_owned()], &results);
        (warnings.len(), check_has_data("shop", &results).is_ok())
    }

    #[test]
    fn a_dump_is_data_but_not_another_moment() {
        assert_eq!(judge(&["cluster", "volume/files,rows", "dump/db.1"]), (0, true));
        assert_eq!(judge(&["cluster", "dump/db.1"]), (0, true));
        assert_eq!(judge(&["cluster", "volume/files", "pinned/db"]), (1, true));
    }

    #[test]
    fn only_a_replicated_volume_without_a_writer_is_awaited() {
        let mount = |name| serde_json::json!({"Type": "volume", "Source": name, "Target": "/d"});
        let spec = SubmittedSpec::of(&serde_json::json!({
            "Labels": {"shoal.copies.rows": "1"},
            "TaskTemplate": {"ContainerSpec": {"Mounts": [mount("cache"), mount("rows")]}},
        }));
        assert_eq!(find_unlisted(&spec, &[]).as_deref(), Some("rows"));
        assert_eq!(
            find_unlisted(&spec, &[Volume { name: "rows".into(), ..Volume::default() }]),
            None
        );
    }

    #[test]
    fn the_cluster_state_alone_is_no_backup_of_a_stack() {
        assert_eq!(judge(&["cluster"]), (1, false));
    }
}
