//! The requests for Docker's objects, and the small extensions that belong to them.
//!
//! An object is named by its name, its id or a prefix of its id. The other routes of `/shoal/v1` are called with
//! [`Client::get_as`] and [`Client::post_as`], and the types of [`shoal_wire::v1`].

use std::fmt;

use hyper::Method;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};
use shoal_model::spec::files::AssetKind;
use shoal_model::spec::schema::STACK_LABEL;

use crate::docker::{Asset, Document, Network, Node, Receipt, Service, Task, parse};
use crate::error::ClientError;
use crate::transport::{Client, url_encode};

type Response<T> = Result<T, ClientError>;

/// The conditions of a list. It is displayed as the query parameter `filters`.
#[derive(Clone, Debug, Default)]
pub struct Filters(Map<String, Value>);

impl Filters {
    pub fn by(key: &str, values: impl IntoIterator<Item: AsRef<str>>) -> Self {
        Self::default().and(key, values)
    }

    pub fn by_stack(stack: &str) -> Self {
        Self::by("label", [format!("{STACK_LABEL}={stack}")])
    }

    /// Adds the values to those that `key` already has.
    #[must_use]
    pub fn and(mut self, key: &str, values: impl IntoIterator<Item: AsRef<str>>) -> Self {
        if let Value::Array(list) = self.0.entry(key).or_insert_with(|| json!([])) {
            list.extend(values.into_iter().map(|value| Value::from(value.as_ref())));
        }
        self
    }
}

impl fmt::Display for Filters {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "filters={}", url_encode(&json!(self.0).to_string()))
    }
}

/// Whether an update of a service counts as a rollback.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rollback {
    No,
    /// The service returns to its previous spec, and that of the request is ignored.
    ToPrevious,
    /// The service returns to the spec of the request.
    ToSpec,
}

/// The container of a replica.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct ReplicaContainer {
    pub id: String,
    /// The name of its host.
    pub host: String,
}

/// The response to a change of a config's data.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct ConfigUpdate {
    /// The services whose tasks get the new data.
    pub services: Vec<String>,
}

/// The response to the import of a volume.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct VolumeImport {
    /// The name of the host that has the data.
    pub host: String,
    pub warnings: Vec<String>,
}

impl Service {
    /// The path of an update, which is refused as out of sequence if the service has changed since it was read.
    pub fn update_path(&self, rollback: Option<Rollback>) -> String {
        let rollback = match rollback {
            None => "",
            Some(Rollback::No) => "&rollback=none",
            Some(Rollback::ToPrevious) => "&rollback=previous",
            Some(Rollback::ToSpec) => "&rollback=spec",
        };
        format!("/services/{}/update?version={}{rollback}", self.id, self.version.index)
    }
}

impl Client {
    /// Gets a response, and converts it with [`parse`].
    pub async fn read<T: DeserializeOwned + Default>(&self, path: &str) -> Response<T> {
        Ok(parse(&self.get(path).await?))
    }

    /// Posts a creation or an update.
    pub async fn submit(&self, path: &str, spec: &Value) -> Response<Receipt> {
        Ok(parse(&self.post(path, spec).await?))
    }

    /// Like [`Self::submit`], for a spec whose image the node may first have to pull.
    pub async fn submit_service(
        &self,
        path: &str,
        spec: &Value,
        auth: Option<&str>,
    ) -> Response<Receipt> {
        Ok(parse(&self.send_with_registry_auth(Method::POST, path, Some(spec), auth).await?))
    }

    pub async fn services(&self) -> Response<Vec<Service>> {
        self.read("/services").await
    }

    pub async fn services_with_counts(&self) -> Response<Vec<Service>> {
        self.read("/services?status=true").await
    }

    pub async fn services_of(&self, stack: &str) -> Response<Vec<Service>> {
        self.read(&format!("/services?{}", Filters::by_stack(stack))).await
    }

    pub async fn service(&self, name: &str) -> Response<Service> {
        self.read(&format!("/services/{}", url_encode(name))).await
    }

    pub async fn remove_service(&self, name: &str) -> Response<()> {
        self.delete(&format!("/services/{}", url_encode(name))).await.map(drop)
    }

    pub async fn tasks(&self, filters: &Filters) -> Response<Vec<Task>> {
        self.read(&format!("/tasks?reasons=true&{filters}")).await
    }

    pub async fn task(&self, id: &str) -> Response<Task> {
        self.read(&format!("/tasks/{}", url_encode(id))).await
    }

    pub async fn nodes(&self) -> Response<Vec<Node>> {
        self.read("/nodes").await
    }

    pub async fn node(&self, name: &str) -> Response<Document<Node>> {
        self.read(&format!("/nodes/{}", url_encode(name))).await
    }

    /// Includes the networks of the node's engine.
    pub async fn networks(&self, filters: Option<&Filters>) -> Response<Vec<Document<Network>>> {
        self.read(&format!("/networks{}", query(filters))).await
    }

    /// Finds a network of the cluster, although the node's engine may have one of the same name.
    pub async fn network(&self, name: &str) -> Response<Document<Network>> {
        self.read(&format!("/networks/{}?scope=swarm", url_encode(name))).await
    }

    pub async fn assets(&self, kind: AssetKind, filters: Option<&Filters>) -> Response<Vec<Asset>> {
        self.read(&format!("/{}s{}", kind.name(), query(filters))).await
    }

    pub async fn replica_container(&self, replica: &str) -> Response<ReplicaContainer> {
        self.read(&format!("/shoal/v1/containers/{}", url_encode(replica))).await
    }
}

fn query(filters: Option<&Filters>) -> String {
    filters.map(|filters| format!("?{filters}")).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_keep_their_order_and_collect_the_values_of_a_key() {
        let filters = Filters::by("service", ["a"]).and("node", ["b"]).and("service", ["c"]);
        let expected = url_encode(r#"{"service":["a","c"],"node":["b"]}"#);
        assert_eq!(filters.to_string(), format!("filters={expected}"));
    }
}
