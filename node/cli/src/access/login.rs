//! `shoal login` and `shoal whoami`. A login generates a key on the client, so no private key is ever sent.

use std::path::PathBuf;

use clap::Args;
use serde_json::json;
use shoal_secrets::credentials::{Invitation, KeyWithCertificate, to_pem};
use shoal_wire::v1::WhoAmI;

use super::kubeconfig::{self, Destination};
use crate::client::{Client, ClientError, Roster, decode};
use crate::exit::{Failure, Outcome};
use crate::host::Selection;
use crate::output::{self, Format, note, print_line};
use crate::remote::{Context, TlsFiles, connect_tls, create_parent, parse_address};
use crate::rosters::RosterFile;
use crate::{contexts, host, secret_input};

pub(super) const DEFAULT_CONTEXT: &str = "shoal";
pub(super) const WHOAMI: &str = "/shoal/v1/whoami";
const NEW_INVITATION: &str =
    "Ask an admin for `shoal user invite`, and to revoke the lost key, which `shoal user ls` lists";

#[derive(Args, Clone, Debug)]
#[command(after_help = "\
An admin gets the invitation from `shoal user add` or `shoal user invite`. The context is named shoal, unless --context is given.

With an ssh:// address, nothing is exchanged: commands without --host use that cluster from then on.
If the cluster has a name, it also gets a context of that name. With --context, only that context is stored.

Examples:
  shoal login ssh://root@host-a
  shoal login host-a
  docker --context shoal stack deploy -c shop.yml shop")]
pub(crate) struct LoginFlags {
    /// HOST[:PORT] of a node that serves the TLS API, or ssh://[USER@]HOST[:PORT]
    #[arg(value_name = "ADDRESS", required_unless_present = "refresh")]
    address: Option<String>,
    /// Read the invitation from a file; `-` is standard input
    #[arg(long, value_name = "FILE", default_value = "-")]
    invitation_file: PathBuf,
    /// Keep the context's key, and trust only the cluster's current CA. With an address, also switch to that node
    #[arg(long, conflicts_with = "force")]
    refresh: bool,
    /// Replace an existing context of the same name, and with it its key
    #[arg(long)]
    force: bool,
    /// Also write a configuration for kubectl and helm to this file
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
}

pub(crate) async fn run(selection: &Selection, flags: &LoginFlags) -> Outcome {
    if let Some(address) = flags.address.as_deref().and_then(|text| text.strip_prefix("ssh://")) {
        if flags.refresh || flags.kubeconfig.is_some() {
            return Err(Failure::usage(
                "--refresh and --kubeconfig are for the TLS API, not for an ssh:// address",
            ));
        }
        return log_in_over_ssh(address, selection.context(), flags.force).await;
    }
    let selected = if flags.refresh { selection.find_tls_context()? } else { None };
    let name = selection.context().or(selected.as_deref()).unwrap_or(DEFAULT_CONTEXT);
    let address =
        flags.address.as_deref().map(parse_address).transpose()?.map(|(address, _)| address);
    let destination = flags.kubeconfig.as_deref().map(Destination::open).transpose()?;
    let previous = flags.refresh.then(|| Context::load(name)).transpose()?;
    let (mut context, user) = match address {
        Some(address) if !flags.refresh => redeem(name, address, flags).await?,
        address => {
            let mut context = Context::load(name)?;
            context.address = address.unwrap_or(context.address);
            let client = connect_tls(&context.address, &context.files, None)?;
            let user = client.get_as(WHOAMI).await?;
            (context, user)
        }
    };
    context.files.ca = user.ca.clone().unwrap_or(context.files.ca);
    context.save().map_err(|failure| {
        if flags.refresh {
            failure
        } else {
            failure.with_state(format!("The invitation is used. {NEW_INVITATION}"))
        }
    })?;
    let client = connect_tls(&context.address, &context.files, None)?;
    RosterFile::for_context(name)?.refresh(&client, &client.address()).await;
    print_line(format!("logged in as {}", describe(&user)))?;
    note(format!("\nUse `docker --context {name}` and `shoal --context {name}`."));
    if let Some(previous) = previous {
        kubeconfig::refresh(&previous, &context);
    }
    let Some(file) = destination else { return Ok(()) };
    file.link_to(&context)?;
    file.write(&kubeconfig::render(&context, &user.user, &user.grants))
}

/// Stores a context with the given name. Without one, it replaces the default, and a cluster with a name also gets a context.
async fn log_in_over_ssh(address: &str, context: Option<&str>, force: bool) -> Outcome {
    if context.is_none() {
        host::refuse_beside_local_node()?;
    }
    let client = Client::over_ssh(&["ssh".to_owned()], address)?;
    client.get(WHOAMI).await?;
    let address = client.address();
    let roster = client.read_roster().await?.unwrap_or_else(|| Roster::unknown(&address));
    if let Some(name) = context {
        contexts::save_ssh(name, roster, force)?;
        return print_line(format!("Use `shoal --context {name}`, or `shoal cluster use {name}`."));
    }
    if let Some(name) = &roster.cluster.name {
        contexts::save_ssh(name, roster.clone(), force)?;
    }
    host::set_default(&address)?;
    RosterFile::for_remembered_address().write(&roster);
    contexts::select(roster.cluster.name.as_deref().unwrap_or(contexts::UNNAMED))?;
    print_line(host::describe_new_default(&address))
}

async fn redeem(
    name: &str,
    address: String,
    flags: &LoginFlags,
) -> Result<(Context, WhoAmI), Failure> {
    let (metadata, tls) = Context::paths(name)?;
    if metadata.exists() && !flags.force {
        return Err(Failure::usage(format!(
            "context {name} already exists: choose another name with --context, or replace it with --force"
        )));
    }
    let text = secret_input::read(&flags.invitation_file, "invitation")?;
    let invitation = Invitation::parse(&text).map_err(Failure::usage)?;
    // The invitation is spent even if the key cannot be saved afterwards.
    let key_file = tls.join("key.pem");
    create_parent(&key_file)
        .and_then(|()| shoal_files::AtomicFile::among_user_files(&key_file))
        .map_err(|error| {
            Failure::failed(format!("cannot write {}: {error}", key_file.display()))
        })?;
    let failed =
        |error: shoal_secrets::credentials::CredentialError| Failure::failed(error.to_string());
    let anchor = to_pem("CERTIFICATE", &invitation.trust_anchor().map_err(failed)?);
    let files = TlsFiles::new(anchor, &KeyWithCertificate::for_client().map_err(failed)?);
    let client = connect_tls(&address, &files, Some(invitation.reveal()))?;
    let user = match client.post("/shoal/v1/login", &json!({})).await {
        Err(error @ (ClientError::Interrupted(_) | ClientError::Timeout(_))) => {
            return Err(Failure::from(error).with_state(format!(
                "If the invitation is refused now, it has been used. {NEW_INVITATION}"
            )));
        }
        response => decode(response?)?,
    };
    Ok((Context { name: name.to_owned(), address, files }, user))
}

fn describe(user: &WhoAmI) -> String {
    let grants = if user.grants.is_empty() { "no role".to_owned() } else { user.grants.join(", ") };
    format!("{}: {grants}", user.user)
}

pub(crate) async fn whoami(client: &Client, format: Format) -> Outcome {
    output::show(format, client.get(WHOAMI).await?, |user: WhoAmI| print_line(describe(&user)))
}
