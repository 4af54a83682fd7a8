//! Writable directories that become volumes. The machine of these tests has directories wherever a path has `/state`.

use serde_json::{Value, json};
use shoal_model::spec::written_data::PROJECT_DIRECTORIES;

use super::{LAPTOP, bind, project, stack};
use crate::translate;

const STATE: &str = "/src/shop/state";

fn volumes_of(services: Value, settings: Value) -> Vec<String> {
    let mut project = project(services);
    project["x-shoal"] = settings;
    let (stack, _) = crate::translate_partially(&project, &LAPTOP);
    stack.directories.into_iter().map(|directory| directory.volume).collect()
}

#[test]
fn the_outermost_written_directory_is_a_replicated_volume_that_the_stack_does_not_own() {
    let stack = stack(json!({
        "app": {"volumes": [bind(STATE, false)]},
        "web": {"volumes": [bind("/src/shop/state/public", true)]},
    }));
    let options = json!({"NoCopy": true, "Labels": {"x-shoal.directory": "./state"}});
    let mut inner = options.clone();
    inner["Subpath"] = json!("public");
    assert_eq!(stack.services.len(), 2);
    for (service, options) in stack.services.iter().zip([options, inner]) {
        let mount = &service.spec["TaskTemplate"]["ContainerSpec"]["Mounts"][0];
        assert_eq!(mount["Source"], "shop_dir-state");
        assert_eq!(mount["VolumeOptions"], options);
        assert_eq!(service.spec["Labels"]["shoal.copies.shop_dir-state"], "1");
    }
}

#[test]
fn a_reader_of_the_directory_around_volumes_gets_them_in_their_places() {
    let mount = |name: &str, target: &str| json!({"type": "bind", "source": format!("{STATE}/{name}"), "target": target});
    let stack = stack(json!({
        "app": {"volumes": [mount("a", "/a"), mount("b", "/b")]},
        "reader": {"volumes": [bind(STATE, true), {"type": "tmpfs", "target": "/mnt/b"}]},
    }));
    let reader = stack.services.iter().find(|service| service.key == "reader").unwrap().fields();
    let mounts = reader.container().mounts.iter();
    assert_eq!(
        Vec::from_iter(mounts.map(|one| (one.source.as_str(), one.target.as_str(), one.read_only))),
        [("", "/mnt", true), ("", "/mnt/b", false), ("shop_dir-state-a", "/mnt/a", true)]
    );
}

#[test]
fn different_directories_get_different_volumes_whose_names_never_change() {
    let paths = ["/src/shop/state-db", "/src/shop/state/db/", "/state/db"];
    let services = json!({"app": {"volumes": paths.map(|path| bind(path, false))}});
    assert_eq!(
        volumes_of(services, json!({"volumes_from_paths": ["/state"]})),
        ["shop_dir-state-db--4d75d2e7", "shop_dir-state-db", "shop_dir-state-db--454b0606"]
    );
}

#[test]
fn a_directory_stays_on_its_host_if_the_file_says_so_or_a_service_needs_it_there() {
    let writer = json!({"volumes": [bind(STATE, false)]});
    let pin = json!({"placement": {"constraints": ["node.hostname==a"]}});
    for (other, settings) in [
        (json!({}), json!({"pin": "a"})),
        (json!({}), json!({"host_paths": ["/src"]})),
        (json!({}), json!({"per_host": ["/src/shop/state/logs"]})),
        (json!({"volumes": [bind(STATE, true)], "deploy": pin}), Value::Null),
        (json!({"volumes": [bind(STATE, true)], "deploy": {"mode": "global"}}), Value::Null),
        (json!({"volumes": [bind("/src/shop", true)]}), Value::Null),
        (json!({"volumes": [bind("/state", false)], "build": {"context": STATE}}), Value::Null),
    ] {
        let volumes = volumes_of(json!({"app": writer, "other": other}), settings.clone());
        assert!(volumes.is_empty(), "{other} {settings}");
    }
}

#[test]
fn a_development_mount_is_refused_with_a_remedy() {
    let project = project(json!({"app": {"volumes": [bind("/src/shop", false)]}}));
    let refusals = translate(&project, &LAPTOP).unwrap_err().join("\n");
    assert!(refusals.contains("Put the code in the image"), "{refusals}");
}

#[test]
fn a_pinned_service_is_labelled_with_its_projects_directories_without_a_restart() {
    let mount =
        |source: &str, target: &str| json!({"type": "bind", "source": source, "target": target});
    let mut project =
        project(json!({"app": {"volumes": [mount(STATE, "/own"), mount("/state", "/other")]}}));
    project["x-shoal"] = json!({"pin": "a"});
    let (stack, _) = crate::translate_partially(&project, &LAPTOP);
    let mut service = stack.services[0].clone();
    let mut stored = service.spec.clone();
    stored["Labels"].as_object_mut().unwrap().remove(PROJECT_DIRECTORIES);
    service.align_with(&stored, false);
    assert_eq!(service.spec["Labels"][PROJECT_DIRECTORIES], "/own");
    assert!(service.keeps_tasks_of(&stored));
}
