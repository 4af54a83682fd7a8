//! The differences between the settings of a container and those of its service in the Compose project, without IO.
//!
//! They end up in logs, so the values of variables, labels and commands are never shown.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde_json::Value;
use shoal_model::spec::files::AssetKind;
use shoal_wire::containers::BLOCKING_NETWORK;

use crate::json::{items, text};

/// Compose and Docker Desktop add these labels, and shoal's have no effect under Compose.
const IGNORED_LABELS: [&str; 4] =
    ["com.docker.compose.", "desktop.docker.io/", "shoal.", "x-shoal."];

pub(super) struct Pair<'a> {
    /// Compose's description of the project.
    pub(super) project: &'a Value,
    pub(super) service: &'a Value,
    /// The engine's description of the container.
    pub(super) container: &'a Value,
    /// The configuration of the container's image, which supplies whatever the service does not set.
    pub(super) image: &'a Value,
}

struct Mount<'a> {
    source: &'a str,
    is_read_only: bool,
}

impl Pair<'_> {
    /// `is_same_path` compares the source of the container's mount with that of the service's.
    pub(super) fn compare(&self, is_same_path: impl Fn(&Path, &Path) -> bool) -> Vec<String> {
        let mut differences = [self.compare_variables(), self.compare_labels()].concat();
        let config = &self.container["Config"];
        let (entrypoint, command) = self.wanted_command();
        for (name, is_same) in [
            ("entrypoint", words(&config["Entrypoint"]) == entrypoint),
            ("command", words(&config["Cmd"]) == command),
            ("health check", self.has_same_check()),
        ] {
            if !is_same {
                differences.push(format!("its {name} would change"));
            }
        }
        for (name, old, new) in self.public_settings() {
            if old != new {
                let [old, new] =
                    [&old, &new].map(|one| if one.is_empty() { "(none)" } else { one.as_str() });
                differences.push(format!("{name}: {old} -> {new}"));
            }
        }
        differences.extend(self.compare_mounts(is_same_path));
        differences.extend(self.compare_subpaths());
        differences
    }

    pub(super) fn has_same_check(&self) -> bool {
        let check = &self.service["healthcheck"];
        let mut wanted = words(&check["test"]);
        if check["disable"] == true {
            wanted = vec!["NONE"];
        } else if wanted.is_empty() && self.image.is_null() {
            // The image has been deleted, and the container's check is the only trace of it.
            return true;
        } else if wanted.is_empty() {
            wanted = words(&self.image["Healthcheck"]["Test"]);
        }
        let running = words(&self.container["Config"]["Healthcheck"]["Test"]);
        let is_off = |test: &[&str]| matches!(test, [] | ["NONE", ..]);
        wanted == running || is_off(&wanted) && is_off(&running)
    }

    fn compare_variables(&self) -> Vec<String> {
        let running = assignments(&self.container["Config"]["Env"]);
        let mut wanted = assignments(&self.image["Env"]);
        for (name, value) in self.service["environment"].as_object().into_iter().flatten() {
            match value.as_str() {
                Some(value) => _ = wanted.insert(name.as_str(), value),
                // Whether a variable without a value hides the image's depends on the version of Compose.
                None if !running.contains_key(name.as_str()) => _ = wanted.remove(name.as_str()),
                None => {}
            }
        }
        compare_names("variable", &running, &wanted)
    }

    fn compare_labels(&self) -> Vec<String> {
        let running = labels(&self.container["Config"]["Labels"]);
        let mut wanted = labels(&self.image["Labels"]);
        wanted.extend(labels(&self.service["labels"]));
        compare_names("label", &running, &wanted)
    }

    /// An entrypoint in the file also replaces the image's command.
    fn wanted_command(&self) -> (Vec<&str>, Vec<&str>) {
        let own = &self.service["entrypoint"];
        let entrypoint = if own.is_null() { &self.image["Entrypoint"] } else { own };
        let mut command = words(&self.service["command"]);
        if command.is_empty() && items(own).next().is_none() {
            command = words(&self.image["Cmd"]);
        }
        (words(entrypoint), command)
    }

    /// The name, the old value and the new value of each setting that may be shown.
    fn public_settings(&self) -> Vec<(&'static str, String, String)> {
        let (config, host) = (&self.container["Config"], &self.container["HostConfig"]);
        let mut all = Vec::new();
        for (key, field) in [("user", "User"), ("working_dir", "WorkingDir")] {
            let own = &self.service[key];
            let new = if text(own).is_empty() { &self.image[field] } else { own };
            let [old, new] = [&config[field], new].map(|one| text(one).trim_end_matches('/'));
            all.push((key, old.to_owned(), new.to_owned()));
        }
        for (key, field) in [("privileged", "Privileged"), ("read_only", "ReadonlyRootfs")] {
            let [old, new] = [&host[field], &self.service[key]].map(|one| *one == true);
            all.push((key, old.to_string(), new.to_string()));
        }
        for (key, field) in [("cap_add", "CapAdd"), ("cap_drop", "CapDrop")] {
            all.push((key, capabilities(&host[field]), capabilities(&self.service[key])));
        }
        for (key, field) in
            [("dns", "Dns"), ("extra_hosts", "ExtraHosts"), ("group_add", "GroupAdd")]
        {
            // Compose writes a host as NAME=ADDRESS, and the engine as NAME:ADDRESS.
            let spell = |item: &Value| text(item).replace('=', ":").replace(['[', ']'], "");
            let [old, new] =
                [&host[field], &self.service[key]].map(|list| join(items(list).map(spell)));
            all.push((key, old, new));
        }
        all.push(("devices", devices(&host["Devices"]), devices(&self.service["devices"])));
        if let Some(wanted) = self.service["networks"].as_object() {
            let attached = self.container["NetworkSettings"]["Networks"].as_object();
            let attached = attached.into_iter().flat_map(|all| all.keys().cloned());
            // The node has blocked the containers that an interrupted adoption stopped.
            let old = join(attached.filter(|name| name != BLOCKING_NETWORK));
            let names = wanted.keys().map(|key| text(&self.project["networks"][key]["name"]));
            all.push(("networks", old, join(names.map(str::to_owned))));
        }
        let [old, new] = [&host["NetworkMode"], &self.service["network_mode"]].map(network_mode);
        all.push(("network_mode", old.to_owned(), new.to_owned()));
        if new != "host" {
            all.push(("ports", bound_ports(&host["PortBindings"]), ports(&self.service["ports"])));
        }
        all
    }

    /// The mounts of the service that have a source, by their targets. Compose mounts secrets and configs from files too.
    fn wanted_mounts(&self) -> BTreeMap<String, Mount<'_>> {
        let mut mounts = BTreeMap::new();
        let mut add = |target: &Path, source, is_read_only| {
            let target = target.to_string_lossy().trim_end_matches('/').to_owned();
            mounts.insert(target, Mount { source, is_read_only });
        };
        for mount in items(&self.service["volumes"]) {
            let mut source = text(&mount["source"]);
            if mount["type"] == "volume" {
                source = text(&self.project["volumes"][source]["name"]);
            }
            add(Path::new(text(&mount["target"])), source, mount["read_only"] == true);
        }
        for (_, target, definition) in self.assets() {
            add(&target, text(&definition["file"]), true);
        }
        mounts
    }

    /// The kind, the path in the container and the definition of each of the service's secrets and configs.
    pub(super) fn assets(&self) -> Vec<(AssetKind, PathBuf, &Value)> {
        let mut assets = Vec::new();
        for (kind, section, directory) in
            [(AssetKind::Secret, "secrets", "/run/secrets"), (AssetKind::Config, "configs", "/")]
        {
            for used in items(&self.service[section]) {
                let name = text(&used["source"]);
                let target = Path::new(directory).join(used["target"].as_str().unwrap_or(name));
                assets.push((kind, target, &self.project[section][name]));
            }
        }
        assets
    }

    /// Engines before Docker 26 ignore a `subpath`, and mount the whole volume.
    fn compare_subpaths(&self) -> impl Iterator<Item = String> {
        let volumes = items(&self.service["volumes"]).filter(|mount| mount["type"] == "volume");
        volumes.filter_map(|mount| {
            let target = text(&mount["target"]);
            let mut mounts = items(&self.container["HostConfig"]["Mounts"]);
            let old = mounts.find(|old| Path::new(text(&old["Target"])) == Path::new(target));
            let old = old.map_or("", |old| text(&old["VolumeOptions"]["Subpath"]));
            let new = text(&mount["volume"]["subpath"]);
            (old != new).then(|| format!("the part of the volume at {target}: /{old} -> /{new}"))
        })
    }

    /// The container's writable mounts are left to the check for lost data.
    fn compare_mounts(&self, is_same_path: impl Fn(&Path, &Path) -> bool) -> Vec<String> {
        let (mut wanted, mut differences) = (self.wanted_mounts(), Vec::new());
        for old in items(&self.container["Mounts"]) {
            let target = text(&old["Destination"]).trim_end_matches('/');
            let source = text(&old[if old["Type"] == "volume" { "Name" } else { "Source" }]);
            let change = match wanted.remove(target) {
                _ if old["RW"] == true => continue,
                None => "would no longer be mounted".to_owned(),
                Some(new) if new.source.is_empty() => continue,
                Some(new) if !is_same_path(Path::new(source), Path::new(new.source)) => {
                    format!("would be replaced by {}", new.source)
                }
                Some(new) if !new.is_read_only => "would become writable".to_owned(),
                Some(_) => continue,
            };
            differences.push(format!("{source} at {target} {change}"));
        }
        for (target, new) in wanted.iter().filter(|(_, new)| !new.source.is_empty()) {
            differences.push(format!("{} would be mounted at {target}", new.source));
        }
        differences
    }
}

