//! The container of `shoal run`: a job with one task, which is made from the template of a service, its *origin*.
//!
//! As a job it passes admission, counts against quotas, and follows a replicated volume to its writer. Its container starts only
//! when a client has attached, so no output is lost, and neither a failover nor a restore repeats the command.

use membership::id::NodeId;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::pool::POOL_LABEL;
use super::schema::SubmittedSpec;
use super::volumes::VolumeReplication;
use super::{PARTITION_LABEL, SpecError, invalid, lifecycle, private_ports};

/// Internal label: On the job of `shoal run`: the name of the original service.
pub const ORIGIN_LABEL: &str = "shoal.run.service";
/// Internal label: On the job of `shoal run`: the id of the node that the client is connected to.
pub const NODE_LABEL: &str = "shoal.run.node";
/// Internal label: Marks the container of `shoal run`, which waits for a client.
pub const CONTAINER_LABEL: &str = "shoal.run";
/// The longest name of an origin that leaves room for the suffix.
const MAX_STEM_BYTES: usize = 52;
/// Programs whose options say what is run, as in `sh -c` and `python -m`.
const INTERPRETERS: [&str; 11] =
    ["sh", "ash", "bash", "dash", "zsh", "java", "node", "perl", "php", "python", "ruby"];

/// A client's changes to the origin's container.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct OneOff {
    /// Replaces the arguments of the entrypoint, unless it is empty.
    pub command: Vec<String>,
    /// Replaces the entrypoint and its arguments. An empty text removes them.
    pub entrypoint: Option<String>,
    /// Each is `NAME=VALUE`.
    pub env: Vec<String>,
    pub user: Option<String>,
    pub workdir: Option<String>,
    pub tty: bool,
}

/// The settings of a one-off container that the node chooses.
#[derive(Clone, Copy, Debug)]
pub struct Setting {
    /// Distinguishes the one-off containers of a service.
    pub random: u32,
    /// The node that the client is connected to.
    pub node: NodeId,
    /// The replica whose volumes it gets.
    pub slot: u32,
    /// The host that has the data, unless replication finds it.
    pub host: Option<NodeId>,
    /// Without a quota nothing is reserved, because a large service would leave no room for its own console.
    pub has_quota: bool,
}

impl OneOff {
    /// Returns the spec of the job, which has no ports, aliases, routes, probes, hooks, init containers or sidecars.
    ///
    /// # Errors
    /// The name of a volume cannot be determined.
    pub fn spec(&self, origin: &Value, setting: Setting) -> Result<Value, SpecError> {
        let fields = SubmittedSpec::of(origin);
        let mut task = origin["TaskTemplate"].clone();
        let networks = fields.all_networks().map(|network| json!({ "Target": network.target }));
        task["Networks"] = networks.collect();
        task["RestartPolicy"] = json!({ "Condition": "none" });
        // The output may be a database dump, which must not stay in a log.
        task["LogDriver"] = json!({ "Name": "none" });
        let mut constraints = fields.task_template.placement.constraints.clone();
        constraints.extend(setting.host.map(|host| format!("node.id=={host}")));
        task["Placement"] =
            json!({ "Constraints": constraints, "Platforms": task["Placement"]["Platforms"] });
        if !setting.has_quota
            && let Some(Value::Object(reserved)) = task.pointer_mut("/Resources/Reservations")
        {
            reserved.retain(|resource, _| resource == "GenericResources");
        }
        self.edit_container(&mut task["ContainerSpec"], &fields);
        expand_volume_names(&mut task["ContainerSpec"], &fields, setting.slot)?;
        // A replicated volume gives the job its own policy. A stricter one here would extend to the origin.
        let mut labels = json!({
            ORIGIN_LABEL: fields.name, NODE_LABEL: setting.node.to_string(), PARTITION_LABEL: "available",
        });
        if let Some(pool) = fields.pool() {
            labels[POOL_LABEL] = json!(pool);
        }
        Ok(json!({
            "Name": format!("{:.MAX_STEM_BYTES$}-run-{:06x}", fields.name, setting.random >> 8),
            "Labels": labels,
            "TaskTemplate": task,
            "Mode": { "ReplicatedJob": { "MaxConcurrent": 1, "TotalCompletions": 1 } },
            "EndpointSpec": { "Mode": "dnsrr" },
        }))
    }

