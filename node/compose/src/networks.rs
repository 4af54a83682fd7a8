//! Translates networks and DNS aliases.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::json::{entries, field, items, push, remove_nulls, scalar, text};
use crate::translator::Translator;
use crate::{Network, Service};

impl Translator<'_> {
    pub(crate) fn attach_networks(
        &mut self,
        source: &Value,
        service: &mut Service,
    ) -> Result<(), String> {
        let mut attachments = BTreeMap::new();
        match text(&source["network_mode"]) {
            "" => {}
            mode @ ("host" | "bridge") => {
                _ = attachments.insert(mode.to_owned(), json!({"Target": mode}))
            }
            "none" => {
                return Err(
                    "network_mode: none is not supported. Use a network with `internal: true`"
                        .to_owned(),
                );
            }
            shared if shared.contains(':') => return self.join_network(source, service),
            other => return Err(format!("network_mode: {other} is not supported. Use `networks`")),
        }
        for (key, settings) in entries(&source["networks"]) {
            let name = self.add_network(key);
            let mut attachment = json!({"Target": name, "DriverOpts": settings["driver_opts"]});
            if !is_predefined(&name) {
                attachment["Aliases"] = json!(self.aliases(&service.key, source, settings));
            }
            attachments.insert(name, attachment);
        }
        service.spec["TaskTemplate"]["Networks"] = attachments.into_values().collect();
        Ok(())
    }

    /// The names under which Compose's other containers would find this one.
    fn aliases(&self, key: &str, source: &Value, settings: &Value) -> Vec<String> {
        let mut aliases = Vec::from_iter(items(&settings["aliases"]).map(scalar));
        aliases.push(key.to_owned());
        let links =
            entries(&self.project["services"]).flat_map(|(_, other)| items(&other["links"]));
        let linked = links.filter_map(|link| text(link).strip_prefix(key)?.strip_prefix(':'));
        for name in
            linked.chain(source["container_name"].as_str()).chain(source["hostname"].as_str())
        {
            if !name.contains("{{") && !aliases.iter().any(|alias| alias == name) {
                aliases.push(name.to_owned());
            }
        }
        aliases
    }

    /// Returns the network's name in the cluster.
    fn add_network(&mut self, key: &str) -> String {
        let definition = &self.project["networks"][key];
        let name = self.name_of(key, definition);
        if is_predefined(&name) || self.stack.networks.iter().any(|network| network.name == name) {
            return name;
        }
        let ipam = &definition["ipam"];
        let is_overlay = matches!(text(&definition["driver"]), "" | "bridge" | "overlay")
            && matches!(text(&ipam["driver"]), "" | "default")
            && !entries(&definition["driver_opts"]).any(|(option, _)| option.contains(".bridge."));
        if !is_overlay {
            self.refusals.push(format!(
                "networks.{key}: an overlay network cannot have this driver or these options. Remove them, or create the network with `docker network create --scope swarm` and declare it as external"
            ));
        }
        let mut spec = json!({
            "Name": name,
            "Driver": "overlay",
            "Labels": self.labels(&definition["labels"]),
            "Options": definition["driver_opts"],
            "Internal": definition["internal"],
            "Attachable": definition["attachable"],
        });
        for range in items(&ipam["config"]) {
            push(field(&mut spec, "IPAM.Config"), json!({"Subnet": range["subnet"]}));
        }
        remove_nulls(&mut spec);
        let spec = if definition["external"] == true { None } else { Some(spec) };
        self.stack.networks.push(Network { name: name.clone(), spec });
        name
    }
}

pub(crate) fn is_predefined(network: &str) -> bool {
    matches!(network, "host" | "bridge" | "none")
}
