//! Prints the plan of a deploy.

use shoal_compose::Service;
use shoal_wire::v1::{FieldChange, ServiceChange};

use super::bundles;
use super::plan::Plan;
use super::steps::steps_of;
use super::volumes::{AddedVolume, Survey};
use crate::escape;
use crate::exit::Outcome;
use crate::output::{Colour, Palette, print_line, print_wrapped};
use crate::project_ports;

const MAX_LISTED_REPLICAS: usize = 8;

pub(super) fn print(plan: &Plan, volumes: &Survey) -> Outcome {
    volumes.added_volumes(&plan.stack).iter().try_for_each(print_volume)?;
    if let Some(line) = bundles::announce(plan) {
        heading(Colour::Green, &escape::line(&line))?;
    }
    for moved in &plan.bundle.moves {
        print_wrapped("    ", &escape::line(&bundles::describe_move(moved, &volumes.sizes)))?;
    }
    for name in plan.new_networks.keys() {
        heading(Colour::Green, &format!("+ network {name}"))?;
    }
    for (asset, version) in plan.stack.assets.iter().zip(&plan.changes.assets) {
        if version.id.is_none() {
            heading(Colour::Green, &format!("+ {} {}", asset.kind.name(), version.name))?;
        }
    }
    let steps = steps_of(plan);
    let step_of = |name: &str| steps.iter().find(|step| step.name == name);
    for (service, change) in plan.changed() {
        print_service(service, change)?;
        let migrations = step_of(&service.name).into_iter().flat_map(|step| &step.migrations);
        for other in migrations.filter(|name| plan.changed().any(|(one, _)| one.name == **name)) {
            print_wrapped(
                "    ",
                &format!("waits for the migration of {other}, which has the same image"),
            )?;
        }
    }
    for name in &plan.removals {
        heading(Colour::Red, &format!("- service {name}"))?;
        if let Some(step) = step_of(name).filter(|step| !step.successors.is_empty()) {
            let successors = Vec::from_iter(step.successors.iter().cloned()).join(" or ");
            print_wrapped(
                "    ",
                &format!(
                    "stops when {successors} can start, which needs its port or its data. It does not come back if that fails"
                ),
            )?;
            for (service, change) in plan.changed() {
                if change.runs_predeploy && step.successors.contains(&service.name) {
                    print_wrapped(
                        "    ",
                        &format!(
                            "warning: neither service runs during the migration of {}. To avoid that, deploy the migration before the rename",
                            service.name
                        ),
                    )?;
                }
            }
        }
    }
    for closed in &plan.changes.ports {
        heading(Colour::Green, &format!("+ open ports {}", project_ports::describe(closed)))?;
    }
    let kept = plan.cluster.orphans.iter().filter(|name| !plan.removals.contains(name));
    let kept = kept.map(|name| {
        format!("{name} is no longer in the file and keeps running; --prune removes it")
    });
    let of_volumes =
        volumes.warnings(&plan.stack).into_iter().chain(bundles::warnings(&plan.bundle));
    for warning in kept.chain(plan.changes.warnings.iter().cloned()).chain(of_volumes) {
        print_wrapped("warning: ", &escape::line(&warning))?;
    }
    let name = describe_stack(&plan.stack.name, plan.cluster.name.as_deref());
    if plan.is_empty() {
        let unready = plan.cluster.unready();
        return print_line(match unready[..] {
            [] if !plan.changes.ports.is_empty() => {
                format!("Stack {name} is up to date, except for these ports")
            }
            [] => format!("Stack {name} is up to date"),
            _ => format!("Stack {name} is up to date, but not ready: {}", unready.join(", ")),
        });
    }
    let count =
        |list: fn(&ServiceChange) -> usize| plan.changes.services.iter().map(list).sum::<usize>();
    print_line(format!(
        "Stack {name}: {} to create, {} to update, {} to remove, {} unchanged; tasks to restart: {}",
        count(|change| change.version.is_none().into()),
        count(|change| (change.is_changed && change.version.is_some()).into()),
        plan.removals.len(),
        count(|change| (!change.is_changed).into()),
        count(|change| change.restarts.len()),
    ))
}

pub(super) fn describe_stack(stack: &str, cluster: Option<&str>) -> String {
    cluster.map_or_else(|| stack.to_owned(), |cluster| format!("{stack} on cluster {cluster}"))
}

fn heading(colour: Colour, text: &str) -> Outcome {
    print_line(Palette::stdout().paint(colour, text))
}

fn print_volume(AddedVolume { name, data_on, not_checked }: &AddedVolume) -> Outcome {
    let (colour, line) = if !data_on.is_empty() {
        (Colour::Yellow, format!("= volume {name}: has data on {}", list(data_on)))
    } else if not_checked.is_empty() {
        (Colour::Green, format!("+ volume {name}: new"))
    } else {
        (
            Colour::Green,
            format!(
                "+ volume {name}: new, unless it is on {}, which could not be asked",
                list(not_checked)
            ),
        )
    };
    heading(colour, &escape::line(&line))
}