/// The engine takes a list with only an empty word for an empty list.
fn words(list: &Value) -> Vec<&str> {
    let words = Vec::from_iter(items(list).map(text));
    if words == [""] { Vec::new() } else { words }
}

fn assignments(list: &Value) -> BTreeMap<&str, &str> {
    items(list).filter_map(|entry| text(entry).split_once('=')).collect()
}

fn labels(map: &Value) -> BTreeMap<&str, &str> {
    let all = map.as_object().into_iter().flatten();
    all.filter(|(name, _)| !IGNORED_LABELS.iter().any(|prefix| name.starts_with(prefix)))
        .map(|(name, value)| (name.as_str(), text(value)))
        .collect()
}

fn compare_names(
    kind: &str,
    old: &BTreeMap<&str, &str>,
    new: &BTreeMap<&str, &str>,
) -> Vec<String> {
    let names = BTreeSet::from_iter(old.keys().chain(new.keys()).copied());
    let describe = |name: &str| {
        let change = match (old.get(name), new.get(name)) {
            (old, new) if old == new => return None,
            (None, _) => "be added",
            (_, None) => "be removed",
            _ => "get another value",
        };
        Some(format!("{kind} {name} would {change}"))
    };
    names.into_iter().filter_map(describe).collect()
}

fn join(all: impl Iterator<Item = String>) -> String {
    Vec::from_iter(BTreeSet::from_iter(all)).join(", ")
}

