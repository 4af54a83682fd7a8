//! Parses `TaskTemplate` JSON into a [`Template`], with one function per object in Docker's API reference.

use base64::Engine as _;
use serde::Deserialize;
use serde_json::Value;

use super::reader::{BadSpec, Fields};
use super::{Dns, Driver, Hardware, HealthCheck, Limits, Mount, MountKind, Template, Ulimit};
use crate::predefined;

impl Template {
    /// Reads a service's `TaskTemplate`.
    ///
    /// # Errors
    /// [`BadSpec`] names the field that is malformed, unknown or cannot be honoured.
    pub fn parse(json: &Value) -> Result<Self, BadSpec> {
        let mut task = Fields::of("", json)?;
        // The core handles these fields.
        task.skip(&["RestartPolicy", "Placement", "ForceUpdate"]);
        task.refuse("PluginSpec", "shoal runs containers, not plugins")?;
        task.refuse("NetworkAttachmentSpec", "shoal runs containers, not network attachments")?;
        if let Some(runtime) = task.string("Runtime")?.filter(|name| name != "container") {
            return Err(task.bad("Runtime", format!("shoal runs containers, not '{runtime}'")));
        }
        let mut template = Self::default();
        match task.object("ContainerSpec")? {
            Some(container) => template.container(container)?,
            None => return Err(task.bad("ContainerSpec", "it is missing")),
        }
        if let Some(resources) = task.object("Resources")? {
            template.limits = limits(resources)?;
        }
        template.network = network(&mut task)?;
        template.log_driver = driver(&mut task, "LogDriver")?;
        task.end()?;
        Ok(template)
    }

    fn container(&mut self, mut spec: Fields<'_>) -> Result<(), BadSpec> {
        // The core has already copied the labels themselves into the start request.
        self.hardware = Hardware::of(&spec.map("Labels")?)?;
        self.image = spec.string("Image")?.unwrap_or_default();
        self.command = spec.strings("Command")?;
        self.args = spec.strings("Args")?;
        self.env = spec.strings("Env")?;
        self.dir = spec.string("Dir")?;
        self.user = spec.string("User")?;
        self.groups = spec.strings("Groups")?;
        self.hostname = spec.string("Hostname")?;
        self.tty = spec.flag("TTY")?.unwrap_or(false);
        self.open_stdin = spec.flag("OpenStdin")?.unwrap_or(false);
        self.read_only = spec.flag("ReadOnly")?.unwrap_or(false);
        self.init = spec.flag("Init")?;
        self.stop_signal = spec.string("StopSignal")?;
        self.stop_grace_ns = spec.number("StopGracePeriod")?;
        self.health = spec.object("Healthcheck")?.map(health).transpose()?;
        let mounts = spec.list("Mounts")?;
        self.mounts = mounts
            .into_iter()
            .map(|(path, value)| mount(Fields::of(&path, value)?))
            .collect::<Result<_, _>>()?;
        self.hosts = hosts(&mut spec)?;
        if let Some(dns) = spec.object("DNSConfig")? {
            self.dns = dns_config(dns)?;
        }
        self.sysctls = spec.map("Sysctls")?;
        self.capability_add = spec.strings("CapabilityAdd")?;
        self.capability_drop = spec.strings("CapabilityDrop")?;
        let ulimits = spec.list("Ulimits")?;
        self.ulimits = ulimits
            .into_iter()
            .map(|(path, value)| ulimit(Fields::of(&path, value)?))
            .collect::<Result<_, _>>()?;
        self.oom_score_adj = spec.nonzero("OomScoreAdj")?;
        if let Some(privileges) = spec.object("Privileges")? {
            self.security_options = security_options(privileges)?;
        }
        if let Some(isolation) = spec.string("Isolation")?.filter(|name| name != "default") {
            let why =
                format!("'{isolation}' is for Windows containers; shoal supports only 'default'");
            return Err(spec.bad("Isolation", why));
        }
        // The core resolves these and passes them as files.
        spec.ignore("Secrets");
        spec.ignore("Configs");
        spec.end()
    }
}

fn health(mut spec: Fields<'_>) -> Result<HealthCheck, BadSpec> {
    let check = HealthCheck {
        test: spec.strings("Test")?,
        interval: spec.nonzero("Interval")?,
        timeout: spec.nonzero("Timeout")?,
        retries: spec.nonzero("Retries")?,
        start_period: spec.nonzero("StartPeriod")?,
        start_interval: spec.nonzero("StartInterval")?,
    };
    let times = [
        ("Interval", check.interval),
        ("Timeout", check.timeout),
        ("Retries", check.retries),
        ("StartPeriod", check.start_period),
        ("StartInterval", check.start_interval),
    ];
    if let Some((name, _)) = times.into_iter().find(|(_, n)| n.is_some_and(|n| n < 0)) {
        return Err(spec.bad(name, "it is negative"));
    }
    match check.test.first().map(String::as_str) {
        None | Some("NONE") => {}
        // Engine 20.10 crashes on a `CMD` without arguments.
        Some("CMD" | "CMD-SHELL") if check.test.len() > 1 => {}
        Some(_) => {
            return Err(spec.bad(
                "Test",
                "it must be [], [\"NONE\"], [\"CMD\", program, ...] or [\"CMD-SHELL\", line]",
            ));
        }
    }
    spec.end()?;
    Ok(check)
}