    fn edit_container(&self, container: &mut Value, origin: &SubmittedSpec) {
        let mut labels = origin.container().labels.clone();
        let dropped = ["shoal.probe.", "shoal.hook.", "shoal.init.", "shoal.sidecar.", "traefik."];
        labels.retain(|name, _| !dropped.iter().any(|prefix| name.starts_with(prefix)));
        labels.remove(private_ports::LABEL);
        labels.insert(CONTAINER_LABEL.to_owned(), "true".to_owned());
        let mut env = origin.container().env.clone();
        for entry in &self.env {
            let name = entry.split('=').next().unwrap_or_default();
            env.retain(|old| old.split('=').next() != Some(name));
            labels.remove(&format!("{}{name}", lifecycle::ENV_PREFIX));
            // Unlike the origin's values, these are not templates.
            env.push(entry.replace("{{", r#"{{"{{"}}"#));
        }
        container["Labels"] = json!(labels);
        container["Env"] = json!(env);
        container["Hostname"] = json!("");
        container["Healthcheck"] = json!({ "Test": ["NONE"] });
        container["TTY"] = json!(self.tty);
        container["OpenStdin"] = json!(true);
        for (key, value) in [("User", &self.user), ("Dir", &self.workdir)] {
            if let Some(value) = value {
                container[key] = json!(value);
            }
        }
        if self.entrypoint.is_some() {
            container["Command"] = json!(self.words());
            container["Args"] = json!([]);
        } else if !self.command.is_empty() {
            container["Args"] = json!(self.command);
        }
    }

    /// The entrypoint and the command, as far as the client has given them.
    pub fn words(&self) -> Vec<String> {
        let entrypoint = self.entrypoint.iter().filter(|program| !program.is_empty());
        entrypoint.chain(&self.command).cloned().collect()
    }

    /// Whether it would start the origin's program a second time, perhaps with other options.
    pub fn repeats(&self, entrypoint: &[String], command: &[String]) -> bool {
        let words = self.words();
        // The entrypoints of database images take leading options as those of their server.
        if words.first().is_none_or(|first| first.starts_with('-')) {
            return true;
        }
        [command.to_vec(), [entrypoint, command].concat()]
            .iter()
            .any(|own| is_same_program(&words, own))
    }
}

fn is_same_program(one: &[String], other: &[String]) -> bool {
    let split = |words: &[String]| {
        let (program, arguments) = words.split_first()?;
        Some((program.rsplit('/').next()?.to_owned(), arguments.to_vec()))
    };
    let (Some((program, mut arguments)), Some((other_program, mut other_arguments))) =
        (split(one), split(other))
    else {
        return false;
    };
    if !INTERPRETERS.contains(&program.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.')) {
        for words in [&mut arguments, &mut other_arguments] {
            let first_option = words.iter().position(|word| word.starts_with('-'));
            words.truncate(first_option.unwrap_or(words.len()));
        }
    }
    program == other_program && arguments == other_arguments
}

/// The job has another name and slot than the origin, so a template that uses them would name another volume.
fn expand_volume_names(
    container: &mut Value,
    origin: &SubmittedSpec,
    slot: u32,
) -> Result<(), SpecError> {
    let names = VolumeReplication::new(origin, Vec::new(), 0);
    let Some(Value::Array(mounts)) = container.get_mut("Mounts") else { return Ok(()) };
    for mount in mounts {
        let source = mount["Source"].as_str().unwrap_or_default().to_owned();
        if [".Service.", ".Task.Slot", ".Task.Index"].iter().any(|value| source.contains(value)) {
            let expanded = names.expand(&source, slot).map_err(|_| {
                invalid(format!("the name of volume {source} cannot be determined outside a replica: use `shoal exec`"))
            })?;
            mount["Source"] = json!(expanded);
        }
    }
    Ok(())
}

impl SubmittedSpec {
    /// For the job of a one-off container, the name of its origin.
    pub fn one_off_origin(&self) -> Option<&str> {
        self.label(ORIGIN_LABEL)
    }

    /// For the job of a one-off container, the node that its client is connected to.
    pub fn one_off_node(&self) -> Option<NodeId> {
        self.label(NODE_LABEL)?.parse().ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::ServiceSpec;

    const BACK: &str = "0000000000000000000000001";
    const SETTING: Setting =
        Setting { random: 0xabcd_ef00, node: NodeId(7), slot: 2, host: None, has_quota: false };

    fn words(line: &str) -> Vec<String> {
        line.split_whitespace().map(str::to_owned).collect()
    }

    fn origin() -> Value {
        json!({
            "Name": "shop_db",
            "Labels": {"traefik.http.routers.a.rule": "Host(`a`)", "shoal.partition": "fenced", "com.docker.stack.namespace": "shop"},
            "EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": 80}]},
            "TaskTemplate": {
                "Networks": [{"Target": BACK, "Aliases": ["db"]}],
                "Resources": {"Limits": {"MemoryBytes": 1 << 30}, "Reservations": {"MemoryBytes": 1 << 29}},
                "Placement": {"MaxReplicas": 1, "Constraints": ["node.labels.disk==ssd"]},
                "ContainerSpec": {
                    "Image": "db", "Args": ["serve"], "Env": ["A=1", "B=2"],
                    "Labels": {"shoal.sidecar.x.image": "x", "shoal.env.C": "secret:c", "shoal.publish": "127.0.0.1:1:1", "team": "shop"},
                    "Mounts": [{"Type": "volume", "Source": "{{.Service.Name}}-{{.Task.Slot}}", "Target": "/data"}],
                },
            },
        })
    }

