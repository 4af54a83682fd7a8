use std::path::Path;

use super::*;

fn none(_: &str) -> Option<String> {
    None
}

fn file(text: &str) -> Option<SettingsFile> {
    Some(SettingsFile::parse(Path::new("/etc/shoal/shoal.toml"), text).unwrap())
}

fn flags() -> PartialSettings {
    PartialSettings {
        name: Some("a".into()),
        listen: Some("127.0.0.1:7946".into()),
        ..PartialSettings::default()
    }
}

#[test]
fn defaults_match_the_documentation() {
    let settings = Settings::layered(flags(), none, None).unwrap();
    assert_eq!(settings.listen.to_string(), "127.0.0.1:7946");
    assert_eq!(settings.advertise, settings.listen);
    assert_eq!(settings.data_dir, Path::new("/var/lib/shoal"));
    assert_eq!(settings.api, Path::new("/run/shoal/docker.sock"));
    assert_eq!(settings.docker, Path::new("/var/run/docker.sock"));
    assert_eq!((settings.runtime, settings.profile), (RuntimeKind::Docker, Profile::Lan));
    assert_eq!(settings.reserve, Resources::default());
    assert!(
        settings.rebalance
            && !settings.allow_privileged
            && settings.offered_api.is_none()
            && settings.join.is_empty()
            && settings.token.is_none()
    );
    assert_eq!(settings.log, "info");
}

#[test]
fn flags_win_over_environment_over_file() {
    let text = "name = 'from-file'\nzone = 'from-file'\nprofile = 'wan'\nreserve_cpu = 0.5\nrebalance = false\nallow_privileged = true\n[labels]\ndisk = 'ssd'\n";
    let env = |name: &str| match name {
        "SHOAL_NAME" => Some("from-env".to_owned()),
        "SHOAL_ZONE" => Some("from-env".to_owned()),
        "SHOAL_JOIN" => Some("h1:1, h2:2".to_owned()),
        _ => None,
    };
    let settings = Settings::layered(flags(), env, file(text)).unwrap();
    assert_eq!((settings.name.as_str(), settings.zone.as_str()), ("a", "from-env"));
    assert_eq!(settings.profile, Profile::Wan);
    assert_eq!(settings.reserve.cpu_milli, 500);
    assert!(!settings.rebalance && settings.allow_privileged);
    assert_eq!(settings.labels["disk"], "ssd");
    assert_eq!(settings.join, ["h1:1", "h2:2"]);
}

#[test]
fn labels_and_join_accept_every_toml_form() {
    for text in [
        "labels = { disk = 'ssd', gpus = 2 }\njoin = 'h1:1'",
        "labels = ['disk=ssd', 'gpus=2']\njoin = ['h1:1']",
        "join = ['h1:1']\n[labels]\ndisk = 'ssd'\ngpus = '2'",
    ] {
        let settings = Settings::layered(flags(), |_| None, file(text)).unwrap();
        assert_eq!(
            (settings.labels["disk"].as_str(), settings.labels["gpus"].as_str()),
            ("ssd", "2")
        );
        assert_eq!(settings.join, ["h1:1"]);
    }
    let error = SettingsFile::parse(Path::new("f"), "labels = 5").unwrap_err().to_string();
    assert!(error.contains("expected labels, such as"), "{error}");
}

/// The packaged configuration file lists each setting as a commented-out example.
#[test]
fn packaged_file_is_valid_with_examples_uncommented() {
    let text = include_str!("../../cli/packaging/shoal.toml");
    let examples = text.lines().filter_map(|line| line.strip_prefix('#'));
    let on: Vec<&str> = examples.filter(|line| !line.starts_with(' ')).collect();
    assert!(on.len() > 3, "{on:?}");
    let settings =
        Settings::layered(PartialSettings::default(), none, file(&on.join("\n"))).unwrap();
    assert!(settings.http.secure.is_none() || settings.http.certificates.is_some());
}

