//! `shoal node`: lists members and changes their settings.

use std::cell::Cell;
use std::net::SocketAddr;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use serde_json::{Value, json};
use shoal_model::drain_labels::{DRAIN_LABEL, QUEUED, WINDOW_LABEL, Window};
use shoal_model::units::format_size;
use shoal_wire::v1::{Member, MemberPath};

use crate::client::docker::{Receipt, parse};
use crate::client::{Client, Filters, url_encode};
use crate::exit::{Failure, Outcome};
use crate::host::{Failover, Selection};
use crate::output::{self, Colour, Palette, cores, print_line, short_id};
use crate::service::{FormatFlag, label, print_tasks, timeout, try_each, value_name};
use crate::{age, escape, hosts, maintenance, previous, prompt, trust};

/// Maximum attempts of an update that conflicts with concurrent updates.
const MAX_ATTEMPTS: usize = 5;

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum NodeCommand {
    /// List nodes with their state and its reason
    #[command(alias = "list")]
    Ls {
        #[command(flatten)]
        format: FormatFlag,
        /// Show how this node reaches each of the others, and the round-trip times
        #[arg(long)]
        paths: bool,
        /// List the automatically provisioned hosts, and the reason for each
        #[arg(long, conflicts_with = "paths")]
        provisioned: bool,
    },
    #[command(flatten)]
    Setup(hosts::SetupCommand),
    #[command(flatten)]
    Member(MemberCommand),
}

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum MemberCommand {
    /// Show nodes in detail, as JSON
    Inspect {
        /// Names, ids, id prefixes or `self`
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<String>,
    },
    /// Set labels, role or availability
    Update(UpdateFlags),
    /// Move all tasks and replicated volumes off a node, and schedule no new ones on it
    Drain(DrainFlags),
    /// Hand over this host's replicated volumes before a shutdown. Under systemd this happens automatically
    Handover {
        /// Stop waiting after this long, with exit code 3
        #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = timeout)]
        timeout: Duration,
    },
    /// Remove nodes that are down or have left; their keys are rejected from then on
    #[command(alias = "remove")]
    Rm(RemoveFlags),
    /// Admit pending hosts, which joined with a token that had already been replaced
    Approve {
        /// Names, ids or id prefixes
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<String>,
    },
    /// List the tasks on nodes
    Ps(PsFlags),
}

impl MemberCommand {
    /// `self` must not come to mean another host.
    fn failover(&self) -> Failover {
        let nodes: &[String] = match self {
            Self::Handover { .. } => return Failover::Never,
            Self::Update(flags) => std::slice::from_ref(&flags.node),
            Self::Inspect { nodes }
            | Self::Approve { nodes }
            | Self::Drain(DrainFlags { nodes, .. })
            | Self::Rm(RemoveFlags { nodes, .. })
            | Self::Ps(PsFlags { nodes, .. }) => nodes,
        };
        if nodes.iter().any(|node| node == "self") { Failover::Never } else { Failover::AtStart }
    }
}

#[derive(Args, Clone, Debug)]
pub(crate) struct RemoveFlags {
    /// Also remove a running node, without handing over its replicas and volumes
    #[arg(short, long)]
    force: bool,
    /// Exit with 3 if a member has not confirmed the removal
    #[arg(long, hide = true)]
    revoke: bool,
    /// Remove a node even if members behind NAT need it to reach the others
    #[arg(long)]
    allow_partition: bool,
    /// Do not ask if the nodes have the only or the newest data of a volume
    #[arg(short, long)]
    yes: bool,
    /// Names, ids or id prefixes
    #[arg(required = true, value_name = "NODE")]
    nodes: Vec<String>,
}

#[derive(Args, Clone, Debug)]
#[command(after_help = "Afterwards: shoal node update --availability active NODE")]
pub(crate) struct DrainFlags {
    /// Wait until the host is safe to reboot
    #[arg(long)]
    wait: bool,
    /// Stop waiting after this long, with exit code 3; the node stays drained
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = timeout, requires = "wait")]
    timeout: Duration,
    /// Only queue the nodes. Each drains itself when all other members are up and active, and its replicas fit on them
    #[arg(long)]
    in_turn: bool,
    /// Begin a turn only in this window in UTC, such as 'Sat,Sun 02:00-04:00'
    #[arg(long, requires = "in_turn", value_parser = window)]
    window: Option<String>,
    /// Name, id, id prefix or `self`. With --in-turn and without --wait, there can be several
    #[arg(value_name = "NODE", required = true)]
    nodes: Vec<String>,
}

fn window(text: &str) -> Result<String, String> {
    Window::parse(text).map(|_| text.to_owned())
}

