//! Translates a service: its mode, restart policy, placement and labels.

use serde_json::{Value, json};
use shoal_model::spec::routes::{self, RouteError};
use shoal_model::spec::schema::SubmittedSpec;
use shoal_model::spec::{bundle, volume_policy};

use crate::json::{entries, field, items, push, scalar, text};
use crate::translator::Translator;
use crate::{
    CONTAINER_NAME_LABEL, PullPolicy, Service, container, domains, keys, member_groups, ports,
};

const RESTART_POLICY: &str = "TaskTemplate.RestartPolicy";

impl Service {
    pub fn fields(&self) -> SubmittedSpec {
        SubmittedSpec::of(&self.spec)
    }

    pub fn add_constraint(&mut self, constraint: &str) {
        push(field(&mut self.spec, "TaskTemplate.Placement.Constraints"), json!(constraint));
    }

    pub fn set_label(&mut self, name: &str, value: &str) {
        self.spec["Labels"][name] = json!(value);
    }

    /// Removes the service's labels that apply to one volume, such as `shoal.copies.VOLUME`.
    pub fn remove_volume_labels(&mut self, volume: &str) {
        let suffix = format!(".{volume}");
        if let Some(labels) = self.spec["Labels"].as_object_mut() {
            labels.retain(|name, _| !name.ends_with(&suffix));
        }
    }

    pub fn remove_bundle_label(&mut self) {
        if bundle::label(&self.fields()).is_some()
            && let Some(labels) = self.spec["Labels"].as_object_mut()
        {
            labels.retain(|name, _| name != volume_policy::WITH);
        }
    }

    /// Whether both run the same code: they name one image, or Compose builds their images from the same definition.
    pub fn shares_image_with(&self, other: &Self) -> bool {
        let [own, theirs] = [self, other].map(|service| service.fields().container().image.clone());
        let [(own_tag, own_digest), (tag, digest)] =
            [&own, &theirs].map(|image| image.split_once('@').unwrap_or((image, image)));
        own_tag == tag || own_digest == digest || !self.build.is_null() && self.build == other.build
    }

    /// Whether this service appears to be a client of `other` that comes with its image, as `psql` does with `postgres`: its
    /// command or its variables name that host. The image of an application, which the project builds, has no such clients.
    pub fn is_client_of(&self, other: &Self) -> bool {
        let spec = self.fields();
        let container = spec.container();
        let texts = container.command.iter().chain(&container.args).chain(&container.env);
        let mut words = texts
            .flat_map(|text| text.split("//"))
            .flat_map(|text| text.split([' ', '\n', '=', '@', ':', ',', '"', '\'']))
            .filter_map(|word| word.split('/').next());
        other.build.is_null() && words.any(|word| word == other.key || word == other.name)
    }

    pub(crate) fn container(&mut self) -> &mut Value {
        field(&mut self.spec, "TaskTemplate.ContainerSpec")
    }
}

impl Translator<'_> {
    pub(crate) fn add_service(&mut self, key: &str, source: &Value) {
        let name = crate::service_name(&self.stack.name, key);
        let image = source["image"]
            .as_str()
            .map_or_else(|| format!("{}-{key}", self.stack.name), str::to_owned);
        let mut spec = json!({
            "Name": name,
            "Labels": self.labels(&source["deploy"]["labels"]),
            "TaskTemplate": {"ContainerSpec": {"Image": image, "Labels": self.labels(&source["labels"])}},
            "EndpointSpec": {},
        });
        spec["Labels"]["com.docker.stack.image"] = json!(image);
        let pull_policy = match text(&source["pull_policy"]) {
            "" | "missing" | "if_not_present" => PullPolicy::IfMissing,
            "never" | "build" => PullPolicy::Never,
            _ => PullPolicy::Always,
        };
        let anonymous = &self.project["x-shoal"]["anonymous_volumes"];
        let mut service = Service {
            key: key.to_owned(),
            name,
            spec,
            is_built: !source["build"].is_null(),
            build: without_tags(&source["build"]),
            pull_policy,
            discards_anonymous_volumes: anonymous == "discard" || anonymous[key] == "discard",
            ..Service::default()
        };
        let mut refusals = keys::copy_fields(source, &mut service.spec);
        let results = [
            set_mode(source, self.must_complete(key), &mut service),
            set_restart_policy(source, &mut service),
            set_resources(source, &mut service.spec["TaskTemplate"]["Resources"]),
            set_placement(source, &mut service),
            self.attach_networks(source, &mut service),
            member_groups::declare(source, &mut service),
        ];
        refusals.extend(results.into_iter().filter_map(Result::err));
        refusals.extend(container::translate(source, service.container()));
        refusals.extend(ports::publish(source, &mut service));
        refusals.extend(self.attach_assets(source, &mut service));
        self.report(key, refusals);
        if let Some(name) = source["container_name"].as_str() {
            let note = format!(
                "{name} is its name in DNS, exec, logs and cp, but not that of a container"
            );
            service.add_field("Labels", CONTAINER_NAME_LABEL, json!(name), Some(note));
        }
        self.add_mounts(source, &mut service);
        self.add_dependencies(source, &mut service);
        copy_routes(source, &mut service);
        let refusals = domains::expand(source, &mut service);
        self.report(key, refusals);
        for config in ["UpdateConfig", "RollbackConfig"] {
            if let Some(Value::Object(config)) = service.spec.get_mut(config) {
                config.entry("Parallelism").or_insert(json!(1));
            }
        }
        self.stack.services.push(service);
    }
}

pub(crate) fn replicas(source: &Value) -> u64 {
    source["deploy"]["replicas"].as_u64().or(source["scale"].as_u64()).unwrap_or(1)
}

