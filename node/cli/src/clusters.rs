//! `shoal cluster`: names a cluster, lists the [contexts](crate::contexts) of this machine, and selects the default.

use clap::Subcommand;
use serde::Serialize;
use serde_json::json;
use shoal_wire::v1::{ClusterIdentity, NewClusterName, WhoAmI, check_cluster_name};

use crate::client::{Client, Endpoint, Roster};
use crate::contexts::{self, UNNAMED};
use crate::exit::{Failure, Outcome};
use crate::host::{self, Failover, Selection};
use crate::output::{self, Format, note, print_line};
use crate::rosters::RosterFile;
use crate::service::FormatFlag;

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum ClusterCommand {
    /// List the clusters that this machine has logged in to, as they were last seen
    #[command(alias = "list")]
    Ls(FormatFlag),
    /// Select the cluster for commands without --context and --host
    Use {
        /// A context from `shoal cluster ls`
        #[arg(value_name = "CONTEXT")]
        name: String,
    },
    /// Store a name in the cluster, which a project can require with `x-shoal: {cluster: NAME}`
    Name {
        /// Such as production. Over ssh, this machine also gets a context of that name
        #[arg(value_parser = parse_name)]
        name: String,
        /// Replace the name that the cluster has
        #[arg(long)]
        force: bool,
    },
}

pub(crate) fn parse_name(text: &str) -> Result<String, String> {
    check_cluster_name(text).map(|()| text.to_owned())
}

pub(crate) async fn run(selection: &Selection, command: ClusterCommand) -> Outcome {
    match command {
        ClusterCommand::Ls(flags) => list(flags.format),
        ClusterCommand::Use { name } => select(&name),
        ClusterCommand::Name { name, force } => set_name(selection, name, force).await,
    }
}

pub(crate) async fn read_identity(client: &Client) -> Result<ClusterIdentity, Failure> {
    Ok(client.get_as::<WhoAmI>("/shoal/v1/whoami").await?.cluster)
}

pub(crate) async fn read_name(client: &Client) -> Result<Option<String>, Failure> {
    Ok(read_identity(client).await?.name)
}

async fn set_name(selection: &Selection, name: String, force: bool) -> Outcome {
    let client = selection.connect(Failover::AtStart).await?;
    let request = NewClusterName { name: name.clone(), force };
    client.post("/shoal/v1/cluster-name", &json!(request)).await?;
    print_line(&name)?;
    let stored = async {
        selection.refresh_roster(&client).await?;
        if matches!(client.endpoint(), Endpoint::Ssh(_))
            && selection.find_context()?.is_none()
            && let Some(roster) = client.read_roster().await?
        {
            contexts::save_ssh(&name, roster, false)?;
            if !selection.has_address() {
                contexts::select(&name)?;
            }
        }
        Ok::<_, Failure>(())
    };
    if let Err(failure) = stored.await {
        note(format!(
            "warning: the cluster is named, but this machine has not stored that: {failure}"
        ));
    }
    Ok(())
}

fn select(name: &str) -> Outcome {
    host::refuse_beside_local_node()?;
    let address = if name == UNNAMED {
        host::read_remembered()?.ok_or_else(|| {
            Failure::usage("no address is remembered: run `shoal login ssh://USER@HOST`")
        })?
    } else {
        contexts::read_address(name)?
    };
    contexts::select(name)?;
    print_line(host::describe_new_default(&address))
}

#[derive(Serialize)]
struct Row {
    context: String,
    is_default: bool,
    /// The name that is stored in the cluster.
    cluster: Option<String>,
    address: String,
    members: Vec<String>,
}

impl Row {
    fn new(context: &str, default: &str, roster: Roster) -> Self {
        let mut members = Vec::from_iter(roster.members.into_iter().map(|member| member.name));
        members.sort_unstable();
        Self {
            context: context.to_owned(),
            is_default: context == default,
            cluster: roster.cluster.name,
            address: roster.address,
            members,
        }
    }
}

fn list(format: Format) -> Outcome {
    let has_node = host::has_local_node();
    let selected = if has_node { None } else { contexts::read_selected()? };
    let default = selected.as_deref().unwrap_or(UNNAMED);
    let mut names = contexts::list()?;
    // A context that the user has created with the docker CLI can be selected too.
    if default != UNNAMED && !names.iter().any(|name| name == default) {
        names.push(default.to_owned());
    }
    let mut rows = Vec::new();
    for name in &names {
        match contexts::read_address(name) {
            Ok(address) => {
                rows.push(Row::new(name, default, RosterFile::for_context(name)?.read(&address)));
            }
            Err(failure) => note(format!("warning: {failure}")),
        }
    }
    if has_node {
        rows.push(Row::new(UNNAMED, default, Roster::unknown(host::DEFAULT_HOST)));
    } else if let Some(address) = host::read_remembered()?
        && (default == UNNAMED || rows.iter().all(|row| row.address != address))
    {
        rows.push(Row::new(UNNAMED, default, RosterFile::for_remembered_address().read(&address)));
    }
    if format == Format::Json {
        return output::json(&json!(rows));
    }
    let cells = |row: Row| {
        let mark = if row.is_default { " *" } else { "" };
        let cluster = row.cluster.unwrap_or_default();
        vec![row.context + mark, cluster, row.address, row.members.join(", ")]
    };
    let rows = Vec::from_iter(rows.into_iter().map(cells));
    output::table(&["CONTEXT", "CLUSTER", "ADDRESS", "MEMBERS"], &rows)
}
