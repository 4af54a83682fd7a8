//! Commands that store and remove documents, and the choice of their endpoints' addresses and ports.

use std::collections::BTreeSet;

use membership::record::Digest;
use membership::time::Now;
use membership::wire;
use rand::RngExt;
use shoal_model::access::allowance::AllowanceKind;
use shoal_model::io::command::{
    CommandError, DocumentChange, Outcome, done, invalid, not_found, require_version,
};
use shoal_model::slot::Protocol;
use shoal_model::spec::document::{Definition, DocumentBody, Endpoint, StoredContent};
use shoal_model::spec::networks::DYNAMIC_PORTS;
use shoal_model::spec::registry_auth::AuthChange;

use crate::commands::drafter::Drafter;
use crate::commands::limits::check_replicas;
use crate::commands::namespaces::enforce_definition;
use crate::commands::routes::check_document_routes;
use crate::commands::services::Direction;
use crate::commands::services::service_at;
use crate::desired::attached::endpoint_id;
use crate::desired::documents::{self, Document, parse_routes};
use crate::view::View;

impl Drafter<'_> {
    pub(super) fn change_document(&mut self, change: DocumentChange, now: Now) -> Outcome {
        match change {
            DocumentChange::Put { name, version, content, definition } => {
                self.put_document(name, version, &content, definition, now)
            }
            DocumentChange::Remove { name, version } => {
                document_at(&self.env.view, &name, Some(version))?;
                let key = documents::key(&name);
                Ok((Vec::from_iter(self.draft(key.kind, key.id, None, now)?), done()))
            }
            DocumentChange::PutService { current: None, spec, document, auth } => {
                self.create_service(spec, auth, Some(document), now)
            }
            DocumentChange::PutService { current: Some((id, version)), spec, document, auth } => {
                let service = service_at(&self.env.view, id, version)?;
                let (auth, document) = (AuthChange::Set(auth), Some(document));
                self.update_service(&service, spec, auth, document, Direction::Forward, now)
            }
        }
    }

    /// Stores a document, which is an object of another API such as Kubernetes. `definition` is the part that the core
    /// acts on, if any. `version` is `None` for a document that must not exist yet.
    fn put_document(
        &mut self,
        name: String,
        version: Option<u64>,
        content: &StoredContent,
        mut definition: Option<Definition>,
        now: Now,
    ) -> Outcome {
        self.env.view.refresh_attached();
        let view = &self.env.view;
        let identity =
            document_at(view, &name, version)?.map(|document| (document.id, document.created));
        match &mut definition {
            Some(Definition::Endpoint(endpoint)) => {
                choose_address(view, &name, endpoint)?;
                choose_ports(view, &name, endpoint)?;
            }
            Some(Definition::Routes(routes)) => {
                let old = view.documents().get(&name).and_then(Document::routing);
                check_document_routes(view, old, routes)?;
                parse_routes(routes)
                    .1
                    .first()
                    .map_or(Ok(()), |error| Err(invalid(error.to_string())))?;
            }
            Some(Definition::Autoscaler(autoscaler)) => {
                check_replicas(
                    view,
                    &autoscaler.service,
                    autoscaler.max.max(autoscaler.min).into(),
                )?;
            }
            Some(Definition::Binding | Definition::NetworkPolicy(_) | Definition::Budget(_))
            | None => {}
        }
        enforce_definition(view, &name, definition.as_ref())?;
        // An update keeps the id and the creation stamp, which decides conflicts between documents.
        let (id, created) = identity.unwrap_or_else(|| {
            (self.env.rng.random(), self.store.stamp(self.env, self.peers, now))
        });
        let key = documents::key(&name);
        let body = DocumentBody {
            name,
            id,
            created,
            definition: serde_json::to_string(&definition).map_err(|e| invalid(e.to_string()))?,
            is_encrypted: content.is_encrypted,
            content: content.bytes.bytes().to_vec(),
        };
        let body = wire::encode(&body).map_err(|error| invalid(error.to_string()))?;
        Ok((Vec::from_iter(self.draft(key.kind, key.id, Some(body), now)?), done()))
    }
}

/// Returns the document if it has this version, or if both are absent.
fn document_at<'v>(
    view: &'v View,
    name: &str,
    version: Option<u64>,
) -> Result<Option<&'v Document>, CommandError> {
    let found = view.documents().get(name);
    require_version(found.map(Document::version), version)?;
    Ok(found)
}

fn choose_address(view: &View, name: &str, endpoint: &mut Endpoint) -> Result<(), CommandError> {
    let network = view
        .networks()
        .get(endpoint.network)
        .ok_or_else(|| not_found(format!("network {} not found", endpoint.network)))?;
    let (attached, id) = (view.attached(), endpoint_id(name));
    let address = attached.address(network.id, id).or_else(|| attached.free_address(network, id));
    endpoint.address = if endpoint.has_virtual_ip() { address } else { None };
    if endpoint.has_virtual_ip() && address.is_none() {
        return Err(invalid(format!("network {} has no free virtual IP", network.name)));
    }
    Ok(())
}

/// Checks the published ports that the endpoint names, and chooses the others among those that its namespace allows.
fn choose_ports(view: &View, name: &str, endpoint: &mut Endpoint) -> Result<(), CommandError> {
    // Names the service or the other document that already publishes a port.
    let user = |protocol: Protocol, port: u16| {
        let services = view.services().index().publishing(protocol, port);
        let mut services = services.filter_map(|id| Some(view.services().get(id)?.name()));
        let document = view.attached().document_ports.get(&(protocol, port));
        services.next().or(document.map(String::as_str).filter(|other| *other != name))
    };
    let mut own = BTreeSet::new();
    for port in &endpoint.ports {
        // Port 0 asks for any free port, which is chosen below.
        let Some(number) = port.published.filter(|number| *number != 0) else { continue };
        let is_repeated = !own.insert((port.protocol, number));
        if let Some(user) = user(port.protocol, number).or(is_repeated.then_some(name)) {
            return Err(invalid(format!("port {number} is already in use by {user}")));
        }
    }
    let namespace = view.access().namespaces.owner(name);
    let is_allowed = |port: &u16| {
        namespace.is_none_or(|namespace| namespace.allows(AllowanceKind::Ports, &port.to_string()))
    };
    // Nodes that choose at the same time should choose differently.
    let first = (Digest::of_bytes(name.as_bytes()).0 % DYNAMIC_PORTS.len() as u128) as usize;
    for port in endpoint.ports.iter_mut().filter(|port| port.published == Some(0)) {
        let all = DYNAMIC_PORTS.cycle().skip(first).take(DYNAMIC_PORTS.len());
        let mut free = all.filter(|number| {
            user(port.protocol, *number).is_none() && !own.contains(&(port.protocol, *number))
        });
        port.published = free.find(is_allowed);
        own.extend(port.published.map(|chosen| (port.protocol, chosen)));
        // A port that is published under its own number is reachable without a second one.
        if port.published.is_none() && !port.publishes_port {
            let (min, max) = DYNAMIC_PORTS.into_inner();
            let remedy = namespace.map(|namespace| {
                format!(
                    " and allowed in namespace {0}. An admin allows some with `shoal namespace update {0} --ports FIRST-LAST`",
                    namespace.name
                )
            });
            return Err(invalid(format!(
                "no port from {min} to {max} is free{}",
                remedy.unwrap_or_default()
            )));
        }
    }
    Ok(())
}