fn set_mode(source: &Value, must_complete: bool, service: &mut Service) -> Result<(), String> {
    let count = replicas(source);
    service.spec["Mode"] = match (text(&source["deploy"]["mode"]), must_complete) {
        ("" | "replicated", false) => json!({"Replicated": {"Replicas": count}}),
        ("" | "replicated" | "replicated-job", _) => {
            json!({"ReplicatedJob": {"MaxConcurrent": count, "TotalCompletions": count}})
        }
        ("global", false) => json!({"Global": {}}),
        ("global" | "global-job", _) => json!({"GlobalJob": {}}),
        (other, _) => {
            return Err(format!(
                "deploy.mode: expected replicated, global, replicated-job or global-job, not {other}"
            ));
        }
    };
    Ok(())
}

/// `restart` completes the fields that were copied from `deploy.restart_policy`. A service with neither gets its default later.
/// A job that `depends_on` implies gets one attempt, as in Compose.
fn set_restart_policy(source: &Value, service: &mut Service) -> Result<(), String> {
    let is_implied_job =
        service.fields().mode.kind().is_job() && !text(&source["deploy"]["mode"]).ends_with("-job");
    let has_policy = !source["deploy"]["restart_policy"].is_null();
    let restart = text(&source["restart"]);
    let (name, attempts) = restart.split_once(':').unwrap_or((restart, "0"));
    let (condition, attempts) = match (name, attempts.parse::<u32>()) {
        ("", _) if has_policy || !is_implied_job => return Ok(()),
        ("" | "no", _) => ("none", None),
        ("always" | "unless-stopped", _) => ("any", None),
        ("on-failure", Ok(attempts)) => ("on-failure", Some(attempts)),
        _ => {
            return Err(format!(
                "restart: expected no, always, unless-stopped or on-failure[:COUNT], not {restart}"
            ));
        }
    };
    let mut implied = vec![("Condition", json!(condition))];
    implied.extend(attempts.map(|attempts| ("MaxAttempts", json!(attempts))));
    let named = text(&source["deploy"]["restart_policy"]["condition"]);
    for (name, value) in implied {
        if !has_policy {
            field(&mut service.spec, RESTART_POLICY)[name] = value;
        } else if ["", condition].contains(&named)
            && service.spec["TaskTemplate"]["RestartPolicy"][name].is_null()
        {
            // Earlier releases ignored `restart` beside a policy, and a running service is not restarted for it.
            service.add_field(RESTART_POLICY, name, value, None);
        }
    }
    Ok(())
}

fn set_resources(source: &Value, resources: &mut Value) -> Result<(), String> {
    for resource in items(&source["deploy"]["resources"]["reservations"]["generic_resources"]) {
        let discrete = &resource["discrete_resource_spec"];
        let reserved =
            json!({"DiscreteResourceSpec": {"Kind": discrete["kind"], "Value": discrete["value"]}});
        push(field(resources, "Reservations.GenericResources"), reserved);
    }
    // Compose limits the sum of memory and swap.
    if let Ok(total) = scalar(&source["memswap_limit"]).parse::<i64>() {
        resources["SwapBytes"] =
            match resources["Limits"]["MemoryBytes"].as_i64() {
                Some(_) if total == -1 => json!(-1),
                Some(memory) if (0..=total).contains(&memory) => json!(total - memory),
                _ => return Err(
                    "memswap_limit: it includes the memory, so set a mem_limit that is not larger"
                        .to_owned(),
                ),
            };
    }
    Ok(())
}

fn set_placement(source: &Value, service: &mut Service) -> Result<(), String> {
    let placement = &mut service.spec["TaskTemplate"]["Placement"];
    for preference in items(&source["deploy"]["placement"]["preferences"]) {
        push(
            &mut placement["Preferences"],
            json!({"Spread": {"SpreadDescriptor": preference["spread"]}}),
        );
    }
    match Vec::from_iter(text(&source["platform"]).split('/'))[..] {
        ["" | "linux"] => {}
        ["linux", architecture, ..] => {
            placement["Platforms"] = json!([{"OS": "linux", "Architecture": architecture}])
        }
        _ => {
            return Err(
                "platform: hosts run only Linux containers. Use a value such as linux/amd64"
                    .to_owned(),
            );
        }
    }
    Ok(())
}

/// Under Compose, Traefik's labels are on the container. In a cluster, they are read from the service.
fn copy_routes(source: &Value, service: &mut Service) {
    let is_route = |(name, _): &(&String, &Value)| name.starts_with("traefik.");
    if !entries(&source["deploy"]["labels"]).any(|label| is_route(&label)) {
        for (name, value) in entries(&source["labels"]).filter(is_route) {
            service.spec["Labels"][name] = value.clone();
        }
        route_to_exposed_port(source, service);
    }
}

/// Under Compose, a route needs no port label if the container exposes a single port.
fn route_to_exposed_port(source: &Value, service: &mut Service) {
    let [exposed] = Vec::from_iter(items(&source["expose"]))[..] else { return };
    let Ok(port) = scalar(exposed).trim_end_matches("/tcp").parse::<u16>() else { return };
    let fields = service.fields();
    // A further Traefik service would change which one the routers select.
    if fields
        .labels
        .keys()
        .any(|label| label.to_ascii_lowercase().starts_with("traefik.http.services."))
    {
        return;
    }
    for error in routes::of_spec(&fields).1 {
        if let RouteError::NoPort { name } = error {
            let label = format!("traefik.http.services.{name}.loadbalancer.server.port");
            service.spec["Labels"][label] = json!(port.to_string());
        }
    }
}

fn without_tags(build: &Value) -> Value {
    let mut build = build.clone();
    if let Some(fields) = build.as_object_mut() {
        fields.retain(|name, _| name != "tags");
    }
    build
}
