//! `shoal user`: the users of the TLS API, and their grants and credentials.

use std::io::Write;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use membership::time::Millis;
use serde_json::json;
use shoal_files::AtomicFile;
use shoal_model::access::role::Grant;
use shoal_model::access::users::CredentialKind;
use shoal_model::units::parse_duration;
use shoal_secrets::credentials::{self, KeyWithCertificate};
use shoal_wire::v1::{IssuedCredential, NewCredential, NewGrant, NewUser, Revocation, User};

use crate::client::{Client, url_encode};
use crate::exit::{Failure, Outcome};
use crate::interrupt;
use crate::output::{self, note, print_line, print_secret, short_id};
use crate::remote::{Context, TlsFiles, parse_address};
use crate::service::FormatFlag;
use crate::trust::confirm_revocation;

pub(super) const PATH: &str = "/shoal/v1/users";
const NO_ENDPOINT: &str = "No member serves the TLS API yet: start shoal with --api-tls :2376";

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum UserCommand {
    /// Add a user, and print an invitation for `shoal login`
    Add {
        /// The user's name
        name: String,
        /// discovery, viewer, viewer:NAMESPACE, deployer:NAMESPACE or admin; repeatable
        #[arg(long, value_name = "ROLE[:NAMESPACE]")]
        grant: Vec<Grant>,
        /// Print no invitation, for a user that gets a key or a token instead
        #[arg(long)]
        no_invite: bool,
    },
    /// List users with their grants and credentials
    #[command(alias = "list")]
    Ls(FormatFlag),
    /// Remove a user, and close its connections
    #[command(alias = "remove")]
    Rm {
        /// The user's name
        name: String,
    },
    /// Give a user a role
    Grant {
        /// The user's name
        name: String,
        /// discovery, viewer, viewer:NAMESPACE, deployer:NAMESPACE or admin
        #[arg(value_name = "ROLE[:NAMESPACE]")]
        grant: Grant,
    },
    /// Revoke a grant or a credential, and close the connections that depend on it
    Revoke {
        /// The user's name
        name: String,
        /// A grant, or the id of a credential from `shoal user ls`
        #[arg(value_name = "GRANT|CREDENTIAL")]
        target: String,
    },
    /// Print another invitation, valid for one login and by default 24 hours
    Invite(IssueFlags),
    /// Print a new bearer token
    Token(IssueFlags),
    /// Write a new key to an archive for `docker context import`
    Key {
        #[command(flatten)]
        issue: IssueFlags,
        /// The archive to create
        #[arg(long = "output", short, value_name = "FILE")]
        out: PathBuf,
        /// The address in the context [default: a member that serves the TLS API]
        #[arg(long, value_name = "HOST[:PORT]")]
        address: Option<String>,
    },
}

#[derive(Args, Clone, Debug)]
pub(crate) struct IssueFlags {
    /// The user's name
    name: String,
    /// Lifetime, such as 12h or 90d. Keys and tokens are otherwise valid until revoked
    #[arg(long, value_name = "AGE", value_parser = parse_duration)]
    ttl: Option<Millis>,
}

fn path(name: &str, rest: &str) -> String {
    format!("{PATH}/{}{rest}", url_encode(name))
}

pub(crate) async fn run(client: &Client, command: UserCommand) -> Outcome {
    match command {
        UserCommand::Add { name, grant, no_invite } => {
            let user = NewUser { name: name.clone(), grants: grant.into_iter().collect() };
            client.post(PATH, &json!(user)).await?;
            if user.grants.is_empty() {
                note(format!("{name} has no role yet: add one with `shoal user grant`"));
            }
            if no_invite {
                return print_line(name);
            }
            let stays = format!(
                "User {name} was added, and cannot log in yet. Run `shoal user invite {name}`, or undo it with `shoal user rm {name}`"
            );
            invite(client, &IssueFlags { name, ttl: None })
                .await
                .map_err(|failure| failure.with_state(stays))
        }
        UserCommand::Ls(flags) => output::show(flags.format, client.get(PATH).await?, list),
        UserCommand::Rm { name } => {
            client.delete(&path(&name, "")).await?;
            print_line(name)?;
            confirm_revocation(client).await
        }
        UserCommand::Grant { name, grant } => {
            client.post(&path(&name, "/grants"), &json!(NewGrant { grant })).await?;
            print_line(name)
        }
        UserCommand::Revoke { name, target } => {
            client.post(&path(&name, "/revoke"), &json!(Revocation { target })).await?;
            print_line(name)?;
            confirm_revocation(client).await
        }
        UserCommand::Invite(flags) => invite(client, &flags).await,
        UserCommand::Token(flags) => {
            let issued = issue(client, &flags, CredentialKind::Token, None).await?;
            let printed = print_secret(issued.secret.unwrap_or_default());
            revoke_unless_delivered(client, &flags.name, &issued.id, printed).await?;
            note(format!(
                "\nThis token (id {}) is shown only once. Send it as `Authorization: Bearer TOKEN`; `shoal trust ca` prints the CA.",
                short_id(&issued.id)
            ));
            Ok(())
        }
        UserCommand::Key { issue, out, address } => write_key(client, &issue, &out, address).await,
    }
}

