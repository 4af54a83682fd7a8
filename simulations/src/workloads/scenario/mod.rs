//! Scenarios: runs defined in a file, which let users see the effect of a failure before it happens.
//! simulations/scenarios.md describes the format, and [`library`] has the built-in scenarios.
//!
//! A file is deserialized by [`file`], validated as a whole ([`Scenario::parse`]; each error names the key and the
//! valid values), executed by [`play`] and evaluated by [`expect`]. The usual checks run as well.

pub mod action;
pub mod amount;
pub mod expect;
pub mod file;
pub mod from_cluster;
mod inject;
pub mod layout;
pub mod library;
pub mod play;
mod problem;
pub mod service;
pub mod step;
pub mod target;

use serde_json::Value;
use shoal_model::access::namespace::{ShareChange, check_name};

use self::action::Action;
use self::expect::Expect;
use self::layout::Layout;
use self::problem::Problems;
use self::step::{ScenarioStep, quality, range};
use crate::kernel::time::Span;
use crate::models::engine::EngineBehavior;
use crate::models::gossip::GossipTiming;
use crate::models::links::Quality;
use crate::run::faults::{KINDS, Kind};
use crate::workloads::scenario::from_cluster::ImportedCluster;
use crate::world::Fidelity;

pub use problem::ScenarioError;

/// The maximum file size, in bytes.
pub const MAX_BYTES: usize = 1 << 20;

/// Random faults and operators in the background.
#[derive(Clone, Debug, PartialEq)]
pub struct Churn {
    pub kinds: Vec<Kind>,
    pub pause: (Span, Span),
    pub from: Span,
    pub until: Span,
    pub operators: bool,
    pub max_services: usize,
    pub max_replicas: u64,
}

/// A validated scenario.
#[derive(Clone, Debug)]
pub struct Scenario {
    pub name: String,
    pub title: String,
    /// What the scenario demonstrates.
    pub about: String,
    pub look_at: String,
    /// How long the timeline is.
    pub duration: Span,
    pub seed: u64,
    pub gossip: Fidelity,
    pub clocks_off_ms: u64,
    pub heal: bool,
    pub network: Quality,
    pub engine: EngineBehavior,
    pub layout: Layout,
    /// The Docker specs of the services that run before the timeline begins.
    pub services: Vec<Value>,
    /// The services' initial loads, in millicores.
    pub loads: Vec<(String, u64)>,
    pub namespaces: Vec<(String, ShareChange)>,
    pub steps: Vec<ScenarioStep>,
    pub churn: Option<Churn>,
    pub expect: Expect,
    /// Notes for the reader on how the file was mapped to a real cluster.
    pub notes: Vec<String>,
}

/// Returns a fault kind's name in files, such as `one-way` for `OneWay`.
pub fn kind_name(kind: Kind) -> String {
    let mut name = String::new();
    for letter in format!("{kind:?}").chars() {
        if letter.is_ascii_uppercase() && !name.is_empty() {
            name.push('-');
        }
        name.push(letter.to_ascii_lowercase());
    }
    name
}

impl Scenario {
    /// Parses and validates a scenario. `name` identifies the file in messages.
    ///
    /// # Errors
    /// Every problem in the file, each with its key and the valid values.
    pub fn parse(name: &str, text: &str) -> Result<Self, ScenarioError> {
        let file = Self::read(name, text)?;
        Self::on(name, &file, None)
    }

    /// Deserializes the file without validating its values.
    ///
    /// # Errors
    /// Fails on invalid TOML or unknown keys.
    pub fn read(name: &str, text: &str) -> Result<file::File, ScenarioError> {
        if text.len() > MAX_BYTES {
            return Err(ScenarioError::one(name, format!("it is larger than {MAX_BYTES} bytes")));
        }
        toml::from_str(text).map_err(|error: toml::de::Error| {
            ScenarioError::one(name, error.to_string().trim_end().to_owned())
        })
    }

