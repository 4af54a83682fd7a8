//! Roles, grants, and the permissions that follow from a user's grants.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::allowance::AllowanceKind;
use super::namespace::{self, Namespace, Namespaces};

/// Each role includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// Lists nodes, services, tasks and networks, without environments and commands.
    Discovery,
    /// Also reads logs, events and status.
    Viewer,
    /// Also reads complete specs, changes objects, and runs commands in tasks.
    Deployer,
    Admin,
}

impl Role {
    pub const ALL: [Self; 4] = [Self::Discovery, Self::Viewer, Self::Deployer, Self::Admin];

    pub fn name(self) -> &'static str {
        match self {
            Self::Discovery => "discovery",
            Self::Viewer => "viewer",
            Self::Deployer => "deployer",
            Self::Admin => "admin",
        }
    }
}

/// A role in one namespace, or in the whole cluster. Written as `ROLE[:NAMESPACE]`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Grant {
    pub role: Role,
    pub namespace: Option<String>,
}

impl FromStr for Grant {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, namespace) = text.split_once(':').map_or((text, None), |(a, b)| (a, Some(b)));
        let role = Role::ALL.into_iter().find(|role| role.name() == name);
        match (role, namespace) {
            (Some(Role::Deployer), None) => {
                Err("the role deployer needs a namespace, as in deployer:shop".to_owned())
            }
            (Some(role @ (Role::Viewer | Role::Deployer)), Some(namespace)) => {
                namespace::check_name(namespace)?;
                Ok(Self { role, namespace: Some(namespace.to_owned()) })
            }
            (Some(_), Some(_)) => Err(format!("the role {name} has no namespace")),
            (Some(role), None) => Ok(Self { role, namespace: None }),
            (None, _) => Err(format!(
                "'{}' is not one of discovery, viewer, viewer:NAMESPACE, deployer:NAMESPACE, admin",
                text.escape_debug()
            )),
        }
    }
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.role.name())?;
        self.namespace.iter().try_for_each(|namespace| write!(f, ":{namespace}"))
    }
}

impl TryFrom<String> for Grant {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<Grant> for String {
    fn from(grant: Grant) -> Self {
        grant.to_string()
    }
}

/// A client's grants, resolved against the namespaces.
#[derive(Clone, Debug, Default)]
pub struct Permissions {
    grants: BTreeSet<Grant>,
    namespaces: Namespaces,
}

impl Permissions {
    /// A grant in a namespace that does not exist has no effect, because no policy would restrict it.
    pub fn new(mut grants: BTreeSet<Grant>, namespaces: Namespaces) -> Self {
        grants.retain(|grant| {
            grant.namespace.as_ref().is_none_or(|name| namespaces.get(name).is_some())
        });
        Self { grants, namespaces }
    }

    pub fn cluster_wide(role: Role, namespaces: Namespaces) -> Self {
        Self { grants: BTreeSet::from([Grant { role, namespace: None }]), namespaces }
    }

    pub fn grants(&self) -> &BTreeSet<Grant> {
        &self.grants
    }

    pub fn namespaces(&self) -> &Namespaces {
        &self.namespaces
    }

    /// Whether the client has the role in at least one namespace.
    pub fn has_anywhere(&self, role: Role) -> bool {
        self.grants.iter().any(|grant| grant.role >= role)
    }

    /// Whether the client has the role in the whole cluster.
    pub fn has_everywhere(&self, role: Role) -> bool {
        self.grants.iter().any(|grant| grant.role >= role && grant.namespace.is_none())
    }

    /// Whether the client has the role for the service, secret, config, network or volume with this name.
    pub fn has_for(&self, role: Role, object: &str) -> bool {
        self.has_everywhere(role)
            || self.namespaces.owner(object).is_some_and(|owner| self.has_in(role, owner))
    }

    /// Whether a namespace in which the client has the role may use this foreign object.
    pub fn shares(&self, role: Role, kind: AllowanceKind, object: &str) -> bool {
        self.namespaces_with(role).any(|namespace| namespace.allows(kind, object))
    }

    /// The namespaces for which the client has a grant of at least this role.
    pub fn namespaces_with(&self, role: Role) -> impl Iterator<Item = &Namespace> {
        let grants = self.grants.iter().filter(move |grant| grant.role >= role);
        grants.filter_map(|grant| self.namespaces.get(grant.namespace.as_ref()?))
    }

    fn has_in(&self, role: Role, namespace: &Namespace) -> bool {
        let is_there = |grant: &Grant| grant.namespace.as_ref() == Some(&namespace.name);
        self.grants.iter().any(|grant| grant.role >= role && is_there(grant))
    }

    /// Whether these permissions include all of `earlier`.
    pub fn include(&self, earlier: &Self) -> bool {
        earlier.grants.iter().all(|grant| {
            let namespace = grant.namespace.as_ref().and_then(|name| self.namespaces.get(name));
            self.has_everywhere(grant.role)
                || namespace.is_some_and(|namespace| self.has_in(grant.role, namespace))
        })
    }
}