async fn issue(
    client: &Client,
    flags: &IssueFlags,
    kind: CredentialKind,
    certificate_sha256: Option<String>,
) -> Result<IssuedCredential, Failure> {
    let request =
        NewCredential { kind, certificate_sha256, ttl_seconds: flags.ttl.map(|ttl| ttl.0 / 1000) };
    Ok(client.post_as(&path(&flags.name, "/credentials"), &request).await?)
}

/// A new credential that has not reached its destination must not stay valid: a part of the output may be left somewhere.
pub(super) async fn revoke_unless_delivered<T>(
    client: &Client,
    user: &str,
    id: &str,
    delivery: Result<T, Failure>,
) -> Result<T, Failure> {
    let Err(failure) = delivery else { return delivery };
    let revocation = json!(Revocation { target: id.to_owned() });
    Err(failure.with_state(match interrupt::shield(client.post(&path(user, "/revoke"), &revocation)).await {
        Ok(_) => "The new credential was revoked".to_owned(),
        Err(error) => format!("The new credential could not be revoked: {error}\nIt stays valid until `shoal user revoke {user} {}`", short_id(id)),
    }))
}

async fn invite(client: &Client, flags: &IssueFlags) -> Outcome {
    let issued = issue(client, flags, CredentialKind::Invitation, None).await?;
    // Only the invitation goes to standard output.
    let printed = print_secret(issued.secret.unwrap_or_default());
    revoke_unless_delivered(client, &flags.name, &issued.id, printed).await?;
    let until = issued.expires.as_deref().map(date).unwrap_or_default();
    note(format!("\nThis invitation is valid for one login, until {until}."));
    note(match issued.endpoints.first() {
        Some(address) => {
            format!("{} runs this and pastes it:\n  shoal login {address}", flags.name)
        }
        None => NO_ENDPOINT.to_owned(),
    });
    Ok(())
}

/// Returns a context with a new key of a user, and the key's id.
pub(super) async fn issue_key(
    client: &Client,
    user: &str,
    ttl: Option<Millis>,
    address: Option<String>,
) -> Result<(Context, String), Failure> {
    let flags = &IssueFlags { name: user.to_owned(), ttl };
    let key =
        KeyWithCertificate::for_client().map_err(|error| Failure::failed(error.to_string()))?;
    let issued =
        issue(client, flags, CredentialKind::Key, Some(credentials::hash(&key.certificate).0))
            .await?;
    let address = address.or(issued.endpoints.into_iter().next());
    let address =
        address.ok_or_else(|| Failure::failed(format!("{NO_ENDPOINT}, or pass --address")));
    let address = revoke_unless_delivered(client, user, &issued.id, address).await?;
    let context =
        Context { name: "shoal".to_owned(), address, files: TlsFiles::new(issued.ca, &key) };
    Ok((context, issued.id))
}

async fn write_key(
    client: &Client,
    flags: &IssueFlags,
    out: &Path,
    address: Option<String>,
) -> Outcome {
    let failed =
        |error: std::io::Error| Failure::failed(format!("cannot write {}: {error}", out.display()));
    let address = address.as_deref().map(parse_address).transpose()?.map(|(address, _)| address);
    let mut file = AtomicFile::among_user_files(out).map_err(failed)?;
    let (context, id) = issue_key(client, &flags.name, flags.ttl, address).await?;
    let written = context.archive().and_then(|archive| file.file().write_all(&archive));
    let written = written.and_then(|()| file.commit()).map_err(failed);
    revoke_unless_delivered(client, &flags.name, &id, written).await?;
    print_line(short_id(&id))?;
    note(format!("\nOn the client, run:\n  docker context import shoal {}", out.display()));
    Ok(())
}

/// An RFC 3339 time, to the minute.
fn date(time: &str) -> String {
    format!("{} UTC", time.get(..16).unwrap_or(time).replace('T', " "))
}

fn list(users: Vec<User>) -> Outcome {
    let mut rows = Vec::new();
    for user in users {
        let mut first = vec![user.name, Vec::from_iter(user.grants).join(", ")];
        if user.credentials.is_empty() {
            rows.push(first.clone());
        }
        for credential in user.credentials {
            let expires = credential.expires.as_deref().map_or("never".to_owned(), date);
            first.extend([
                short_id(&credential.id),
                credential.kind,
                date(&credential.created),
                expires,
            ]);
            rows.push(std::mem::replace(&mut first, vec![String::new(); 2]));
        }
    }
    output::table(&["USER", "GRANTS", "CREDENTIAL", "KIND", "CREATED", "EXPIRES"], &rows)
}
