//! `shoal kubeconfig`: a configuration for kubectl and helm, with the key of a context or a new key of a user.

use std::io::Write;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use membership::time::Millis;
use serde_json::json;
use shoal_files::AtomicFile;
use shoal_model::units::parse_duration;
use shoal_wire::v1::{KUBERNETES_PATH, User, WhoAmI};
use zeroize::Zeroizing;

use super::login::{DEFAULT_CONTEXT, WHOAMI};
use super::users;
use crate::client::Client;
use crate::exit::{Failure, Outcome};
use crate::output::{note, print_secret};
use crate::remote::{Context, connect_tls, create_parent, parse_address};

#[derive(Args, Clone, Debug)]
#[command(after_help = "\
Without --user, the configuration has the key of the context that `shoal login` made.

Example:
  shoal user add alice --grant admin --no-invite
  shoal kubeconfig --user alice --output alice.kubeconfig
  kubectl --kubeconfig alice.kubeconfig get nodes")]
pub(crate) struct KubeconfigFlags {
    /// Issue a new key for this user; needs the role admin
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Lifetime of the new key, such as 12h or 90d [default: until it is revoked]
    #[arg(long, value_name = "AGE", value_parser = parse_duration, requires = "user")]
    ttl: Option<Millis>,
    /// The node that clients connect to [default: that of the context, or a member that serves the TLS API]
    #[arg(long, value_name = "HOST[:PORT]")]
    address: Option<String>,
    /// Write a new file that only you can read, instead of printing
    #[arg(long = "output", short, value_name = "FILE")]
    out: Option<PathBuf>,
}

/// A file for a configuration. It is opened before a key is issued, so that no key is lost.
pub(super) struct Destination(PathBuf, AtomicFile);

impl Destination {
    /// Refuses a file with other clusters' credentials, which would be lost.
    pub(super) fn open(path: &Path) -> Result<Self, Failure> {
        let is_own = |text: String| {
            let old = serde_json::from_str::<serde_json::Value>(&text).unwrap_or_default();
            let server = old["clusters"][0]["cluster"]["server"].as_str().unwrap_or_default();
            text.is_empty() || server.ends_with(KUBERNETES_PATH) && old["clusters"].get(1).is_none()
        };
        if path.exists() && !shoal_files::read_text(path, 1 << 20).is_ok_and(is_own) {
            return Err(Failure::usage(format!(
                "{} exists and was not written by shoal: choose another file, and add it to KUBECONFIG",
                path.display()
            )));
        }
        let file = create_parent(path).and_then(|()| AtomicFile::among_user_files(path));
        Ok(Self(
            path.to_owned(),
            file.map_err(|error| {
                Failure::failed(format!("cannot write {}: {error}", path.display()))
            })?,
        ))
    }

    /// Notes the file beside a context, so that [`refresh`] finds it.
    pub(super) fn link_to(&self, context: &Context) -> Outcome {
        let link = link_path(context)?;
        std::path::absolute(&self.0)
            .and_then(|path| shoal_files::write_atomic(&link, path.as_os_str().as_encoded_bytes()))
            .map_err(|error| Failure::failed(format!("cannot write {}: {error}", link.display())))
    }

    pub(super) fn write(self, text: &str) -> Outcome {
        let Self(path, mut file) = self;
        let written = writeln!(file.file(), "{text}").and_then(|()| file.commit());
        written.map_err(|error| {
            Failure::failed(format!("cannot write {}: {error}", path.display()))
        })?;
        note(format!("For kubectl and helm, set KUBECONFIG={}", path.display()));
        Ok(())
    }
}

/// The file that has the path of the last configuration written for a context.
fn link_path(context: &Context) -> Result<PathBuf, Failure> {
    Ok(Context::paths(&context.name)?.0.with_file_name("kubeconfig-path"))
}

fn server_url(context: &Context) -> String {
    format!("https://{}{KUBERNETES_PATH}", context.address)
}