    #[test]
    fn the_job_has_the_data_of_its_origin_and_gets_no_traffic() {
        let request =
            OneOff { command: words("psql"), env: words("A={{x}} C=3"), ..OneOff::default() };
        let json = request.spec(&origin(), Setting { host: Some(NodeId(9)), ..SETTING }).unwrap();
        let job = SubmittedSpec::of(&json);
        assert_eq!(job.name, "shop_db-run-abcdef");
        assert_eq!((job.one_off_origin(), job.one_off_node()), (Some("shop_db"), Some(NodeId(7))));
        assert_eq!(job.container().mounts[0].source, "shop_db-2");
        assert_eq!(job.container().args, ["psql"]);
        assert_eq!(job.container().env, ["B=2", r#"A={{"{{"}}x}}"#, "C=3"]);
        assert_eq!(Vec::from_iter(job.container().labels.keys()), [CONTAINER_LABEL, "team"]);
        assert_eq!(job.task_template.placement.constraints[1], format!("node.id=={}", NodeId(9)));
        assert_eq!(json["TaskTemplate"]["Networks"], json!([{"Target": BACK}]));
        assert!(job.endpoint_spec.ports.is_empty() && job.stack().is_none());
        assert!(!json["Labels"].to_string().contains("traefik"));
        assert_eq!(crate::spec::labels::warnings(&job), Vec::<String>::new());
        assert!(ServiceSpec::interpret(job.into(), &json).unwrap().mode.is_job());
    }

    #[test]
    fn only_a_job_under_a_quota_reserves_resources() {
        for (has_quota, reserved) in [(true, 1 << 29), (false, 0)] {
            let json = OneOff::default().spec(&origin(), Setting { has_quota, ..SETTING }).unwrap();
            let resources = SubmittedSpec::of(&json).task_template.resources.clone();
            assert_eq!(resources.reservations.memory_bytes, reserved);
            assert_eq!(resources.limits.memory_bytes, 1 << 30);
        }
    }

    #[test]
    fn the_program_of_the_origin_is_recognised_with_other_options() {
        for (entrypoint, own, command, repeats) in [
            ("init.sh", "postgres", "", true),
            ("init.sh", "postgres", "-c fsync=off", true),
            ("init.sh", "postgres -c work_mem=1GB", "/usr/bin/postgres -p 5433", true),
            ("init.sh", "postgres", "init.sh postgres", true),
            ("", "python3 -m app", "python3 -m app", true),
            ("init.sh", "postgres", "psql -h db", false),
            ("", "python3.12 -m app", "python3.12 -m pytest", false),
            ("", "sh -c serve", "sh", false),
            ("", "bundle exec rails server", "bundle exec rails console", false),
        ] {
            let request = OneOff { command: words(command), ..OneOff::default() };
            assert_eq!(request.repeats(&words(entrypoint), &words(own)), repeats, "{command}");
        }
    }
}