fn mount(mut spec: Fields<'_>) -> Result<Mount, BadSpec> {
    let target = spec.string("Target")?.ok_or_else(|| spec.bad("Target", "it is missing"))?;
    let source = spec.string("Source")?;
    let read_only = spec.flag("ReadOnly")?.unwrap_or(false);
    spec.skip(&["Consistency"]); // Only relevant on macOS.
    let kind = match spec.string("Type")?.as_deref() {
        Some("bind") => bind(&mut spec, source)?,
        // Docker's default.
        Some("volume") | None => volume(&mut spec, source)?,
        Some("tmpfs") if source.is_some() => {
            return Err(spec.bad("Source", "a tmpfs has no source"));
        }
        Some("tmpfs") => tmpfs(&mut spec)?,
        Some(other) => {
            let why = format!("shoal mounts bind, volume and tmpfs, not '{other}'");
            return Err(spec.bad("Type", why));
        }
    };
    // Like Docker, reject non-empty options of another mount type.
    spec.end()?;
    Ok(Mount { target, read_only, kind })
}

fn bind(spec: &mut Fields<'_>, source: Option<String>) -> Result<MountKind, BadSpec> {
    const PROPAGATIONS: [&str; 6] = ["private", "rprivate", "shared", "rshared", "slave", "rslave"];
    let source = source.ok_or_else(|| spec.bad("Source", "a bind mount needs one"))?;
    let Some(mut options) = spec.object("BindOptions")? else {
        return Ok(MountKind::Bind {
            source,
            propagation: None,
            non_recursive: None,
            create_mountpoint: None,
            read_only_non_recursive: None,
            read_only_force_recursive: None,
        });
    };
    let propagation = options.string("Propagation")?;
    if let Some(other) = propagation.as_ref().filter(|p| !PROPAGATIONS.contains(&p.as_str())) {
        return Err(options.bad("Propagation", format!("'{other}' is not one of {PROPAGATIONS:?}")));
    }
    let kind = MountKind::Bind {
        source,
        propagation,
        non_recursive: options.flag("NonRecursive")?,
        create_mountpoint: options.flag("CreateMountpoint")?,
        read_only_non_recursive: options.flag("ReadOnlyNonRecursive")?,
        read_only_force_recursive: options.flag("ReadOnlyForceRecursive")?,
    };
    options.end()?;
    Ok(kind)
}

fn volume(spec: &mut Fields<'_>, source: Option<String>) -> Result<MountKind, BadSpec> {
    let Some(mut options) = spec.object("VolumeOptions")? else {
        let labels = Default::default();
        return Ok(MountKind::Volume {
            source,
            no_copy: None,
            labels,
            driver: None,
            subpath: None,
        });
    };
    let kind = MountKind::Volume {
        source,
        no_copy: options.flag("NoCopy")?,
        labels: options.map("Labels")?,
        driver: driver(&mut options, "DriverConfig")?,
        subpath: options.string("Subpath")?,
    };
    options.end()?;
    Ok(kind)
}

fn tmpfs(spec: &mut Fields<'_>) -> Result<MountKind, BadSpec> {
    let Some(mut options) = spec.object("TmpfsOptions")? else {
        return Ok(MountKind::Tmpfs { size_bytes: None, mode: None, options: Vec::new() });
    };
    let words = |(path, value): (String, &Value)| {
        Vec::deserialize(value).map_err(|_| BadSpec::new(path, "it is not a list of strings"))
    };
    let kind = MountKind::Tmpfs {
        options: options.list("Options")?.into_iter().map(words).collect::<Result<_, _>>()?,
        size_bytes: options.nonzero("SizeBytes")?,
        mode: options.nonzero("Mode")?,
    };
    options.end()?;
    Ok(kind)
}

fn driver(spec: &mut Fields<'_>, name: &str) -> Result<Option<Driver>, BadSpec> {
    let Some(mut fields) = spec.object(name)? else { return Ok(None) };
    let driver = Driver {
        name: fields.string("Name")?.unwrap_or_default(),
        options: fields.map("Options")?,
    };
    fields.end()?;
    Ok((driver != Driver::default()).then_some(driver))
}

fn hosts(spec: &mut Fields<'_>) -> Result<Vec<Vec<String>>, BadSpec> {
    let path = spec.path("Hosts");
    let lines = spec.strings("Hosts")?;
    let parsed = lines.iter().enumerate().map(|(n, line)| {
        let words = line.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        if words.len() > 1 {
            Ok(words)
        } else {
            Err(BadSpec::new(format!("{path}[{n}]"), format!("'{line}' is not 'ADDRESS NAME'")))
        }
    });
    parsed.collect()
}

fn dns_config(mut spec: Fields<'_>) -> Result<Dns, BadSpec> {
    let dns = Dns {
        nameservers: spec.strings("Nameservers")?,
        search: spec.strings("Search")?,
        options: spec.strings("Options")?,
    };
    spec.end()?;
    Ok(dns)
}

