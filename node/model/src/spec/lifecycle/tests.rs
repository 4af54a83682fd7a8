use membership::time::Millis;

use super::*;
use crate::spec::files::AssetKind;

fn parse(labels: &[(&str, &str)]) -> Result<Option<Lifecycle>, String> {
    let labels = labels.iter().map(|(name, value)| (format!("shoal.{name}"), (*value).to_owned()));
    Lifecycle::parse(&labels.collect()).map_err(|error| error.to_string())
}

fn words(words: &[&str]) -> Vec<String> {
    words.iter().map(|word| (*word).to_owned()).collect()
}

#[test]
fn probes_have_five_forms() {
    let http = |is_tls, host: Option<&str>, port, path: &str| Action::Http {
        headers: Vec::new(),
        is_tls,
        host: host.map(str::to_owned),
        port,
        path: path.to_owned(),
    };
    for (text, action) in [
        ("http://:8080/ok?deep=1", http(false, None, 8080, "/ok?deep=1")),
        ("https://shop.example", http(true, Some("shop.example"), 443, "/")),
        ("tcp://:5432", Action::Tcp { port: 5432 }),
        (
            "grpc://localhost:9000/shop.Cart",
            Action::Grpc { port: 9000, service: "shop.Cart".into() },
        ),
        ("exec:[ -f /up ]", Action::Exec(words(&["/bin/sh", "-c", "[ -f /up ]"]))),
        (r#"exec:["/app", "check"]"#, Action::Exec(words(&["/app", "check"]))),
    ] {
        let parsed =
            parse(&[("probe.live", text), ("probe.live.period", "250ms")]).unwrap().unwrap();
        let probe = parsed.liveness.unwrap();
        assert_eq!((probe.action, probe.period, probe.failures), (action, Millis(250), 3));
    }
    assert_eq!(parse(&[("privileged", "true")]), Ok(None));
}

#[test]
fn containers_are_ordered_by_name_and_variables_name_their_source() {
    let parsed = parse(&[
        ("init.2-seed.command", "seed"),
        ("init.1-wait.image", "busybox"),
        ("init.1-wait.env.HOST", "db"),
        ("env.PASSWORD", "secret:db/password"),
    ]);
    let Lifecycle { init, variables, .. } = parsed.unwrap().unwrap();
    assert_eq!([&init[0].name, &init[1].name, &init[0].env[0]], ["1-wait", "2-seed", "HOST=db"]);
    let Variable::One { source: Source::Asset { asset, key }, .. } = &variables[0] else {
        panic!("{variables:?}")
    };
    assert_eq!(key.as_deref(), Some("password"));
    assert!(asset.matches(AssetKind::Secret, "shop_db", "/run/secrets/db"));
    assert!(!asset.matches(AssetKind::Config, "db", "db"));
}

#[test]
fn errors_name_the_label_and_the_expected_form() {
    for (name, value, expected) in [
        ("probe.ready", "/healthz", "expected http://:PORT/PATH"),
        ("probe.ready", "http://8080/ok", "expected http://:PORT/PATH"),
        ("probe.ready", "http://:80/ HTTP/1.1\r\nX: y", "got 'http://:80/ HTTP/1.1\\r\\nX: y'"),
        ("probe.ready", "tcp://db:5432", "tcp://:PORT"),
        ("probe.ready", "exec:['a']", "not a JSON list"),
        ("probe.ready", "exec:[]", "the command is empty"),
        ("probe.readiness", "tcp://:1", "expected shoal.probe.start, .ready, .live or .primary"),
        ("probe.live.period", "5s", "expected shoal.probe.start, .ready, .live or .primary"),
        ("hook.prestop", "sync", "expected shoal.hook.started or shoal.hook.stop"),
        ("sidecar.proxy", "envoy", "expected a container's name, then .image"),
        ("sidecar.a/b.image", "envoy", "'a/b' is not a name"),
        ("env.A", "plain", "expected secret:NAME"),
        ("env.A=B", "task:id", "is not the name of a variable"),
        ("group", "staff", "expected a number"),
    ] {
        let error = parse(&[(name, value)]).unwrap_err();
        assert!(
            error.starts_with(&format!("label shoal.{name}: ")) && error.contains(expected),
            "{error}"
        );
    }
    let error = parse(&[("probe.ready", "tcp://:1"), ("probe.ready.period", "10")]).unwrap_err();
    assert!(error.ends_with("from 100ms to 1h, such as 5s, got '10'"), "{error}");
    assert!(parse(&[("init.a.user", "root")]).unwrap_err().contains("needs the label"));
    let error = parse(&[("sidecar.a.image", "x"), ("sidecar.a.probe.primary", "tcp://:1")]);
    assert!(error.unwrap_err().contains("use the label shoal.probe.primary"));
}

#[test]
fn written_labels_parse_to_the_same_lifecycle() {
    let parsed = parse(&[
        ("probe.start", "tcp://:1"),
        ("probe.start.delay", "2m"),
        ("probe.ready", "https://shop/ok"),
        ("probe.ready.header.Accept", "text/plain"),
        ("probe.ready.period", "250ms"),
        ("probe.ready.timeout", "7s"),
        ("probe.ready.failures", "8"),
        ("probe.ready.successes", "9"),
        ("probe.live", "grpc://:2/shop.Cart"),
        ("probe.primary", "http://:8008/primary"),
        ("hook.started", "echo \"up\""),
        ("hook.stop", "sleep:0s"),
        ("init.seed.command", "seed"),
        ("init.seed.user", "app"),
        ("init.seed.env.A", "b=c"),
        ("sidecar.proxy.image", "envoy"),
        ("sidecar.proxy.probe.live", "http://:3"),
        ("group", "4"),
    ]);
    let lifecycle = parsed.unwrap().unwrap();
    assert_eq!(Lifecycle::parse(&lifecycle.to_labels()), Ok(Some(lifecycle)));
}