#[test]
fn http_settings_are_parsed_and_validated() {
    let set = |text: &str| Settings::layered(flags(), |_| None, file(text));
    let text = "http = ':80'\nhttps = '[::1]:443'\ncertificates = '/c'\nhttp_idle = 620\n";
    let http = set(text).unwrap().http;
    assert_eq!(http.idle, Some(Duration::from_secs(620)));
    assert_eq!(set("http_idle = '10m20s'").unwrap().http.idle, http.idle);
    assert_eq!(http.plain, Some("0.0.0.0:80".parse().unwrap()));
    assert_eq!(http.secure, Some("[::1]:443".parse().unwrap()));
    assert!(http.is_plain_dual_stack && !http.is_secure_dual_stack);
    assert!(!set("http = '0.0.0.0:80'").unwrap().http.is_plain_dual_stack);
    assert_eq!(http.certificates, Some("/c".into()));
    assert_eq!(set("").unwrap().http, HttpSettings::default());
    let error_of = |text| set(text).unwrap_err().to_string();
    assert!(error_of("https = ':443'").contains("certificates has no value"));
    assert!(error_of("http = ':0'").contains("port 0"));
    assert!(error_of("http = 'everywhere'").contains("http = 'everywhere'"));
    assert!(error_of("certificates = 'here'").contains("relative"));
    let behind =
        set("trusted_proxies = '10.0.0.0/8, ::1'\nproxy_protocol_from = '10.0.0.1'").unwrap().http;
    assert_eq!((behind.trusted_proxies.len(), behind.proxy_protocol_from.len()), (2, 1));
    assert!(error_of("trusted_proxies = 'cdn'").contains("neither an address nor a range"));
    assert!(error_of("http_idle = 0").contains("out of range"));
    assert!(error_of("http_idle = 'long'").contains("whole number"));
}

#[test]
fn image_rate_is_parsed_and_validated() {
    let set = |text: &str| Settings::layered(flags(), |_| None, file(text));
    assert_eq!(set("image_rate = 50").unwrap().image_rate, Some(50_000_000));
    assert_eq!(set("").unwrap().image_rate, None);
    let error_of = |text| set(text).unwrap_err().to_string();
    assert!(error_of("image_rate = 0").contains("out of range"));
    assert!(error_of("image_rate = '10MB'").contains("megabytes per second"));
}

#[test]
fn conflict_copies_expire_only_after_an_explicit_age() {
    let expiry = |text: Option<&str>| {
        let flags = PartialSettings { conflict_expiry: text.map(str::to_owned), ..flags() };
        Settings::layered(flags, none, None).map(|settings| settings.conflict_expiry).ok()
    };
    assert_eq!([expiry(None), expiry(Some("never"))], [Some(None); 2]);
    assert_eq!(expiry(Some("2h")), Some(Some(Millis(7_200_000))));
    assert_eq!([expiry(Some("30")), expiry(Some("0d"))], [None; 2]);
}

#[test]
fn provisioning_requires_a_hook_and_a_valid_range() {
    let set = |text: &str| Settings::layered(flags(), |_| None, file(text));
    let text = "hosts_hook = '/etc/shoal/hosts'\nhosts = '3..12'\nhosts_scale_down_delay = '30m'\n";
    let hosts = set(text).unwrap().hosts.unwrap();
    assert_eq!(hosts.hook, Path::new("/etc/shoal/hosts"));
    assert_eq!((hosts.pool.min, hosts.pool.max, hosts.pool.scale_down_delay.0), (3, 12, 1_800_000));
    assert!(hosts.pool.like.is_none() && !hosts.pool.dry_run);
    assert_eq!(set("").unwrap().hosts, None);
    let error_of = |text: &str| set(text).unwrap_err().to_string();
    assert!(error_of("hosts = '3..12'").contains("hosts_hook has no value"));
    assert!(error_of("hosts = '3..12'").contains("--hosts-hook, SHOAL_HOSTS_HOOK or"));
    assert!(error_of("hosts_hook = '/x'").contains("hosts has no value"));
    for error in ["12..3", "0..3", "3", "3..2000", "a..b"] {
        assert!(error_of(&text.replace("3..12", error)).contains(error), "{error}");
    }
    assert!(error_of(&text.replace("30m", "5s")).contains("not a duration"));
    assert!(error_of(&text.replace("/etc", "etc")).contains("relative"));
}