fn ulimit(mut spec: Fields<'_>) -> Result<Ulimit, BadSpec> {
    let ulimit = Ulimit {
        name: spec.string("Name")?.ok_or_else(|| spec.bad("Name", "it is missing"))?,
        soft: spec.number("Soft")?.unwrap_or(0),
        hard: spec.number("Hard")?.unwrap_or(0),
    };
    spec.end()?;
    Ok(ulimit)
}

fn security_options(mut spec: Fields<'_>) -> Result<Vec<String>, BadSpec> {
    let mut options = Vec::new();
    spec.refuse("CredentialSpec", "credential specs are for Windows containers")?;
    if let Some(mut selinux) = spec.object("SELinuxContext")? {
        if selinux.flag("Disable")?.unwrap_or(false) {
            options.push("label=disable".to_owned());
        }
        for (field, label) in
            [("User", "user"), ("Role", "role"), ("Type", "type"), ("Level", "level")]
        {
            options.extend(selinux.string(field)?.map(|value| format!("label={label}:{value}")));
        }
        selinux.end()?;
    }
    if let Some(seccomp) = spec.object("Seccomp")? {
        options.extend(seccomp_option(seccomp)?);
    }
    if let Some(mut apparmor) = spec.object("AppArmor")? {
        match apparmor.string("Mode")?.as_deref() {
            None | Some("default") => {}
            Some("disabled") => options.push("apparmor=unconfined".to_owned()),
            Some(other) => {
                let why = format!("'{other}' is neither 'default' nor 'disabled'");
                return Err(apparmor.bad("Mode", why));
            }
        }
        apparmor.end()?;
    }
    if spec.flag("NoNewPrivileges")?.unwrap_or(false) {
        options.push("no-new-privileges=true".to_owned());
    }
    spec.end()?;
    Ok(options)
}

fn seccomp_option(mut spec: Fields<'_>) -> Result<Option<String>, BadSpec> {
    let mode = spec.string("Mode")?;
    let profile = spec.string("Profile")?;
    let option = match (mode.as_deref(), profile) {
        (None | Some("default"), None) => None,
        (Some("unconfined"), None) => Some("seccomp=unconfined".to_owned()),
        (Some("custom"), Some(encoded)) => {
            let decoded = base64::engine::general_purpose::STANDARD.decode(encoded).ok();
            let profile = decoded.and_then(|bytes| String::from_utf8(bytes).ok());
            let profile =
                profile.ok_or_else(|| spec.bad("Profile", "it is not base64-encoded text"))?;
            Some(format!("seccomp={profile}"))
        }
        (Some("custom"), None) => return Err(spec.bad("Profile", "it is missing")),
        (None | Some("default" | "unconfined"), Some(_)) => {
            return Err(spec.bad("Profile", "a profile needs Mode 'custom'"));
        }
        (Some(other), _) => {
            let why = format!("'{other}' is not 'default', 'unconfined' or 'custom'");
            return Err(spec.bad("Mode", why));
        }
    };
    spec.end()?;
    Ok(option)
}

fn limits(mut spec: Fields<'_>) -> Result<Limits, BadSpec> {
    let mut limits = Limits {
        swap_bytes: spec.number("SwapBytes")?,
        swappiness: spec.number("MemorySwappiness")?,
        ..Limits::default()
    };
    if let Some(mut limit_fields) = spec.object("Limits")? {
        limits.nano_cpus = limit_fields.nonzero("NanoCPUs")?;
        limits.memory_bytes = limit_fields.nonzero("MemoryBytes")?;
        // -1 means unlimited.
        limits.pids = limit_fields.nonzero("Pids")?.filter(|pids: &i64| *pids > 0);
        limit_fields.end()?;
    }
    if let Some(mut reservations) = spec.object("Reservations")? {
        // Only placement uses these. The engine has no equivalent.
        reservations.skip(&["NanoCPUs", "GenericResources"]);
        limits.memory_reservation_bytes = reservations.nonzero("MemoryBytes")?;
        reservations.end()?;
    }
    spec.end()?;
    Ok(limits)
}

/// Returns the predefined network (`host`, `none` or `bridge`) that the task uses, if any.
fn network(task: &mut Fields<'_>) -> Result<Option<String>, BadSpec> {
    let networks = task.list("Networks")?;
    let mut mode = None;
    for (path, value) in networks {
        let mut fields = Fields::of(&path, value)?;
        let target = fields.string("Target")?.unwrap_or_default();
        // Predefined networks have no aliases, and those of other networks are in the start request. No driver used
        // here takes per-attachment options.
        fields.skip(&["Aliases", "DriverOpts"]);
        let Some(name) = predefined::resolve(&target) else {
            if target.parse::<membership::id::NetworkId>().is_err() {
                return Err(fields.bad("Target", format!("there is no network '{target}'")));
            }
            fields.end()?;
            continue;
        };
        fields.end()?;
        if mode.replace(name.to_owned()).is_some() {
            return Err(BadSpec::new(path, "host, none and bridge cannot be combined"));
        }
    }
    Ok(mode)
}