fn print_service(service: &Service, change: &ServiceChange) -> Outcome {
    let is_new = change.version.is_none();
    let (colour, sign) = if is_new { (Colour::Green, '+') } else { (Colour::Yellow, '~') };
    heading(colour, &format!("{sign} service {}", change.name))?;
    // This label repeats the image.
    let fields = change
        .fields
        .iter()
        .filter(|field| field.path != "Labels.com.docker.stack.image" || change.fields.len() == 1);
    // The name of a file's secret or config says that the file is added or removed.
    let fields = fields.filter(|field| {
        !field.path.contains("].File.") || field.old.is_some() && field.new.is_some()
    });
    let mut lines = describe_fields(&service.name, fields.collect());
    for (verb, replicas) in [
        ("starts", &change.starts),
        ("restarts", &change.restarts),
        ("moves", &change.moves),
        ("stops", &change.stops),
        ("rebalancing later moves", &change.rebalanced),
    ] {
        if !replicas.is_empty() {
            lines.push(format!("{verb} {}", list(replicas)));
        }
    }
    lines.extend(change.pending.iter().map(|(reason, replicas)| {
        format!("warning: no host can take {}: {reason}", list(replicas))
    }));
    lines.extend(change.notes.iter().cloned());
    if is_new || change.fields.is_empty() || !change.fields.iter().all(is_routine) {
        lines.extend(service.notes.iter().cloned());
    }
    lines.extend(service.advice.map(str::to_owned));
    lines.extend(change.warnings.iter().map(|warning| format!("warning: {warning}")));
    lines.iter().try_for_each(|line| print_wrapped("    ", &escape::line(line)))
}

/// Whether a change is of the daily kind, whose plan need not repeat how the service differs from Compose.
fn is_routine(FieldChange { path, old, new }: &FieldChange) -> bool {
    let is_replaced = old.is_some() && new.is_some();
    path.starts_with("TaskTemplate.ContainerSpec.Env.")
        || is_replaced
            && [".Image", ".image", ".SecretName", ".ConfigName"]
                .iter()
                .any(|end| path.ends_with(end))
}

/// The labels that `x-shoal.domain` expands to get one line, because their values are hidden, and the service's notes name the domains.
fn describe_fields(service: &str, mut fields: Vec<&FieldChange>) -> Vec<String> {
    let is_generated = |field: &FieldChange| {
        let route = field.path.strip_prefix("Labels.traefik.http.");
        let name = route.and_then(|route| route.split('.').nth(1)?.strip_prefix(service));
        name.is_some_and(|suffix| suffix.starts_with('-'))
    };
    let mut summary = None;
    if fields.iter().any(|field| is_generated(field)) {
        let is_switch = |field: &FieldChange| field.path == "Labels.traefik.enable";
        summary = Some(match fields.iter().find(|field| is_switch(field)) {
            Some(FieldChange { old: None, .. }) => "gets routes",
            Some(FieldChange { new: None, .. }) => "loses its routes",
            _ => "changes its routes",
        });
        fields.retain(|field| !is_generated(field) && !is_switch(field));
    }
    fields.into_iter().map(describe_field).chain(summary.map(str::to_owned)).collect()
}

fn describe_field(FieldChange { path, old, new }: &FieldChange) -> String {
    let path =
        path.trim_start_matches("TaskTemplate.").replace("ContainerSpec.Labels", "ContainerLabels");
    let [old, new] = [old, new].map(|value| {
        let value = value.as_deref().unwrap_or("(none)");
        if let (true, Ok(mode)) = (path.ends_with(".Mode"), value.parse::<u32>()) {
            return format!("{mode:04o}");
        }
        shorten_digest(value)
    });
    format!("{}: {old} -> {new}", path.trim_start_matches("ContainerSpec."))
}

pub(super) fn shorten_digest(image: &str) -> String {
    let parts = image.split_once("@sha256:");
    parts.map_or_else(|| image.to_owned(), |(tag, digest)| format!("{tag}@{digest:.12}"))
}

fn list(replicas: &[String]) -> String {
    match replicas.split_at(replicas.len().min(MAX_LISTED_REPLICAS)) {
        (all, []) => all.join(", "),
        (first, others) => format!("{} and {} more", first.join(", "), others.len()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_labels_of_a_domain_take_one_line() {
        let fields = [
            "Labels.team",
            "Labels.traefik.enable",
            "Labels.traefik.http.routers.shop_web-1.rule",
            "Labels.traefik.http.middlewares.shop_web-https.redirectscheme.scheme",
        ]
        .map(|path| FieldChange {
            path: path.into(),
            old: None,
            new: Some("(hidden)".into()),
        });
        let describe = |service| describe_fields(service, fields.iter().collect());
        assert_eq!(describe("shop_web"), ["Labels.team: (none) -> (hidden)", "gets routes"]);
        assert_eq!(describe("shop_api").len(), fields.len());
    }
}