/// Gives the context's configuration its new address and CA. Only those values are replaced, because kubectl may have added
/// to the file and rewritten it as YAML.
pub(super) fn refresh(old: &Context, new: &Context) {
    if (&old.address, &old.files.ca) == (&new.address, &new.files.ca) {
        return;
    }
    let rewrite = || {
        let path =
            std::fs::canonicalize(std::fs::read_to_string(link_path(new).ok()?).ok()?).ok()?;
        let mut text = Zeroizing::new(shoal_files::read_text(&path, 1 << 20).ok()?);
        let values = |context: &Context| [server_url(context), STANDARD.encode(&context.files.ca)];
        for (from, to) in values(old).into_iter().zip(values(new)) {
            text = text.contains(&from).then(|| text.replace(&from, &to))?.into();
        }
        shoal_files::write_atomic(&path, text.as_bytes()).ok().map(|()| path)
    };
    note(match rewrite() {
        Some(path) => format!("Updated {} for kubectl and helm.", path.display()),
        None => "If you use kubectl or helm, write their configuration again with `shoal kubeconfig --output FILE`.".to_owned(),
    });
}

pub(crate) async fn run(
    context: Option<&str>,
    client: impl Future<Output = Result<Client, Failure>>,
    flags: &KubeconfigFlags,
) -> Outcome {
    let destination = flags.out.as_deref().map(Destination::open).transpose()?;
    let address =
        flags.address.as_deref().map(parse_address).transpose()?.map(|(address, _)| address);
    let deliver = |destination: Option<Destination>, text: &str| {
        destination.map_or_else(|| print_secret(text), |file| file.write(text))
    };
    if let Some(name) = &flags.user {
        let client = client.await?;
        let users: Vec<User> = client.get_as(users::PATH).await?;
        let (context, id) = users::issue_key(&client, name, flags.ttl, address).await?;
        let text = render(
            &context,
            name,
            &Vec::from_iter(
                users.into_iter().filter(|user| user.name == *name).flat_map(|user| user.grants),
            ),
        );
        users::revoke_unless_delivered(&client, name, &id, deliver(destination, &text)).await
    } else {
        let name = context.filter(|name| !name.is_empty()).unwrap_or(DEFAULT_CONTEXT);
        if !Context::paths(name)?.0.exists() {
            return Err(Failure::usage(format!(
                "context {name} not found: run `shoal login`, or as an admin pass --user NAME"
            )));
        }
        let mut context = Context::load(name)?;
        context.address = address.unwrap_or(context.address);
        let user: WhoAmI =
            connect_tls(&context.address, &context.files, None)?.get_as(WHOAMI).await?;
        destination.iter().try_for_each(|file| file.link_to(&context))?;
        deliver(destination, &render(&context, &user.user, &user.grants))
    }
}

/// JSON, which every client reads as YAML. The namespace is that of the first grant with one.
pub(super) fn render(context: &Context, user: &str, grants: &[String]) -> Zeroizing<String> {
    let (name, user) = (&context.name, format!("{user}@{}", context.name));
    let namespace =
        grants.iter().find_map(|grant| grant.split_once(':')).map_or("default", |parts| parts.1);
    let cluster = json!({
        "server": server_url(context),
        "certificate-authority-data": STANDARD.encode(&context.files.ca),
    });
    let key = context.files.client.as_ref().map(|(certificate, key)| {
        json!({ "client-certificate-data": STANDARD.encode(certificate), "client-key-data": STANDARD.encode(&**key) })
    });
    let config = json!({
        "apiVersion": "v1", "kind": "Config", "current-context": name,
        "clusters": [{ "name": name, "cluster": cluster }],
        "users": [{ "name": user, "user": key }],
        "contexts": [{ "name": name, "context": { "cluster": name, "user": user, "namespace": namespace } }],
    });
    format!("{config:#}").into()
}