#[test]
fn a_dns_hook_replaces_the_http_listener_and_its_settings_are_checked() {
    const HOOK: &str = "acme = 'letsencrypt'\nacme_agree = true\nacme_dns_hook = '/hook'";
    let set = |base: &str, line: &str| {
        Settings::layered(flags(), |_| None, file(&format!("{base}\n{line}")))
    };
    let dns = |line| set(HOOK, line).unwrap().acme.unwrap().dns.unwrap();
    assert_eq!(dns("acme_dns_zones = 'A.example., b.example'").zones, "a.example,b.example");
    assert_eq!(dns("acme_dns_zones = ['a.example', 'b.example']").zones, "a.example,b.example");
    assert_eq!(dns("acme_dns_resolvers = ['::1', '127.0.0.1']").resolvers.len(), 2);
    let resolvers = dns("acme_dns_resolvers = '::1, 127.0.0.1:5353'").resolvers;
    assert_eq!(format!("{resolvers:?}"), "[[::1]:53, 127.0.0.1:5353]");
    for (base, line, expected) in [
        (HOOK, "acme_dns_zones = '*.a.example'", "not a domain name"),
        (HOOK, "acme_dns_resolvers = 'dns.example'", "not an IP address"),
        (HOOK, "acme_dns_zones = []", "not a domain name"),
        (HOOK, "acme_dns_timeout = '3h'", "allowed range"),
        ("", "acme_dns_timeout = '1m'", "no effect without it"),
        ("", "acme_dns_hook = '/hook'", "the challenges of a CA"),
    ] {
        let error = set(base, line).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn acme_requires_agreed_terms_and_an_http_listener() {
    let set = |text: &str| Settings::layered(flags(), |_| None, file(text));
    let text = "http = ':80'\nhttps = ':443'\nacme = 'letsencrypt'\nacme_agree = true\nacme_mail = 'a@b'\n";
    let settings = set(text).unwrap();
    assert!(settings.http.acme && settings.http.certificates.is_none());
    let acme = settings.acme.unwrap();
    assert_eq!(acme.directory, "https://acme-v02.api.letsencrypt.org/directory");
    assert_eq!((acme.mail.as_deref(), acme.ca), (Some("a@b"), None));
    let own = "http = ':80'\nacme = 'https://ca.here:14000/dir'\nacme_agree = true\nacme_ca = '/ca.pem'\n";
    assert_eq!(set(own).unwrap().acme.unwrap().ca, Some("/ca.pem".into()));
    assert_eq!(set("").unwrap().acme, None);
    let error_of = |text| set(text).unwrap_err().to_string();
    assert!(
        error_of("http = ':80'\nacme = 'letsencrypt'")
            .contains("read them and confirm that you agree")
    );
    assert!(error_of("acme = 'letsencrypt'\nacme_agree = true").contains("http has no value"));
    assert!(error_of("acme = 'http://ca.here/'\nacme_agree = true").contains("not a known CA"));
    assert!(error_of(&text.replace("a@b", "me")).contains("not an email address"));
}

#[test]
fn unknown_key_is_rejected_with_its_line_number() {
    let error =
        SettingsFile::parse(Path::new("/x.toml"), "name = 'a'\nlisten_on = ':1'\n").unwrap_err();
    let text = error.to_string();
    assert!(
        text.contains("/x.toml") && text.contains("listen_on") && text.contains("line 2"),
        "{text}"
    );
}

#[test]
fn a_named_file_must_exist_and_the_default_one_need_not() {
    assert!(matches!(
        SettingsFile::find(Some(Path::new("/nonexistent/shoal.toml")), none),
        Err(SettingsError::FileUnreadable { .. })
    ));
}

/// Every problem is reported at once, with the setting, value, source and valid values.
#[test]
fn all_problems_are_reported_together() {
    let flags = PartialSettings {
        listen: Some("somewhere".into()),
        runtime: Some("podman".into()),
        join: Some(vec!["host-a:".into()]),
        ..flags()
    };
    let env = |name: &str| (name == "SHOAL_API").then(|| "tcp://0.0.0.0:2375".to_owned());
    let errors = Settings::layered(flags, env, file("reserve_memory = 'lots'\n")).unwrap_err();
    let text = errors.to_string();
    assert_eq!(errors.0.len(), 5, "{text}");
    for expected in [
        "listen = 'somewhere' (from the flag --listen)",
        "runtime = 'podman' (from the flag --runtime)",
        "Valid: docker, process",
        "join = 'host-a:' (from the flag --join): its port is not a number from 1 to 65535",
        "api = 'tcp://0.0.0.0:2375' (from the environment variable SHOAL_API)",
        "reserve_memory = 'lots' (from the file /etc/shoal/shoal.toml)",
    ] {
        assert!(text.contains(expected), "'{expected}' is not in: {text}");
    }
}

#[test]
fn a_token_is_read_from_its_file_and_never_printed() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("token");
    std::fs::write(&path, "SHOAL-1-secret\n").unwrap();
    let with_file = PartialSettings { token_file: Some(path.to_str().unwrap().into()), ..flags() };
    let settings = Settings::layered(with_file.clone(), none, None).unwrap();
    assert_eq!(settings.token.as_ref().unwrap().reveal(), "SHOAL-1-secret");
    assert!(!format!("{settings:?}").contains("secret"));

    let both = PartialSettings { token: Some("SHOAL-1-other".into()), ..with_file.clone() };
    assert!(!format!("{both:?}").contains("other"));
    let errors = Settings::layered(both, none, None).unwrap_err();
    assert!(matches!(errors.0[..], [SettingsError::TwoTokens(Source::Flag(_))]));

    let env = |name: &str| (name == "SHOAL_TOKEN").then(|| "from-env".to_owned());
    let settings = Settings::layered(with_file, env, None).unwrap();
    assert_eq!(settings.token.unwrap().reveal(), "SHOAL-1-secret");

    let missing = PartialSettings { token_file: Some("/nonexistent".into()), ..flags() };
    assert!(Settings::layered(missing, none, None).unwrap_err().to_string().contains("token_file"));
}

/// UTF-16 and CRLF as saved by Notepad and PowerShell, and values in any letter case.
#[test]
fn utf16_files_and_mixed_case_values_are_accepted() {
    let dir = tempfile::tempdir().unwrap();
    let (config, token) = (dir.path().join("shoal.toml"), dir.path().join("token"));
    let utf16 = |text: &str| -> Vec<u8> {
        [0xFEFF].into_iter().chain(text.encode_utf16()).flat_map(u16::to_le_bytes).collect()
    };
    let token_file = format!("token_file = '{}'\r\n", token.display());
    let text = format!("runtime = \"PROCESS\"\r\nprofile = 'Wan'\r\nlog = 'WARN'\r\n{token_file}");
    std::fs::write(&config, utf16(&text)).unwrap();
    std::fs::write(&token, utf16("SHOAL-1-secret\r\n")).unwrap();
    let read = || SettingsFile::find(Some(&config), none);
    let settings = Settings::layered(flags(), none, read().unwrap()).unwrap();
    assert_eq!((settings.runtime, settings.profile), (RuntimeKind::Process, Profile::Wan));
    assert_eq!(settings.token.unwrap().reveal(), "SHOAL-1-secret");

    std::fs::write(&config, b"name = 'a'\nzone = 'k\xFCche'\n").unwrap();
    let error = read().unwrap_err().to_string();
    assert!(error.contains("line 2") && error.contains("Save it as UTF-8"), "{error}");
}

#[test]
fn sizes_and_cores_are_exact() {
    let reserve = |cpu: &str, memory: &str| {
        let flags = PartialSettings {
            reserve_cpu: Some(cpu.into()),
            reserve_memory: Some(memory.into()),
            ..flags()
        };
        Settings::layered(flags, none, None)
            .map(|s| (s.reserve.cpu_milli, s.reserve.memory_bytes))
            .ok()
    };
    assert_eq!(reserve("0.25", "512M"), Some((250, 512 << 20)));
    assert_eq!(reserve("2", "2GiB"), Some((2000, 2 << 30)));
    assert_eq!(reserve("1.5", "1024"), Some((1500, 1024)));
    assert_eq!(reserve(".5", "1kb"), Some((500, 1024)));
    for (cpu, memory) in
        [("-1", "0"), ("1.2345", "0"), ("", "0"), ("1e3", "0"), ("1", "x"), ("1", "99999999999T")]
    {
        assert_eq!(reserve(cpu, memory), None, "{cpu} {memory}");
    }
}

#[test]
fn join_address_gets_the_default_port() {
    let join = ["host-a", "10.0.0.5:8000", "[2001:db8::1]"].map(str::to_owned).to_vec();
    let flags = PartialSettings { join: Some(join), ..flags() };
    let settings = Settings::layered(flags, none, None).unwrap();
    assert_eq!(settings.join, ["host-a:7946", "10.0.0.5:8000", "[2001:db8::1]:7946"]);
}

#[test]
fn invalid_values_are_rejected() {
    let refused = |change: fn(&mut PartialSettings)| {
        let mut flags = flags();
        change(&mut flags);
        assert!(Settings::layered(flags.clone(), none, None).is_err(), "{flags:?}");
    };
    refused(|f| f.name = Some("two words".into()));
    refused(|f| f.listen = Some("127.0.0.1:0".into()));
    refused(|f| f.advertise = Some("0.0.0.0".into()));
    refused(|f| f.advertise = Some("host-a".into()));
    refused(|f| f.data_dir = Some("data".into()));
    refused(|f| f.docker = Some("tcp://1.2.3.4:2375".into()));
    refused(|f| f.api = Some(format!("unix:///{}", "x".repeat(200))));
    refused(|f| f.labels = Some(vec!["=x".into()]));
    refused(|f| f.labels = Some(vec!["a=1".into(), "a=2".into()]));
    refused(|f| f.join = Some(vec!["2001:db8::1:7946".into()]));
    refused(|f| f.log = Some("loud".into()));
    refused(|f| f.relay = Some("maybe".into()));
    refused(|f| f.relay_rate = Some("0".into()));
    refused(|f| f.rebalance = Some("maybe".into()));
    refused(|f| f.token = Some("  ".into()));
}

#[test]
fn an_advertised_address_without_port_takes_the_port_of_listen() {
    let flags = PartialSettings { advertise: Some("10.0.0.5".into()), ..flags() };
    let settings = Settings::layered(flags, none, None).unwrap();
    assert_eq!(settings.advertise.to_string(), "10.0.0.5:7946");
}

#[test]
fn a_token_that_other_users_can_read_draws_a_warning() {
    use std::os::unix::fs::PermissionsExt;
    let chmod = |path: &Path, mode| {
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).unwrap()
    };
    let warnings =
        |flags, file| Settings::layered(flags, none, file).unwrap().token_warnings.join("\n");
    let as_flag =
        |text: &str| warnings(PartialSettings { token: Some(text.into()), ..flags() }, None);
    for token in ["SHOAL-1-secret", "SHOAL-2-secret"] {
        let text = as_flag(token);
        assert!(text.contains("--token in the process list") && !text.contains("secret"), "{text}");
    }
    assert_eq!(as_flag("SHOAL-TICKET-1-2"), "");

    let dir = tempfile::tempdir_in("/tmp").unwrap();
    let (config, token) = (dir.path().join("shoal.toml"), dir.path().join("token"));
    std::fs::write(&config, "token = 'SHOAL-1-secret'").unwrap();
    std::fs::write(&token, "SHOAL-1-secret").unwrap();
    for (dir_mode, file_mode, is_exposed) in
        [(0o755, 0o644, true), (0o755, 0o640, false), (0o700, 0o644, false)]
    {
        chmod(dir.path(), dir_mode);
        [&config, &token].into_iter().for_each(|path| chmod(path, file_mode));
        let text = warnings(flags(), SettingsFile::find(Some(&config), none).unwrap());
        assert_eq!(text.contains("shoal.toml"), is_exposed, "{text}");
        let text = warnings(
            PartialSettings { token_file: token.to_str().map(str::to_owned), ..flags() },
            None,
        );
        assert_eq!(text.contains("chmod 600"), is_exposed, "{text}");
    }
}