    /// Validates a file. If `cluster` is given, its hosts and services replace those of the file.
    ///
    /// # Errors
    /// As [`Scenario::parse`].
    pub fn on(
        name: &str,
        file: &file::File,
        cluster: Option<ImportedCluster>,
    ) -> Result<Self, ScenarioError> {
        let mut problems = Problems::default();
        let mut span = |key: &str, text: &str| problems.take("", key, amount::span(text));
        let duration = span("duration", &file.duration);
        let clocks_off_ms = span("clocks_off", file.clocks_off.as_deref().unwrap_or("0")).as_ms();
        if duration == Span::ZERO {
            problems.add("", "duration", "must be greater than zero, such as 2m");
        }
        let gossip = match file.gossip.as_deref() {
            None | Some("modelled") => Fidelity::Modelled(GossipTiming::default()),
            Some("real") => Fidelity::Real,
            Some(other) => {
                problems.add("", "gossip", format!("'{other}' is not one of modelled, real"));
                Fidelity::Modelled(GossipTiming::default())
            }
        };
        let net = &file.network;
        let network = quality(
            Quality::default(),
            [&net.loss, &net.duplicated, &net.reordered],
            &net.delay,
            "network",
            &mut problems,
        );
        let engine = engine(&file.engine, &mut problems);
        let written = Layout::of(&file.hosts, &mut problems);
        let specs = file.services.iter().enumerate().map(|(n, service)| {
            service::spec(service, &format!("services[{}]", n + 1), &mut problems)
        });
        let specs: Vec<Value> = specs.collect();
        check_services(file, &specs, &mut problems);
        let loads = file.services.iter().enumerate().filter_map(|(n, service)| {
            let path = format!("services[{}]", n + 1);
            let milli = problems.take(&path, "load", amount::cores(service.load?));
            Some((service.name.clone(), milli))
        });
        let loads = loads.collect();
        let namespaces = namespaces(file, &mut problems);
        let mut expect = Expect::check(&file.expect, &mut problems);
        let mut notes = Vec::new();
        let mut largest = None;
        let (layout, services) = match cluster {
            None => (written, specs.clone()),
            Some(mut cluster) => {
                cluster.map_names(&written);
                largest = cluster.largest();
                expect = expect.size_independent();
                notes = cluster.notes;
                (cluster.layout, cluster.services)
            }
        };
        let mut steps = steps(file, &layout, network, duration, &mut problems);
        if let Some(largest) = largest {
            steps.iter_mut().for_each(|step| {
                notes.extend(map_to_cluster(step, &specs, &services, &largest));
            });
            notes.dedup();
        }
        let churn = file.churn.as_ref().map(|churn| churn_of(churn, duration, &mut problems));
        problems.end(name)?;
        let title = Some(file.title.trim()).filter(|title| !title.is_empty()).unwrap_or(name);
        Ok(Self {
            name: name.to_owned(),
            title: title.to_owned(),
            about: unwrapped(&file.about),
            look_at: unwrapped(&file.look_at),
            duration,
            seed: file.seed.unwrap_or(1),
            gossip,
            clocks_off_ms,
            heal: file.heal.unwrap_or(true),
            network,
            engine,
            layout,
            services,
            loads,
            namespaces,
            steps,
            churn,
            expect,
            notes,
        })
    }
}

/// Redirects a step on a service that exists only in the file to the cluster's largest service, scaling replica counts
/// proportionally. Returns a note for the reader.
fn map_to_cluster(
    step: &mut ScenarioStep,
    written: &[Value],
    services: &[Value],
    (name, replicas): &(String, u64),
) -> Option<String> {
    let known = |service: &str| services.iter().any(|spec| spec["Name"] == service);
    let base = |service: &str| {
        let spec = written.iter().find(|spec| spec["Name"] == service)?;
        spec["Mode"]["Replicated"]["Replicas"].as_u64().filter(|replicas| *replicas > 0)
    };
    let theirs = match &mut step.action {
        Action::Scale { service, replicas: to } if !known(service) => {
            *to = base(service).map_or(*to, |base| to.saturating_mul(*replicas).div_ceil(base));
            service
        }
        Action::Update { service } | Action::Remove { service } if !known(service) => service,
        Action::ContainerDies { service: Some(service) }
        | Action::ContainerRemoved { service: Some(service) }
            if !known(service) =>
        {
            service
        }
        _ => return None,
    };
    // Services created by an earlier step are not redirected.
    base(theirs)?;
    let note = format!("the scenario's service '{theirs}' is mapped to '{name}'");
    theirs.clone_from(name);
    Some(note)
}