#[derive(Args, Clone, Debug)]
pub(crate) struct PsFlags {
    #[command(flatten)]
    format: FormatFlag,
    /// Do not truncate ids and errors
    #[arg(long)]
    no_trunc: bool,
    /// Names, ids, id prefixes or `self`
    #[arg(value_name = "NODE", default_value = "self")]
    nodes: Vec<String>,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct UpdateFlags {
    /// `drain` moves replicas off the node, `pause` only stops scheduling new ones
    #[arg(long, value_enum)]
    availability: Option<Availability>,
    /// Used only by constraints on node.role; every node accepts commands regardless of its role
    #[arg(long, value_enum)]
    role: Option<Role>,
    /// Add or change a node label
    #[arg(long, value_name = "KEY=VALUE", value_parser = label)]
    label_add: Vec<(String, String)>,
    /// Remove a node label
    #[arg(long, value_name = "KEY")]
    label_rm: Vec<String>,
    /// Name, id, id prefix or `self`
    #[arg(value_name = "NODE")]
    node: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Availability {
    Active,
    Pause,
    Drain,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Role {
    Manager,
    Worker,
}

pub(crate) async fn run(selection: &Selection, command: NodeCommand) -> Outcome {
    match command {
        NodeCommand::Ls { format, provisioned: true, .. } => {
            hosts::list_provisioned(&selection.connect(Failover::AtStart).await?, format).await
        }
        NodeCommand::Ls { format, paths: true, .. } => {
            let paths = selection.connect(Failover::Never).await?.get("/shoal/v1/paths").await?;
            output::show(format.format, paths, path_table)
        }
        NodeCommand::Ls { format, .. } => {
            let members =
                selection.connect(Failover::AtStart).await?.get("/shoal/v1/members").await?;
            output::show(format.format, members, |members: Vec<_>| table(&members, &[]))
        }
        NodeCommand::Setup(command) => hosts::run(selection, command).await,
        NodeCommand::Member(command) => {
            run_for_members(&selection.connect(command.failover()).await?, command).await
        }
    }
}

async fn run_for_members(client: &Client, command: MemberCommand) -> Outcome {
    match command {
        MemberCommand::Inspect { nodes } => inspect(client, &nodes).await,
        MemberCommand::Update(flags) => update(client, &flags).await,
        MemberCommand::Drain(flags) => drain(client, &flags).await,
        MemberCommand::Handover { timeout } => maintenance::prepare_shutdown(client, timeout).await,
        MemberCommand::Rm(flags) => remove(client, &flags).await,
        MemberCommand::Approve { nodes } => {
            try_each(&nodes, async |node: &String| {
                let path = format!("/shoal/v1/members/{}/approve", url_encode(node));
                client.post(&path, &json!({})).await?;
                print_line(node)
            })
            .await
        }
        MemberCommand::Ps(flags) => {
            let tasks = client.tasks(&Filters::by("node", &flags.nodes)).await?;
            print_tasks(client, tasks, flags.format.format, flags.no_trunc, false).await
        }
    }
}

/// Asks before the cluster gives up data that only these nodes have.
async fn confirm_losses(client: &Client, nodes: &[String]) -> Outcome {
    let path = format!("/shoal/v1/removal-losses?{}", Filters::by("node", nodes));
    let losses: Vec<String> = client.get_as(&path).await?;
    if losses.is_empty() {
        return Ok(());
    }
    output::note("A removed host cannot return with its data:");
    losses.iter().for_each(|loss| output::note(format!("- {}", escape::line(loss))));
    output::note(
        "To keep that data, run `shoal node drain --wait` or `shoal volume export` while the host is up.",
    );
    prompt::confirm(client, "Give up this data?", "nothing was removed", "--yes").await
}

async fn remove(client: &Client, flags: &RemoveFlags) -> Outcome {
    let RemoveFlags { force, revoke, allow_partition, yes, ref nodes } = *flags;
    if !yes {
        confirm_losses(client, nodes).await?;
    }
    let rotated = Cell::new(false);
    let outcome = try_each(nodes, async |node: &String| {
        let path = format!(
            "/nodes/{}?force={force}&allow_partition={allow_partition}&{}",
            url_encode(node),
            previous::ROTATE_TOKEN_PARAMETER
        );
        let receipt: Receipt = parse(&client.delete(&path).await?);
        for warning in &receipt.warnings {
            output::note(format!("warning: {warning}"));
        }
        rotated.set(receipt.revoked || rotated.get());
        print_line(node)
    })
    .await;
    // The advice also holds if only some of the nodes were removed.
    if !rotated.get() {
        return outcome;
    }
    output::note(
        "The join token was rotated. The removed host could read every secret: replace them if you do not trust its disk.",
    );
    match (outcome, trust::confirm_revocation(client).await) {
        // A removal succeeds while other members are down.
        (outcome, Err(unconfirmed)) if !revoke => {
            output::note(format!("warning: {}", unconfirmed.message));
            outcome
        }
        (Err(failure), Err(unconfirmed)) => Err(failure.with_state(unconfirmed.message)),
        (outcome, confirmed) => outcome.and(confirmed),
    }
}

/// Prints the members as a table, without the `hidden` columns. `*` marks the responding node.
pub(crate) fn table(members: &[Member], hidden: &[&str]) -> Outcome {
    let mut members: Vec<&Member> = members.iter().collect();
    members.sort_by(|a, b| (&a.name, &a.id).cmp(&(&b.name, &b.id)));
    let headers = [
        "ID",
        "NAME",
        "STATE",
        "AVAILABILITY",
        "REPLICAS",
        "FREE",
        "ADDRESS",
        "ZONE",
        "POOL",
        "ENGINE",
        "REASON",
    ];
    let has_pools = members.iter().any(|member| member.pool.is_some());
    let hidden: Vec<&str> = hidden.iter().copied().chain((!has_pools).then_some("POOL")).collect();
    let shown = |row: Vec<String>| -> Vec<String> {
        let cells = row.into_iter().zip(headers).filter(|(_, header)| !hidden.contains(header));
        cells.map(|(cell, _)| cell).collect()
    };
    let titles: Vec<&str> = headers.into_iter().filter(|header| !hidden.contains(header)).collect();
    output::table(&titles, &members.into_iter().map(row).map(shown).collect::<Vec<_>>())
}

fn row(member: &Member) -> Vec<String> {
    let (state, since) = (member.state.as_str(), age::elapsed(&member.since));
    let colour = match state {
        "alive" => Colour::Green,
        "down" => Colour::Red,
        "left" => Colour::Blue,
        _ => Colour::Yellow,
    };
    let reserved = member.reserved.unwrap_or_default();
    let free = member.capacity.map(|capacity| {
        let cpu = cores(capacity.cpu_milli.saturating_sub(reserved.cpu_milli));
        format!(
            "{cpu} cores, {}",
            format_size(capacity.memory_bytes.saturating_sub(reserved.memory_bytes))
        )
    });
    let engine =
        member.engine.as_ref().map(|engine| match (&member.runtime, &member.engine_version) {
            _ if engine.state == "unavailable" => engine.state.clone(),
            (Some(runtime), Some(version)) => format!("{runtime} {version}").trim_end().to_owned(),
            _ => String::new(),
        });
    let engine_reason = member.engine.as_ref().and_then(|engine| engine.reason.as_deref());
    let reasons = [
        Some(member.reason.clone()).filter(|reason| !reason.is_empty()),
        engine_reason
            .filter(|reason| !member.reason.contains(*reason))
            .map(|reason| format!("engine: {reason}")),
        member.initial_sync.then(|| "initial sync".to_owned()),
        member.leaving.then(|| "leaving".to_owned()),
    ];
    vec![
        short_id(&member.id) + if member.is_me { " *" } else { "" },
        member.name.clone(),
        Palette::stdout().paint(colour, &format!("{state} {since}")),
        member.availability.clone(),
        // The last replica count of a node that is gone is stale.
        if matches!(state, "down" | "left" | "pending") {
            "-".to_owned()
        } else {
            member.replicas.to_string()
        },
        free.unwrap_or_default(),
        member.addr.clone(),
        member.zone.clone().unwrap_or_default(),
        member.pool.clone().unwrap_or_default(),
        engine.unwrap_or_default(),
        reasons.into_iter().flatten().collect::<Vec<_>>().join("; "),
    ]
}

/// The members whose packets do not come from their advertised IP address.
pub(crate) async fn list_behind_nat(client: &Client) -> Result<Vec<MemberPath>, Failure> {
    let mut members: Vec<MemberPath> = client.get_as("/shoal/v1/paths").await?;
    let ip = |address: &str| address.parse::<SocketAddr>().ok().map(|address| address.ip());
    members
        .retain(|member| member.nat && member.observed.as_deref().and_then(ip) != ip(&member.addr));
    Ok(members)
}

fn path_table(mut members: Vec<MemberPath>) -> Outcome {
    members.sort_by(|one, other| (&one.name, &one.id).cmp(&(&other.name, &other.id)));
    let row = |member: MemberPath| {
        let path = match member.relay {
            Some(relay) => format!("via {relay}"),
            None if member.nat && member.path == "direct" => "direct (NAT)".to_owned(),
            None => member.path,
        };
        let round_trip = member
            .round_trip_us
            .map(|micros| format!("{}.{} ms", micros / 1_000, micros % 1_000 / 100));
        vec![
            short_id(&member.id),
            member.name,
            path,
            member.addr,
            member.observed.unwrap_or_default(),
            round_trip.unwrap_or_default(),
        ]
    };
    let titles = ["ID", "NAME", "PATH", "ADDRESS", "SEEN AT", "ROUND TRIP"];
    output::table(&titles, &Vec::from_iter(members.into_iter().map(row)))
}

async fn inspect(client: &Client, nodes: &[String]) -> Outcome {
    let mut all = Vec::new();
    for node in nodes {
        let docker = client.node(node).await?;
        let id = &docker.id;
        let mut member = client.get(&format!("/shoal/v1/members/{id}")).await?;
        // Include Docker's node object alongside shoal's own fields.
        member["docker"] = json!(docker);
        all.push(member);
    }
    output::json(&Value::Array(all))
}

async fn update(client: &Client, flags: &UpdateFlags) -> Outcome {
    if flags.availability.is_none()
        && flags.role.is_none()
        && flags.label_add.is_empty()
        && flags.label_rm.is_empty()
    {
        return Err(Failure::usage(
            "nothing to change: specify --availability, --role, --label-add or --label-rm",
        ));
    }
    edit(client, &flags.node, |spec| change(spec, flags)).await?;
    print_line(&flags.node)
}

async fn drain(client: &Client, flags: &DrainFlags) -> Outcome {
    if flags.nodes.len() > 1 && (flags.wait || !flags.in_turn) {
        return Err(Failure::usage("several nodes need --in-turn, and cannot be used with --wait"));
    }
    let change = |spec: &mut Value| {
        if !flags.in_turn {
            return spec["Availability"] = json!("drain");
        }
        // A script that is run again must not queue a host whose turn has come.
        if spec["Availability"] == "drain" {
            return;
        }
        let mut labels = spec["Labels"].as_object().cloned().unwrap_or_default();
        labels.remove(WINDOW_LABEL);
        labels.insert(DRAIN_LABEL.to_owned(), json!(QUEUED));
        labels.extend(flags.window.iter().map(|window| (WINDOW_LABEL.to_owned(), json!(window))));
        spec["Labels"] = Value::Object(labels);
    };
    try_each(&flags.nodes, async |node: &String| {
        let id = edit(client, node, change).await?;
        if !flags.wait {
            if !flags.in_turn {
                maintenance::report_staying_members(client, &id).await;
            }
            return print_line(node);
        }
        wait_until_drained(client, node, &id, flags).await
    })
    .await
}

/// The way back is also printed before each wait, because Ctrl-C ends the process without a message.
async fn wait_until_drained(client: &Client, node: &str, id: &str, flags: &DrainFlags) -> Outcome {
    let name = if node == "self" { "this host" } else { node };
    if flags.in_turn {
        let queued = format!(
            "Even without this command, {name} drains itself in its turn, and then holds up the queue until it is made active. To leave the queue, run `shoal node update --label-rm {DRAIN_LABEL} --availability active {node}`"
        );
        output::note(&queued);
        let turn = maintenance::wait_for_turn(client, id, name, flags.timeout).await;
        turn.map_err(|failure| failure.with_state(queued))?;
    }
    let drained =
        format!("The drain of {name} lasts until `shoal node update --availability active {node}`");
    output::note(&drained);
    let safe = maintenance::wait_for_drain(client, id, name, flags.timeout).await;
    safe.map_err(|failure| failure.with_state(drained))
}

/// Changes a node's spec, and returns its id.
async fn edit(client: &Client, name: &str, change: impl Fn(&mut Value)) -> Result<String, Failure> {
    let mut tries = MAX_ATTEMPTS;
    loop {
        let node = client.node(name).await?;
        let mut spec = node.spec.clone();
        change(&mut spec);
        let (id, version) = (node.id.clone(), node.version.index);
        match client.post(&format!("/nodes/{id}/update?version={version}"), &spec).await {
            Ok(_) => return Ok(id),
            Err(error) if error.is_out_of_sequence() && tries > 1 => tries -= 1,
            Err(error) => return Err(error.into()),
        }
    }
}

fn change(spec: &mut Value, flags: &UpdateFlags) {
    if let Some(availability) = &flags.availability {
        spec["Availability"] = json!(value_name(availability));
    }
    if let Some(role) = &flags.role {
        spec["Role"] = json!(value_name(role));
    }
    let mut labels = spec["Labels"].as_object().cloned().unwrap_or_default();
    labels.retain(|key, _| !flags.label_rm.contains(key));
    labels.extend(flags.label_add.iter().map(|(key, value)| (key.clone(), json!(value))));
    spec["Labels"] = Value::Object(labels);
}
