//! `shoal service ls`

use clap::Args;
use serde_json::{Value, json};

use super::FormatFlag;
use crate::client::Client;
use crate::client::docker::{Document, Port, Service, TaskCounts};
use crate::exit::Outcome;
use crate::json::non_empty;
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
    let mut services = client.services_with_counts().await?;
    services.sort_by(|a, b| a.name().cmp(b.name()));
    if flags.quiet {
        return services.iter().try_for_each(|service| output::print_line(short_id(&service.id)));
    }
    if flags.format.format == Format::Json {
        return output::json(&services.iter().map(as_json).collect());
    }
    let palette = Palette::stdout();
    let rows: Vec<Vec<String>> = services.iter().map(|service| row(service, palette)).collect();
    output::table(&["ID", "NAME", "MODE", "REPLICAS", "IMAGE", "PORTS"], &rows)
}

/// Returns a job's completed and total slot counts.
fn job_counts(service: &Service) -> (u64, u64) {
    let done = service.counts.completed_tasks;
    (done, service.fields().mode.count().unwrap_or(done + service.counts.desired_tasks))
}

fn completed(service: &Service) -> String {
    let (done, all) = job_counts(service);
    if service.job_status.is_some() { format!(" ({done}/{all} completed)") } else { String::new() }
}

/// An image's name for a table. The digest stays if there is no tag to identify the image.
pub(super) fn without_digest(image: &str) -> &str {
    let has_tag = |name: &&str| name.rsplit('/').next().is_some_and(|last| last.contains(':'));
    image.split('@').next().filter(has_tag).unwrap_or(image)
}

fn row(service: &Service, palette: Palette) -> Vec<String> {
    let spec = service.fields();
    let TaskCounts { running_tasks: running, desired_tasks: desired, .. } = service.counts;
    let is_complete = match (service.job_status.is_some(), job_counts(service)) {
        (true, (done, all)) => done == all,
        (false, _) => running == desired,
    };
    let colour = if is_complete { Colour::Green } else { Colour::Yellow };
    vec![
        short_id(&service.id),
        service.name().to_owned(),
        spec.mode.kind().name().to_owned(),
        palette.paint(colour, &format!("{running}/{desired}{}", completed(service))),
        without_digest(&spec.container().image).to_owned(),
        ports(&service.ports()),
    ]
}

pub(super) fn ports(ports: &[Document<Port>]) -> String {
    let format_port = |port: &Document<Port>| {
        let Port { host_ip, protocol, target_port: target, published_port } = &**port;
        let address = host_ip.as_deref().unwrap_or("*");
        match published_port {
            0 => format!("{address}:any->{target}/{protocol}"),
            published => format!("{address}:{published}->{target}/{protocol}"),
        }
    };
    Vec::from_iter(ports.iter().map(format_port)).join(", ")
}

fn as_json(service: &Service) -> Value {
    let spec = service.fields();
    let TaskCounts { running_tasks: running, desired_tasks: desired, .. } = service.counts;
    json!({
        "id": non_empty(&service.id),
        "name": spec.name,
        "mode": spec.mode.kind().name(),
        "running": running,
        "desired": desired,
        "completed": service.job_status.is_some().then(|| job_counts(service).0),
        "image": spec.container().image,
        "ports": service.ports(),
        "update": service.update_status,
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