/// Joins a paragraph into one line.
fn unwrapped(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn namespaces(file: &file::File, problems: &mut Problems) -> Vec<(String, ShareChange)> {
    let read = |(n, namespace): (usize, &file::Namespace)| {
        let path = format!("namespaces[{n}]");
        problems.take(&path, "name", check_name(&namespace.name));
        let max_cpu_milli =
            namespace.max_cpus.map(|cpus| problems.take(&path, "max_cpus", amount::cores(cpus)));
        (
            namespace.name.clone(),
            ShareChange { weight: namespace.weight, max_cpu_milli, ..ShareChange::default() },
        )
    };
    (1..).zip(&file.namespaces).map(read).collect()
}

fn engine(raw: &file::Engine, problems: &mut Problems) -> EngineBehavior {
    let mut engine = EngineBehavior::default();
    if let Some(texts) = &raw.start {
        engine.start = problems.take("engine", "start", range(texts));
    }
    if let Some(texts) = &raw.stop {
        engine.stop = problems.take("engine", "stop", range(texts));
    }
    if let Some(text) = &raw.start_fails {
        engine.start_fails = problems.take("engine", "start_fails", amount::share(text));
    }
    if let Some(text) = &raw.events_lost {
        engine.events_lost = problems.take("engine", "events_lost", amount::share(text));
    }
    engine
}

fn steps(
    file: &file::File,
    layout: &Layout,
    network: Quality,
    duration: Span,
    problems: &mut Problems,
) -> Vec<ScenarioStep> {
    let mut names = Vec::new();
    let mut steps = Vec::new();
    for (n, raw) in file.timeline.iter().enumerate() {
        let path = format!("timeline[{}]", n + 1);
        let Some(step) = ScenarioStep::check(raw, &path, layout, &mut names, network, problems)
        else {
            continue;
        };
        if step.start_times().next_back().is_some_and(|last| last > duration) {
            let text = format!("is after the end of the scenario: the duration is {duration}");
            problems.add(&path, "at", text);
        }
        let copied =
            |before: &ScenarioStep| before.action == Action::CopyDisk && before.at <= step.at;
        if step.action == Action::RestoreDisk && !steps.iter().any(copied) {
            let text =
                "there is no copy to restore: add a step with `do = \"copy-disk\"` before it";
            problems.add(&path, "do", text);
        }
        steps.push(step);
    }
    steps
}

/// Rejects duplicate names and steps on services that are never created, which would test nothing.
fn check_services(file: &file::File, services: &[Value], problems: &mut Problems) {
    let created =
        file.timeline.iter().filter_map(|step| step.spec.as_ref()).map(|s| s.name.as_str());
    let known: Vec<&str> =
        services.iter().filter_map(|spec| spec["Name"].as_str()).chain(created).collect();
    let mut seen = std::collections::BTreeSet::new();
    for name in &known {
        if !seen.insert(name) {
            problems.add("services", "name", format!("two services are called '{name}'"));
        }
    }
    for (n, step) in file.timeline.iter().enumerate() {
        if let Some(name) = step.service.as_deref()
            && !known.contains(&name)
        {
            let text =
                format!("no service is called '{name}'; known services: {}", known.join(", "));
            problems.add(&format!("timeline[{}]", n + 1), "service", text);
        }
    }
}

fn churn_of(raw: &file::Churn, duration: Span, problems: &mut Problems) -> Churn {
    let mut kinds = Vec::new();
    for name in raw.faults.iter().flatten() {
        match KINDS.into_iter().find(|kind| kind_name(*kind) == *name) {
            Some(kind) => kinds.push(kind),
            None => {
                let known = KINDS.map(kind_name);
                let hint = problem::nearest(name, known.iter().map(String::as_str))
                    .map(|near| format!("did you mean '{near}'? "));
                let text = format!(
                    "'{name}' is not a kind of fault. {}Valid kinds: {}",
                    hint.unwrap_or_default(),
                    known.join(", ")
                );
                problems.add("churn", "faults", text);
            }
        }
    }
    let operators = raw.operators.unwrap_or(false);
    if kinds.is_empty() && !operators {
        problems.add("churn", "faults", "is empty and operators are disabled: remove [churn]");
    }
    let pause = raw.pause.as_ref().map(|texts| problems.take("churn", "pause", range(texts)));
    let mut span = |key: &str, text: &Option<String>, default: Span| match text {
        Some(text) => problems.take("churn", key, amount::span(text)),
        None => default,
    };
    let from = span("from", &raw.from, Span::ZERO);
    let until = span("until", &raw.until, duration);
    if from >= until || until > duration {
        let text = format!("must be after `from` and within the duration of {duration}");
        problems.add("churn", "until", text);
    }
    Churn {
        kinds,
        pause: pause.unwrap_or((Span::secs(1), Span::secs(60))),
        from,
        until,
        operators,
        max_services: raw.most_services.unwrap_or(5),
        max_replicas: raw.most_replicas.unwrap_or(10),
    }
}

#[cfg(test)]
mod tests;
