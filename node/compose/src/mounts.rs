//! Translates volumes, tmpfs mounts and bind mounts.
//!
//! After a failover, a bind mount would show another host's directory. Read-only project files are therefore copied into the
//! cluster, and its writable directories have become [volumes](crate::directories). A service that writes any other path must be pinned to that host, unless the file declares the
//! directory to be on a share, or to be per host.

use serde_json::{Value, json};
use shoal_model::spec::files::AssetKind;
use shoal_model::spec::volumes::PER_HOST;
use shoal_model::units::parse_size;

use crate::assets::parse_mode;
use crate::data::{is_below, is_system_path, pinned_host, written_host_path};
use crate::directories::{DIRECTORY_LABEL, holds_sources, stays_on_host};
use crate::json::{entries, items, push, scalar, text};
use crate::translator::Translator;
use crate::{IMAGE_VOLUME_LABEL, ProjectFile, Service};

/// The endings of text files that programs write.
const STATE_FILES: [&str; 2] = ["/acme.json", ".log"];

impl Translator<'_> {
    pub(crate) fn add_mounts(&mut self, source: &Value, service: &mut Service) {
        for volume in items(&source["volumes"]) {
            let result = self.add_mount(source, volume, service);
            self.report(&service.key, result.err().map(|reason| format!("volumes: {reason}")));
        }
        let fields = service.fields();
        let written = fields.container().mounts.iter().filter_map(written_host_path);
        let per_host = Vec::from_iter(written.filter(|path| self.is_per_host(path)));
        if !per_host.is_empty() {
            service.spec["Labels"][PER_HOST] = json!(per_host.join(","));
        }
        let shared_memory =
            source.get("shm_size").map(|size| format!("/dev/shm:size={}", scalar(size)));
        for entry in items(&source["tmpfs"]).map(scalar).chain(shared_memory) {
            let result =
                parse_tmpfs(&entry).map(|mount| push(&mut service.container()["Mounts"], mount));
            self.report(&service.key, result.err());
        }
    }

    /// A refused mount is added too, so that later checks do not report its target as uncovered.
    fn add_mount(
        &mut self,
        source: &Value,
        volume: &Value,
        service: &mut Service,
    ) -> Result<(), String> {
        let (origin, target) = (text(&volume["source"]), text(&volume["target"]));
        let mut mount = json!({
            "Type": volume["type"],
            "Source": volume["source"],
            "Target": target,
            "ReadOnly": volume["read_only"],
            "Consistency": volume["consistency"],
        });
        let mut result = Ok(());
        match text(&volume["type"]) {
            "volume" => {
                let mut options = json!({"NoCopy": volume["volume"]["nocopy"], "Subpath": volume["volume"]["subpath"]});
                let definition = &self.project["volumes"][origin];
                if origin.is_empty() {
                    if !service.discards_anonymous_volumes {
                        result = Err(format!(
                            "every restart would delete the anonymous volume at {target}. Name it, or accept that with the top-level setting `x-shoal: {{anonymous_volumes: {{{}: discard}}}}`",
                            service.key
                        ));
                    }
                } else {
                    let name = self.name_of(origin, definition);
                    if definition["labels"][IMAGE_VOLUME_LABEL].is_string() {
                        service.notes.push(format!(
                            "{target} is a VOLUME of the image, and becomes volume {name}, so an update stops the old task first. If its data is temporary, set `x-shoal: {{anonymous_volumes: {{{}: discard}}}}`",
                            service.key
                        ));
                    }
                    mount["Source"] = json!(name);
                    if definition["labels"][DIRECTORY_LABEL].is_string() {
                        options["Labels"] = definition["labels"].clone();
                    } else if definition["external"] != true {
                        options["Labels"] = self.labels(&definition["labels"]);
                    }
                    if !definition["driver"].is_null() || !definition["driver_opts"].is_null() {
                        let driver = definition["driver"].as_str().unwrap_or("local");
                        options["DriverConfig"] =
                            json!({"Name": driver, "Options": definition["driver_opts"]});
                    }
                    // The local driver can mount a host's directory or disk.
                    let device = text(&definition["driver_opts"]["device"]);
                    if device.starts_with('/')
                        && !device.starts_with("//")
                        && !self.is_declared_host_path(device)
                    {
                        result = self.require_pin(
                            service,
                            device,
                            "Remove the volume's driver_opts to have it replicated",
                        );
                    }
                }
                mount["VolumeOptions"] = options;
            }
            "tmpfs" => {
                let options = &volume["tmpfs"];
                mount["TmpfsOptions"] = json!({"SizeBytes": parse_size::<u64>(&scalar(&options["size"])), "Mode": parse_mode(&options["mode"])});
            }
            "bind" => {
                if self.is_declared_host_path(origin) {
                    self.stack.shared_sources.insert(origin.to_owned());
                }
                match self.check_bind(origin, volume["read_only"] == true, service) {
                    Ok(Some(files)) => {
                        if volume["read_only"] == true {
                            service.read_only_copies.push(origin.to_owned());
                        }
                        self.attach_files(source, (origin, target), files, service);
                        return Ok(());
                    }
                    Ok(None) => {}
                    Err(reason) => result = Err(reason),
                }
                if !volume["bind"]["selinux"].is_null() {
                    service.notes.push(format!(
                        "{origin} is not relabelled: on a host with SELinux, label it with chcon"
                    ));
                }
                if let Some(propagation) = volume["bind"].get("propagation") {
                    mount["BindOptions"] = json!({"Propagation": propagation});
                }
            }
            other => {
                return Err(format!(
                    "the type {other} is not supported. Use volume, bind or tmpfs"
                ));
            }
        }
        push(&mut service.container()["Mounts"], mount);
        result
    }

    /// Returns the files that replace a bind mount, or `None` if the host's path is mounted.
    fn check_bind(
        &mut self,
        path: &str,
        is_read_only: bool,
        service: &mut Service,
    ) -> Result<Option<Vec<ProjectFile>>, String> {
        let is_in_project = self.environment.project_directory() != "/"
            && is_below(path, self.environment.project_directory());
        if path.ends_with("/docker.sock") && !service.fields().mode.kind().is_global() {
            service.notes.push(format!(
                "warning: {path} shows only the containers of one host, so a proxy or an updater misses the others. For routes, use x-shoal.domain or let shoal's ingress serve the Traefik labels"
            ));
        }
        if self.is_declared_host_path(path) || is_system_path(path) && !is_in_project {
            return Ok(None);
        }
        if !is_read_only && self.is_configuration(path) {
            service.copied_files.push(path.to_owned());
            service.notes.push(format!(
                "{path} is taken for configuration, and mounted read-only. If the service writes it, add :rw"
            ));
            return self.read_project_files(path, true).map(Some);
        }
        let host = self.host_for_binds(service);
        let is_on_project_host =
            host.is_some() && host.as_deref() == self.environment.project_host();
        let is_copied = is_read_only && !self.is_written(path);
        if is_in_project
            && (is_on_project_host || host.is_none() && self.environment.project_host().is_some())
            && self.environment.is_missing(path)
            && !(is_copied && self.has_volumes_below(path))
        {
            self.missing_paths.insert(path.to_owned());
            if is_copied {
                return Ok(None);
            }
        }
        let alternative = if is_copied {
            if !is_in_project && self.project["x-shoal"]["pin"].is_null() {
                service
                    .notes
                    .push(format!("{path} must exist on every host that may run the service"));
                return Ok(None);
            }
            match self.read_project_files(path, is_in_project) {
                // Earlier releases could not copy such files, so a running service has the mount.
                Ok(files)
                    if is_on_project_host
                        && files
                            .iter()
                            .any(|file| file.is_link || file.content.bytes().is_empty()) =>
                {
                    "Put it in the image".to_owned()
                }
                Ok(files) => return Ok(Some(files)),
                Err(reason)
                    if pinned_host(&service.fields()).is_none()
                        && self.project["x-shoal"]["pin"].is_null()
                        && is_in_project =>
                {
                    return Err(format!(
                        "cannot copy a read-only mount into the cluster: {reason}. Correct that, put the files in the image, or pin the service with `x-shoal: {{pin: HOST}}`"
                    ));
                }
                Err(reason) => {
                    format!("It cannot be copied into the cluster ({reason}). Put it in the image")
                }
            }
        } else if holds_sources(self.project, self.environment.project_directory(), path) {
            "It holds the project's sources, so it cannot become a volume. Put the code in the image and move this mount to a file for development, or mount only the directories with data".to_owned()
        } else {
            match self.read_project_files(path, is_in_project) {
                Ok(files) if !is_read_only && files.iter().any(|file| file.path.is_empty()) => {
                    "To have the file replicated, move it into a directory that a service mounts without :ro, such as ./data, and mount it from there. Add :ro if the service only reads it"
                }
                Ok(_) if !is_read_only => {
                    "Use a named volume to have the data replicated, add :ro if the service only reads these files"
                }
                _ => "Use a named volume to have the data replicated",
            }
            .to_owned()
        };
        self.require_pin(service, path, &alternative)?;
        if is_in_project && !is_on_project_host {
            return Err(format!(
                "{path} is in the project directory, which is not on the service's host. {alternative}, or mount an absolute path of that host"
            ));
        }
        Ok(None)
    }

    /// The host to which the service is pinned, or would be if it mounted a host's directory.
    fn host_for_binds(&self, service: &Service) -> Option<String> {
        let fields = service.fields();
        let setting = if fields.mode.kind().is_global() {
            None
        } else {
            self.project["x-shoal"]["pin"].as_str()
        };
        pinned_host(&fields).or(setting.map(str::to_owned))
    }

    pub(crate) fn report_missing_paths(&mut self) {
        if !self.missing_paths.is_empty() {
            let paths = shell_words::join(&self.missing_paths);
            self.refusals.push(format!(
                "volumes: some mounted paths do not exist, and are not created so that no database starts empty by mistake. If they are new directories, run `mkdir -p {paths}`"
            ));
        }
    }

    fn has_volumes_below(&self, path: &str) -> bool {
        self.stack.directories.iter().any(|inner| is_below(&inner.path, path))
    }

    fn read_project_files(
        &self,
        path: &str,
        is_in_project: bool,
    ) -> Result<Vec<ProjectFile>, String> {
        if !is_in_project {
            return Err("it is outside the project directory".to_owned());
        }
        let has_volumes = self.has_volumes_below(path);
        if has_volumes && self.environment.is_missing(path) {
            return Ok(Vec::new());
        }
        let mut files = self.environment.read_files(path, &self.stack.directories)?;
        files.retain(|file| !file.path.ends_with("/.gitkeep"));
        let limit = AssetKind::Secret.limit();
        match files.iter().find(|file| file.content.bytes().len() >= limit) {
            Some(file) => Err(format!("{path}{} has more than {} bytes", file.path, limit - 1)),
            None if files.is_empty() && !has_volumes => Err(format!("{path} has no files")),
            None => Ok(files),
        }
    }

    fn attach_files(
        &mut self,
        source: &Value,
        (origin, target): (&str, &str),
        files: Vec<ProjectFile>,
        service: &mut Service,
    ) {
        let targets = items(&source["volumes"]).map(|other| text(&other["target"]));
        let nested = Vec::from_iter(targets.filter(|other| !is_below(target, other)));
        if files.iter().all(|file| !file.path.is_empty()) {
            service.add_empty_directory(target);
        }
        service.notes.push(format!("{target} is a copy, and changes only with a deploy"));
        for file in files {
            let [from, to] =
                [origin, target].map(|base| format!("{}{}", base.trim_end_matches('/'), file.path));
            if !nested.iter().any(|mount| is_below(&to, mount)) {
                self.attach_file(service, &from, &to, file);
            }
        }
    }

    fn is_declared_host_path(&self, path: &str) -> bool {
        self.match_listed("host_paths", path).is_some() || self.is_per_host(path)
    }

    /// The more specific entry decides if a path is below both settings, and `per_host` if both list the same. `..` could lead out of the listed directory.
    fn is_per_host(&self, path: &str) -> bool {
        let per_host = self.match_listed("per_host", path);
        per_host.is_some()
            && per_host >= self.match_listed("host_paths", path)
            && !path.split('/').any(|part| part == "..")
    }

    /// Returns the length of the longest directory in a top-level setting that the path is at or below.
    fn match_listed(&self, setting: &str, path: &str) -> Option<usize> {
        let listed = items(&self.project["x-shoal"][setting]).map(text);
        let matching = listed.filter(|directory| is_below(path, directory));
        matching.map(|directory| directory.trim_end_matches('/').len()).max()
    }

    /// Whether a service can change something at or below this path, so that a copy would become outdated.
    fn is_written(&self, path: &str) -> bool {
        let mut volumes =
            entries(&self.project["services"]).flat_map(|(_, service)| items(&service["volumes"]));
        volumes.any(|volume| {
            let other = text(&volume["source"]);
            volume["type"] == "bind"
                && volume["read_only"] != true
                && (is_below(path, other) || is_below(other, path))
                && !self.is_configuration(other)
        })
    }

    /// Whether a path is a text file of the project that is merely mounted without `:ro`, as in many published files. An empty or binary
    /// file is meant to be written. So is one that has `:rw`, or that a service sees through a pin or within a writable directory.
    fn is_configuration(&self, path: &str) -> bool {
        let directory = self.environment.project_directory();
        let is_marked =
            |volume: &Value| self.environment.is_marked_writable(path, text(&volume["target"]));
        let is_written = entries(&self.project["services"]).any(|(_, service)| {
            let stays = stays_on_host(service);
            items(&service["volumes"]).any(|volume| {
                let other = text(&volume["source"]);
                volume["type"] == "bind"
                    && volume["read_only"] != true
                    && is_below(path, other)
                    && (stays || other != path || is_marked(volume))
            })
        });
        let is_text = |file: &ProjectFile| {
            let bytes = file.content.bytes();
            file.path.is_empty() && !bytes.is_empty() && !bytes.contains(&0)
        };
        directory != "/"
            && is_below(path, directory)
            && self.project["x-shoal"]["pin"].is_null()
            && !self.is_declared_host_path(path)
            && !is_written
            && !STATE_FILES.iter().any(|ending| path.ends_with(ending))
            && self.read_project_files(path, true).is_ok_and(|files| files.iter().all(is_text))
    }

    fn require_pin(
        &self,
        service: &mut Service,
        path: &str,
        alternative: &str,
    ) -> Result<(), String> {
        let fields = service.fields();
        if pinned_host(&fields).is_some() || fields.mode.kind().is_global() {
            return Ok(());
        }
        let Some(host) = self.project["x-shoal"]["pin"].as_str() else {
            let settings = if is_below(path, self.environment.project_directory()) {
                ""
            } else {
                ". To turn a directory into a replicated volume, list it in x-shoal.volumes_from_paths. Only if every host mounts the same network share there, list the path in x-shoal.host_paths. If each host may have its own files, such as logs, list it in x-shoal.per_host"
            };
            return Err(format!(
                "{path} would be missing or different after a failover. {alternative}, or add a top-level setting to the main file: `x-shoal: {{pin: {}}}` keeps such services on that host{settings}",
                self.environment.project_host().unwrap_or("HOST")
            ));
        };
        service.add_constraint(&format!("node.hostname=={host}"));
        service
            .notes
            .push(format!("runs only on {host} and does not fail over, because it mounts {path}"));
        Ok(())
    }
}

/// Parses `PATH[:OPTION,...]`.
fn parse_tmpfs(entry: &str) -> Result<Value, String> {
    let (target, options) = entry.split_once(':').unwrap_or((entry, ""));
    let mut mount = json!({"Type": "tmpfs", "Target": target});
    for option in options.split(',') {
        let refusal = || {
            format!(
                "tmpfs: the option {option} is not supported. Use size=BYTES, mode=OCTAL, exec or ro"
            )
        };
        match option.split_once('=').unwrap_or((option, "")) {
            ("" | "rw" | "noexec" | "nosuid" | "nodev", _) => {}
            ("ro", _) => mount["ReadOnly"] = json!(true),
            ("exec", _) => mount["TmpfsOptions"]["Options"] = json!([["exec"]]),
            ("size", size) => {
                mount["TmpfsOptions"]["SizeBytes"] =
                    json!(parse_size::<u64>(size).ok_or_else(refusal)?)
            }
            ("mode", mode) => {
                mount["TmpfsOptions"]["Mode"] = json!(parse_mode(&json!(mode)).ok_or_else(refusal)?)
            }
            _ => return Err(refusal()),
        }
    }
    Ok(mount)
}