#[test]
fn a_removed_setting_is_refused_with_its_replacement() {
    let in_file = SettingsFile::parse(Path::new("a.toml"), "hosts_calm = '2m'").unwrap_err();
    assert!(in_file.to_string().ends_with("rename it to hosts_scale_down_delay"), "{in_file}");
    let env = |name: &str| (name == "SHOAL_HOSTS_CALM").then(|| "3m".to_owned());
    let in_env = Settings::layered(flags(), env, None).unwrap_err().to_string();
    assert!(in_env.ends_with("rename it to SHOAL_HOSTS_SCALE_DOWN_DELAY"), "{in_env}");
}

#[test]
fn invalid_scale_down_delay_names_the_flag() {
    let flags = PartialSettings { hosts_scale_down_delay: Some("5s".into()), ..flags() };
    let pool = file("hosts_hook = '/etc/shoal/hosts'\nhosts = '3..12'");
    let error = Settings::layered(flags, none, pool).unwrap_err().to_string();
    assert!(error.contains("from the flag --hosts-scale-down-delay"), "{error}");
}

#[test]
fn invalid_scale_down_delay_names_the_variable_that_is_set() {
    let variable = "SHOAL_HOSTS_SCALE_DOWN_DELAY";
    let env = |name: &str| (name == variable).then(|| "5s".to_owned());
    let pool = file("hosts_hook = '/etc/shoal/hosts'\nhosts = '3..12'");
    let error = Settings::layered(flags(), env, pool).unwrap_err().to_string();
    assert!(error.contains(variable), "{error}");
}

#[test]
fn every_setting_may_be_written_without_quotes() {
    let command = <PartialSettings as clap::Args>::augment_args(clap::Command::new("up"));
    let names = command.get_arguments().map(|flag| flag.get_id().as_str());
    for name in names.filter(|name| !["join", "labels"].contains(name)) {
        for value in ["false", "5"] {
            let parsed = file(&format!("{name} = {value}"));
            assert_eq!(parsed, file(&format!("{name} = '{value}'")), "{name}");
        }
    }
    let settings = Settings::layered(flags(), none, file("backup_images = false")).unwrap();
    assert!(!settings.backup_images);
    assert!(settings.rotate_logs && settings.image_expiry == Some(Millis(86_400_000)));
    let off = file("rotate_logs = false\nimage_expiry = 'never'");
    let settings = Settings::layered(flags(), none, off).unwrap();
    assert!(!settings.rotate_logs && settings.image_expiry.is_none());
}
