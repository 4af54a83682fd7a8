//! The ServiceAccount of a pod, and the files and variables with which its containers reach the Kubernetes API.
//!
//! A template names its account in container labels. The credentials are in no record: the
//! pod's host issues them, and presents them to the task's composition as keys of the account's document.

use std::fmt;
use std::net::Ipv4Addr;

use super::composition::{Composition, Container, Directory, Entry, Mount, MountSource};
use super::lifecycle::{Reference, Source, Variable};
use super::schema::TaskTemplate;

/// The container label with the account, as `NAMESPACE/NAME`.
pub const LABEL: &str = "kubernetes.service-account";
/// The container label with the pod's own `automountServiceAccountToken`, which overrides that of the account.
pub const AUTOMOUNT_LABEL: &str = "kubernetes.automount-token";
/// The account that exists in every namespace without being stored.
pub const DEFAULT: &str = "default";
pub const TOKEN_KEY: &str = "token";
/// The name of the API's Service, without the domain of the network.
pub const API_NAME: &str = "kubernetes.default.svc";
/// The port of the API on a pod's gateway address.
pub const API_PORT: u16 = 443;
const DIRECTORY: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Account {
    pub namespace: String,
    pub name: String,
}

impl Account {
    pub fn parse(text: &str) -> Option<Self> {
        let (namespace, name) = text.split_once('/')?;
        Some(Self { namespace: namespace.to_owned(), name: name.to_owned() })
    }

    pub fn document(&self) -> String {
        format!("{}_serviceaccounts/{}", self.namespace, self.name)
    }

    /// The name in bindings and in the audit log.
    pub fn user_name(&self) -> String {
        format!("system:serviceaccount:{}:{}", self.namespace, self.name)
    }

    /// Any service can have the label, so it counts only if the service is in the account's namespace.
    pub fn is_available_to(&self, service: &str) -> bool {
        service.split_once('_').is_some_and(|(namespace, _)| namespace == self.namespace)
    }
}

impl fmt::Display for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// The account of one task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskAccount {
    pub account: Account,
    /// Whether each container gets the credentials at the usual path.
    pub is_mounted: bool,
}

impl TaskAccount {
    /// Adds the API's address and the directory of credentials to all containers. `main` is the task's template.
    pub fn add_to(&self, composition: &mut Composition, main: &TaskTemplate, gateway: Ipv4Addr) {
        let index = composition.directories.len();
        let document = Reference { name: self.account.document(), is_optional: true };
        let entries = vec![Entry::All { document, mode: 0o644 }];
        composition.directories.push(Directory { entries, gid: 0 });
        let add = |container: &mut Container, template: &TaskTemplate| {
            // The container's own variables come later, so they can use and override these.
            container.variables.splice(..0, variables(gateway));
            if self.is_mounted && has_mount_point(container, template) {
                container.mounts.push(Mount {
                    source: MountSource::Directory(index),
                    target: DIRECTORY.to_owned(),
                    subpath: String::new(),
                    read_only: true,
                });
            }
        };
        add(&mut composition.main, main);
        for container in composition.others.values_mut() {
            let template = TaskTemplate::of(&container.template);
            add(container, &template);
        }
    }
}

fn variables(gateway: Ipv4Addr) -> [Variable; 8] {
    let url = format!("tcp://{gateway}:{API_PORT}");
    let values = [
        ("SERVICE_HOST", gateway.to_string()),
        ("SERVICE_PORT", API_PORT.to_string()),
        ("SERVICE_PORT_HTTPS", API_PORT.to_string()),
        ("PORT", url.clone()),
        ("PORT_443_TCP", url),
        ("PORT_443_TCP_ADDR", gateway.to_string()),
        ("PORT_443_TCP_PORT", API_PORT.to_string()),
        ("PORT_443_TCP_PROTO", "tcp".to_owned()),
    ];
    values.map(|(name, value)| Variable::One {
        name: format!("KUBERNETES_{name}"),
        source: Source::Literal(value),
    })
}

/// The container's own mount at or below the directory takes precedence. In a read-only mount above it, such as a Secret
/// at `/run/secrets`, the engine could not create the mount point, and the container would not start.
fn has_mount_point(container: &Container, template: &TaskTemplate) -> bool {
    // In most images, `/var/run` is a link to `/run`.
    let resolve = |path: &str| format!("{}/", path.strip_prefix("/var").unwrap_or(path));
    let directory = resolve(DIRECTORY);
    let composed = container.mounts.iter().map(|mount| (&mount.target, mount.read_only));
    let direct = template.container().mounts.iter().map(|mount| (&mount.target, mount.read_only));
    !composed.chain(direct).any(|(target, is_read_only)| {
        let target = resolve(target);
        target.starts_with(&directory) || is_read_only && directory.starts_with(&target)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_credentials_are_mounted_unless_another_mount_is_in_the_way() {
        let account = Account::parse("shop/app").unwrap();
        for (target, read_only, is_mounted, expected) in [
            ("/data", true, true, 1),
            ("/data", true, false, 0),
            ("/var/run", false, true, 1),
            ("/run/secrets/db", true, true, 1),
            ("/run/secrets", true, true, 0),
            (DIRECTORY, false, true, 0),
        ] {
            let mounts = json!([{ "Target": target, "ReadOnly": read_only }]);
            let template = json!({ "ContainerSpec": { "Mounts": mounts } });
            let main = TaskTemplate::of(&template);
            let others = [("init".to_owned(), Container { template, ..Container::default() })];
            let mut composition = Composition { others: others.into(), ..Composition::default() };
            let task = TaskAccount { account: account.clone(), is_mounted };
            task.add_to(&mut composition, &main, Ipv4Addr::LOCALHOST);
            for container in [&composition.main, &composition.others["init"]] {
                assert_eq!(container.mounts.len(), expected, "{target}");
                assert!(!container.variables.is_empty());
            }
        }
    }

    #[test]
    fn a_service_cannot_name_the_account_of_another_namespace() {
        let account = Account::parse("shop/app").unwrap();
        let services = ["shop_web", "shop-2_web", "bank_shop_web", "shop"];
        assert_eq!(services.map(|name| account.is_available_to(name)), [true, false, false, false]);
    }
}
