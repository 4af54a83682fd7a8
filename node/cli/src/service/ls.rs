//! `shoal service ls`

use clap::Args;
use serde_json::{Value, json};
use shoal_model::collections::IndirectSort;

use super::FormatFlag;
use crate::client::Client;
use crate::exit::Outcome;
use crate::json::{items, service_name, service_spec, text};
use crate::output::{self, Colour, Format, Palette, short_id};

#[derive(Args, Clone, Debug)]
pub(crate) struct LsFlags {
    #[command(flatten)]
    format: FormatFlag,
    /// Print ids only
    #[arg(long, short = 'q')]
    quiet: bool,
}

pub(super) async fn run(client: &Client, flags: &LsFlags) -> Outcome {
    let mut services =
        client.get("/services?status=true").await?.as_array().cloned().unwrap_or_default();
    services.sort_indirect_by(|a, b| service_name(a).cmp(service_name(b)));
    if flags.quiet {
        return services
            .iter()
            .try_for_each(|service| output::print_line(short_id(text(&service["ID"]))));
    }
    if flags.format.format == Format::Json {
        return output::json(&services.iter().map(as_json).collect());
    }
    let palette = Palette::stdout();
    let rows: Vec<Vec<String>> = services.iter().map(|service| row(service, palette)).collect();
    output::table(&["ID", "NAME", "MODE", "REPLICAS", "IMAGE", "PORTS"], &rows)
}

fn counts(service: &Value) -> (u64, u64) {
    let status = &service["ServiceStatus"];
    (
        status["RunningTasks"].as_u64().unwrap_or_default(),
        status["DesiredTasks"].as_u64().unwrap_or_default(),
    )
}

fn is_job(service: &Value) -> bool {
    !service["JobStatus"].is_null()
}

/// Returns a job's completed and total slot counts.
fn job_counts(service: &Value) -> (u64, u64) {
    let status = &service["ServiceStatus"];
    let done = status["CompletedTasks"].as_u64().unwrap_or_default();
    (done, service_spec(service).mode.count().unwrap_or(done + counts(service).1))
}

fn completed(service: &Value) -> String {
    let (done, all) = job_counts(service);
    if is_job(service) { format!(" ({done}/{all} completed)") } else { String::new() }
}

/// An image's name for a table. The digest stays if there is no tag to identify the image.
pub(super) fn without_digest(image: &str) -> &str {
    let has_tag = |name: &&str| name.rsplit('/').next().is_some_and(|last| last.contains(':'));
    image.split('@').next().filter(has_tag).unwrap_or(image)
}

fn row(service: &Value, palette: Palette) -> Vec<String> {
    let spec = service_spec(service);
    let (running, desired) = counts(service);
    let is_complete = match (is_job(service), job_counts(service)) {
        (true, (done, all)) => done == all,
        (false, _) => running == desired,
    };
    let colour = if is_complete { Colour::Green } else { Colour::Yellow };
    vec![
        short_id(text(&service["ID"])),
        service_name(service).to_owned(),
        spec.mode.kind().name().to_owned(),
        palette.paint(colour, &format!("{running}/{desired}{}", completed(service))),
        without_digest(&spec.container().image).to_owned(),
        ports(&published_ports(service)),
    ]
}

/// The ports on all addresses, and then the private ones.
pub(super) fn published_ports(service: &Value) -> Value {
    let endpoint = &service["Endpoint"];
    items(&endpoint["Ports"]).chain(items(&endpoint["PrivatePorts"])).cloned().collect()
}

pub(super) fn ports(ports: &Value) -> String {
    let format_port = |port: &Value| {
        let published = port["PublishedPort"].as_u64().unwrap_or_default();
        let (target, protocol) = (&port["TargetPort"], text(&port["Protocol"]));
        let address = port["HostIP"].as_str().unwrap_or("*");
        if published == 0 {
            format!("{address}:any->{target}/{protocol}")
        } else {
            format!("{address}:{published}->{target}/{protocol}")
        }
    };
    let all: Vec<String> = items(ports).map(format_port).collect();
    all.join(", ")
}

fn as_json(service: &Value) -> Value {
    let spec = service_spec(service);
    let (running, desired) = counts(service);
    json!({
        "id": service["ID"],
        "name": spec.name,
        "mode": spec.mode.kind().name(),
        "running": running,
        "desired": desired,
        "completed": is_job(service).then(|| job_counts(service).0),
        "image": spec.container().image,
        "ports": published_ports(service),
        "update": service["UpdateStatus"],
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_digest_is_hidden_only_behind_a_tag() {
        assert_eq!(without_digest("h:5000/web:1@sha256:00"), "h:5000/web:1");
        assert_eq!(without_digest("h:5000/web@sha256:00"), "h:5000/web@sha256:00");
    }
}