fn capabilities(list: &Value) -> String {
    join(items(list).map(|name| text(name).to_ascii_uppercase().replace("CAP_", "")))
}

/// The host's paths of the devices. The engine lists those with CDI names elsewhere.
fn devices(list: &Value) -> String {
    let paths = items(list).filter_map(|device| {
        let spellings = [&device["PathOnHost"], &device["source"], device];
        spellings.into_iter().find_map(Value::as_str)?.split(':').next()
    });
    join(paths.filter(|path| path.starts_with('/')).map(str::to_owned))
}

/// The engine has the name of the first network, or the id of a container, where the file has nothing or a service.
fn network_mode(mode: &Value) -> &str {
    match text(mode) {
        mode @ ("host" | "none") => mode,
        mode if mode.contains(':') => "another container's",
        _ => "",
    }
}

fn describe_port(address: &Value, published: &Value, target: &str) -> String {
    let published = published.as_str().map_or_else(|| published.to_string(), str::to_owned);
    let published = if ["", "0", "null"].contains(&published.as_str()) { "*" } else { &published };
    match text(address) {
        "" | "0.0.0.0" => format!("{published}:{target}"),
        address => format!("{address}:{published}:{target}"),
    }
}

fn bound_ports(bindings: &Value) -> String {
    join(bindings.as_object().into_iter().flatten().flat_map(|(target, all)| {
        items(all).map(move |one| describe_port(&one["HostIp"], &one["HostPort"], target))
    }))
}

