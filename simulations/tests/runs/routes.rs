//! HTTP routes: a middleware may be defined by another service, and the route rejects all requests while it is
//! undefined.

use membership::id::ServiceId;
use serde_json::{Value, json};
use shoal_model::io::command::Reply;
use shoal_model::spec::routes::PORTS_LABEL;
use simulations::run::RunSpec;
use simulations::run::operators::service;
use simulations::workloads::script::{Script, h};

const HASH: &str = "a:$apr1$H6uskkkW$IgXLP6ewTrSuBkTrqE8wj/";

fn labelled(name: &str, labels: &[(&str, &str)]) -> Value {
    let mut spec = service(name, "sim/web", 1);
    spec["Labels"] = json!({ "traefik.enable": "true" });
    for (label, value) in labels {
        spec["Labels"][format!("traefik.http.{label}")] = json!(value);
    }
    spec
}

fn create(script: &mut Script, spec: Value) -> (ServiceId, Vec<String>) {
    match script.try_create(h(0), spec) {
        Ok(Reply::Created { id, warnings }) => (id, warnings),
        other => panic!("{other:?}"),
    }
}

/// Returns the number of middlewares of the only route on the second host, or the reason why the route is blocked.
fn middleware_count(script: &Script) -> Result<usize, String> {
    let config = script.run.core(h(1)).network_config();
    let [route] = config.routes.as_slice() else { panic!("{:?}", config.routes) };
    route.middlewares.as_ref().map(Vec::len).map_err(Clone::clone)
}

#[test]
fn route_with_a_missing_middleware_is_blocked_with_a_warning() {
    let mut spec = RunSpec::plain(4_501, 2);
    for host in &mut spec.hosts {
        host.labels.insert(PORTS_LABEL.to_owned(), "80".to_owned());
    }
    let mut script = Script::with(&spec);
    let web = [
        ("routers.web.rule", "Host(`a`)"),
        ("routers.web.middlewares", "all@docker"),
        ("services.web.loadbalancer.server.port", "80"),
    ];
    let (web, warnings) = create(&mut script, labelled("web", &web));
    let missing = "no service's labels define the middleware 'all'";
    assert!(warnings[0].contains(missing), "{warnings:?}");
    script.wait_converged(60);
    script.pass(5);
    assert!(middleware_count(&script).is_err_and(|reason| reason.contains(missing)));

    let gate = [
        ("middlewares.all.chain.middlewares", "auth,limit"),
        ("middlewares.auth.basicauth.users", HASH),
        ("middlewares.limit.ratelimit.average", "5"),
    ];
    let (first, warnings) = create(&mut script, labelled("gate", &gate));
    assert!(warnings.is_empty(), "{warnings:?}");
    script.pass(5);
    assert_eq!(middleware_count(&script), Ok(2));
    // A second service defines the middleware differently, which is ambiguous.
    let other = [("middlewares.limit.ratelimit.average", "500")];
    let (other, _) = create(&mut script, labelled("other", &other));
    script.pass(5);
    assert!(
        middleware_count(&script).is_err_and(|reason| reason.contains("conflicting definitions"))
    );
    let reply = script.update(h(0), web, |_| {});
    let Ok(Reply::Done { warnings }) = reply else { panic!("{reply:?}") };
    assert!(warnings[0].contains("route 'web' of service 'web'"), "{warnings:?}");
    script.remove(h(0), other).expect("removed");
    script.pass(5);
    assert_eq!(middleware_count(&script), Ok(2));

    // The replicas are on the ingress network, but clients see that only for services with published ports.
    let networks = script.run.core(h(0)).networks();
    assert!(networks.iter().all(|network| network.tasks.is_empty()), "{networks:?}");
    let publish = |spec: &mut Value| {
        spec["EndpointSpec"] = json!({ "Ports": [{ "TargetPort": 80, "PublishedPort": 8080 }] });
    };
    script.update(h(0), web, publish).expect("updated");
    script.wait_converged(60);
    script.pass(5);
    assert!(script.run.core(h(0)).networks().iter().any(|network| !network.tasks.is_empty()));
    script.remove(h(0), first).expect("removed");
    script.remove(h(0), web).expect("removed");
    script.pass(30);
    script.done();
}

#[test]
fn routes_that_would_misdirect_requests_or_stall_the_node_are_reported() {
    let mut spec = RunSpec::plain(4_502, 2);
    spec.hosts[1].labels.insert(PORTS_LABEL.to_owned(), "80".to_owned());
    let mut script = Script::with(&spec);
    let route =
        [("routers.web.rule", "Host(`a`)"), ("services.web.loadbalancer.server.port", "80")];
    let weighted = labelled("web", &[("services.web.loadbalancer.server.weight", "0")]);
    let error = script.try_create(h(0), weighted).expect_err("refused");
    assert!(error.message.contains("server.weight: shoal does not support it"), "{error}");

    let (inner, leaves) = ("inner,".repeat(50), "leaf,".repeat(50));
    let chains = [
        ("routers.web.middlewares", inner.as_str()),
        ("middlewares.inner.chain.middlewares", leaves.as_str()),
        ("middlewares.leaf.compress", "true"),
    ];
    create(&mut script, labelled("web", &route));
    create(&mut script, labelled("twin", &[&route[..], &chains].concat()));
    script.pass(5);
    let warnings = script.run.core(h(1)).node().closed_routes().join("\n");
    assert!(
        warnings.contains("exceeds the limit") && warnings.contains("both route Host(`a`)"),
        "{warnings}"
    );
}
