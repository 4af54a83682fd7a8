//! The raw, unvalidated form of a scenario file. simulations/scenarios.md describes every key. Unknown keys are
//! errors, so that a typo does not produce a scenario that tests nothing.

use std::collections::BTreeMap;

use serde::Deserialize;

/// A string or a list of strings. Numbers, such as a host's, need no quotes.
#[derive(Clone, Debug, Deserialize)]
#[serde(from = "Written")]
pub struct Texts(Vec<String>);

#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a string or a number, or a list of them")]
enum Written {
    One(Word),
    Many(Vec<Word>),
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a string or a number")]
enum Word {
    Number(u64),
    Text(String),
}

impl From<Written> for Texts {
    fn from(written: Written) -> Self {
        let text = |word| match word {
            Word::Number(number) => number.to_string(),
            Word::Text(text) => text,
        };
        Self(match written {
            Written::One(word) => vec![text(word)],
            Written::Many(words) => words.into_iter().map(text).collect(),
        })
    }
}

impl Texts {
    pub fn all(&self) -> Vec<&str> {
        self.0.iter().map(String::as_str).collect()
    }
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct File {
    /// Descriptive text. The built-in scenarios set all three fields.
    #[serde(default)]
    pub title: String,
    #[serde(default)]
    pub about: String,
    #[serde(default)]
    pub look_at: String,
    pub duration: String,
    pub seed: Option<u64>,
    pub gossip: Option<String>,
    /// The maximum initial clock offset.
    pub clocks_off: Option<String>,
    /// Whether to heal all faults and check liveness after `duration`. With `false` the run just ends.
    pub heal: Option<bool>,
    #[serde(default)]
    pub network: Network,
    #[serde(default)]
    pub engine: Engine,
    pub hosts: Vec<Hosts>,
    #[serde(default)]
    pub services: Vec<Service>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub namespaces: Vec<Namespace>,
    #[serde(default)]
    pub timeline: Vec<RawStep>,
    pub churn: Option<Churn>,
    #[serde(default)]
    pub expect: Expect,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Network {
    pub delay: Option<Texts>,
    pub loss: Option<String>,
    pub duplicated: Option<String>,
    pub reordered: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Engine {
    pub start: Option<Texts>,
    pub stop: Option<Texts>,
    pub start_fails: Option<String>,
    pub events_lost: Option<String>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Hosts {
    pub name: Option<String>,
    pub count: Option<usize>,
    pub zone: Option<String>,
    /// The number of zones to spread the hosts over.
    pub zones: Option<usize>,
    pub rack: Option<String>,
    pub racks: Option<usize>,
    pub cpus: Option<f64>,
    pub memory: Option<String>,
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    #[serde(default)]
    pub node_labels: BTreeMap<String, String>,
    /// The hosts have no token, so their attempts to join are rejected.
    pub outsider: Option<bool>,
    /// When the hosts first start. By default they start before the timeline begins.
    pub joins: Option<String>,
    /// The hosts start only when the cluster provisions them.
    pub ordered: Option<bool>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Service {
    pub name: String,
    pub replicas: Option<u64>,
    pub global: Option<bool>,
    pub behaves: Option<String>,
    pub cpus: Option<f64>,
    pub memory: Option<String>,
    #[serde(default)]
    pub constraints: Vec<String>,
    #[serde(default)]
    pub spread: Vec<String>,
    pub max_per_node: Option<u64>,
    pub partition: Option<String>,
    pub priority: Option<i32>,
    pub health_check: Option<bool>,
    /// The `shoal.scale` label, which enables autoscaling.
    pub scale: Option<String>,
    /// The service's load, in cores.
    pub load: Option<f64>,
    /// The load arrives as HTTP requests.
    pub routes: Option<bool>,
    /// Gives each replica a replicated volume with this many copies.
    pub copies: Option<u32>,
    pub update: Option<Update>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Update {
    pub parallelism: Option<u64>,
    pub order: Option<String>,
    pub delay: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RawStep {
    pub at: String,
    #[serde(rename = "do")]
    pub action: String,
    pub on: Option<Texts>,
    pub from: Option<Texts>,
    pub to: Option<Texts>,
    /// Names the selected hosts for later steps.
    #[serde(rename = "as")]
    pub named: Option<String>,
    #[serde(rename = "for")]
    pub lasts: Option<Texts>,
    pub every: Option<String>,
    pub times: Option<u32>,
    pub apart: Option<String>,
    pub service: Option<String>,
    pub replicas: Option<u64>,
    pub spec: Option<Service>,
    pub by: Option<String>,
    pub loss: Option<String>,
    pub delay: Option<Texts>,
    pub duplicated: Option<String>,
    pub reordered: Option<String>,
    pub start: Option<Texts>,
    pub share: Option<String>,
    pub containers: Option<bool>,
    pub disk: Option<String>,
    pub cpus: Option<f64>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Churn {
    pub faults: Option<Vec<String>>,
    pub pause: Option<Texts>,
    pub from: Option<String>,
    pub until: Option<String>,
    pub operators: Option<bool>,
    pub most_services: Option<usize>,
    pub most_replicas: Option<u64>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Expect {
    pub detected_within: Option<String>,
    pub recovered_within: Option<String>,
    pub gap_at_most: Option<String>,
    pub settled_within: Option<String>,
    pub no_false_verdict: Option<bool>,
    pub moves_at_most: Option<u64>,
    pub needless_moves_at_most: Option<u64>,
    pub duplicate_seconds_at_most: Option<u64>,
    pub gap_seconds_at_most: Option<u64>,
    pub running_at_least: Option<String>,
    pub running_at_end: Option<String>,
    pub refused_at_most: Option<u64>,
    pub enough_within: Option<String>,
    pub excess_at_most: Option<String>,
    pub turns_at_most: Option<u64>,
    pub ordered_within: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Namespace {
    pub name: String,
    pub weight: Option<u32>,
    pub max_cpus: Option<f64>,
}