fn ports(list: &Value) -> String {
    join(items(list).map(|port| {
        let target = format!("{}/{}", port["target"], port["protocol"].as_str().unwrap_or("tcp"));
        describe_port(&port["host_ip"], &port["published"], &target)
    }))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Compares a container with its own service, after `changes` to that.
    fn compare(changes: &Value) -> Vec<String> {
        let image = json!({
            "Env": ["PATH=/bin", "MODE=debug"], "Entrypoint": ["/init"], "Cmd": ["serve"], "User": "app",
            "Labels": {"vendor": "a"}, "Healthcheck": {"Test": ["CMD", "check"]},
        });
        let container = json!({
            "Config": {
                "Env": ["KEY=hunter2", "MODE=live", "PATH=/bin", "PASSED"], "Entrypoint": ["/init"], "Cmd": ["serve"], "User": "app",
                "Labels": {"vendor": "a", "auth": "hunter2", "com.docker.compose.service": "web"},
                "Healthcheck": {"Test": ["CMD", "check"]},
            },
            "HostConfig": {
                "NetworkMode": "shop_default", "CapAdd": ["CAP_NET_ADMIN"],
                "PortBindings": {"80/tcp": [{"HostIp": "127.0.0.1", "HostPort": "8080"}]},
            },
            "NetworkSettings": {"Networks": {"shop_default": {}, BLOCKING_NETWORK: {}}},
            "Mounts": [
                {"Type": "bind", "Source": "/shop/prod.conf", "Destination": "/app.conf", "RW": false},
                {"Type": "bind", "Source": "/shop/key", "Destination": "/run/secrets/key", "RW": false},
                {"Type": "volume", "Name": "anonymous", "Destination": "/cache", "RW": true},
            ],
        });
        let mut service = json!({
            "environment": {"KEY": "hunter2", "MODE": "live", "PASSED": null}, "cap_add": ["net_admin"],
            "networks": {"default": null},
            "labels": {"auth": "hunter2", "shoal.probe.ready": "tcp://:80"}, "secrets": [{"source": "key"}],
            "ports": [{"host_ip": "127.0.0.1", "published": "8080", "target": 80, "protocol": "tcp"}],
            "volumes": [{"type": "bind", "source": "/shop/prod.conf", "target": "/app.conf", "read_only": true}],
        });
        for (key, value) in changes.as_object().unwrap() {
            service[key] = value.clone();
        }
        let project = json!({"secrets": {"key": {"file": "/shop/key"}}, "networks": {"default": {"name": "shop_default"}}});
        Pair { project: &project, service: &service, container: &container, image: &image }
            .compare(|old, new| old == new)
    }

    #[test]
    fn a_container_matches_the_service_that_it_was_created_from() {
        for same in [json!({}), json!({"command": ["serve"], "user": "app", "read_only": false})] {
            assert_eq!(compare(&same), [""; 0]);
        }
    }

    #[test]
    fn a_subpath_that_the_engine_has_ignored_is_a_difference() {
        let part = json!([{"type": "volume", "target": "/cache", "volume": {"subpath": "www"}}]);
        let expected = "the part of the volume at /cache: / -> /www".to_owned();
        assert!(compare(&json!({ "volumes": part })).contains(&expected));
    }

    #[test]
    fn each_difference_is_named_without_a_secret() {
        let other_file =
            json!([{"type": "bind", "source": "/shop/dev.conf", "target": "/app.conf"}]);
        for (changes, expected) in [
            (
                json!({"environment": {"KEY": "changeme", "DEBUG": "1"}}),
                "variable DEBUG would be added; variable KEY would get another value; variable MODE would get another value",
            ),
            (json!({"labels": {}}), "label auth would be removed"),
            (json!({"command": ["serve", "--key=hunter3"]}), "its command would change"),
            (json!({"entrypoint": ["/init"]}), "its command would change"),
            (json!({"entrypoint": []}), "its entrypoint would change"),
            (json!({"healthcheck": {"disable": true}}), "its health check would change"),
            (json!({"extra_hosts": ["db=192.0.2.1"]}), "extra_hosts: (none) -> db:192.0.2.1"),
            (json!({"devices": [{"source": "/dev/dri"}]}), "devices: (none) -> /dev/dri"),
            (json!({"user": "0"}), "user: app -> 0"),
            (json!({"privileged": true}), "privileged: false -> true"),
            (json!({"network_mode": "host"}), "network_mode: (none) -> host"),
            (
                json!({"ports": [{"published": "8080", "target": 80}]}),
                "ports: 127.0.0.1:8080:80/tcp -> 8080:80/tcp",
            ),
            (
                json!({"volumes": other_file}),
                "/shop/prod.conf at /app.conf would be replaced by /shop/dev.conf",
            ),
            (json!({"secrets": []}), "/shop/key at /run/secrets/key would no longer be mounted"),
        ] {
            assert_eq!(compare(&changes).join("; "), expected);
        }
    }
}
