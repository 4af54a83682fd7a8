//! What published Compose files rely on: host names, checks that call their own service, and configuration files without `:ro`.

use serde_json::{Value, json};
use shoal_model::spec::is_equivalent;
use shoal_model::spec::networks::OWN_NAME_LABEL;

use super::{LAPTOP, bind, project, stack, volume};
use crate::{Service, translate};

fn service(mut source: Value) -> Service {
    source["networks"] = json!({"default": null});
    stack(json!({"my_db": source})).services.remove(0)
}

/// The host name, and the name that leads to the task itself.
fn names(service: &Service) -> (String, String) {
    let fields = service.fields();
    let own = fields.container().labels.get(OWN_NAME_LABEL).cloned();
    (fields.container().hostname.clone(), own.unwrap_or_default())
}

fn checked(command: &str) -> Value {
    json!({"healthcheck": {"test": ["CMD-SHELL", command]}})
}

#[test]
fn a_service_with_data_keeps_its_host_name() {
    let data = [volume("data")];
    for (source, expected) in [
        (json!({}), ""),
        (json!({"volumes": data}), "shop-my-db-1"),
        (json!({"volumes": data, "hostname": "mine"}), "mine"),
        (
            json!({"volumes": data, "scale": 3, "x-shoal": {"group": true}}),
            "shop-my-db-{{.Task.Slot}}",
        ),
        (json!({"volumes": [volume("nfs")], "scale": 2}), ""),
    ] {
        assert_eq!(names(&service(source.clone())).0, expected, "{source}");
    }
}

#[test]
fn a_check_reaches_its_own_task_by_the_name_of_the_service() {
    for command in
        ["curl http://my_db/up", "nc -z my_db 80", "mongosh --host my_db", "psql x://u:p@my_db/d"]
    {
        assert_eq!(names(&service(checked(command))), ("".into(), "my_db".into()), "{command}");
    }
    for command in [
        "my_db --ping",
        "pg_isready -U my_db 2>/dev/null",
        "curl http://my_db2",
        "psql x://my_db:1p@localhost",
    ] {
        assert_eq!(names(&service(checked(command))), ("".into(), "".into()), "{command}");
    }
}

#[test]
fn a_running_task_is_not_restarted_for_a_name_and_an_adopted_name_stays() {
    let file = |image: &str| {
        let mut source = checked("curl my_db:80");
        (source["image"], source["volumes"]) = (json!(image), json!([volume("data")]));
        service(source)
    };
    let deploy = |mut service: Service, stored: &Value| {
        service.align_with(stored, false);
        service
    };
    let earlier = file("db:1").without_new_additions(&json!({})).spec;
    assert!(is_equivalent(&deploy(file("db:1"), &earlier).spec, &earlier));
    assert_eq!(names(&deploy(file("db:2"), &earlier)).0, "shop-my-db-1");

    let mut adopted = file("db:1");
    adopted.adopt_hostname("0123456789ab");
    assert!(is_equivalent(&deploy(file("db:1"), &adopted.spec).spec, &adopted.spec));
    let updated = deploy(file("db:2"), &adopted.spec);
    assert_eq!(names(&updated), ("0123456789ab".into(), "my_db".into()));
}

#[test]
fn only_a_text_file_that_nothing_else_can_write_is_taken_for_configuration() {
    let file = bind("/src/shop/app.conf", false);
    let reader = json!({"volumes": [bind("/src/shop/app.conf", true)]});
    for service in stack(json!({"web": {"volumes": [file]}, "reader": reader})).services {
        let fields = service.fields();
        assert_eq!((fields.container().secrets.len(), fields.container().mounts.len()), (1, 0));
    }
    let pinned =
        json!({"volumes": [file], "deploy": {"placement": {"constraints": ["node.hostname==a"]}}});
    let marked = json!({"type": "bind", "source": "/src/shop/app.conf", "target": "/written"});
    for services in [
        json!({"web": {"volumes": [bind("/src/shop/acme.json", false)]}}),
        json!({"web": {"volumes": [bind("/src/shop/empty", false)]}}),
        json!({"web": {"volumes": [bind("/src/shop/init", false)]}}),
        json!({"web": {"volumes": [file]}, "editor": pinned}),
        json!({"web": {"volumes": [marked]}}),
    ] {
        let refusals = translate(&project(services.clone()), &LAPTOP).unwrap_err();
        assert!(refusals.iter().any(|refusal| refusal.starts_with("services.web")), "{services}");
    }
}

#[test]
fn the_plan_warns_that_the_engines_socket_shows_one_host() {
    let warns = |mode: &str| {
        let source =
            json!({"volumes": [bind("/var/run/docker.sock", true)], "deploy": {"mode": mode}});
        service(source).notes.iter().any(|note| note.contains("only the containers of one host"))
    };
    assert_eq!(["replicated", "global"].map(warns), [true, false]);
}
