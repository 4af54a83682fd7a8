//! The owners and modes of the project's files in a container.

use super::*;

/// A service that mounts the file at `path`, and also has it as the secret `key` with these options.
fn mounting(path: &str, options: &Value) -> Service {
    let mut reference = options.clone();
    reference["source"] = json!("key");
    let web = json!({"image": "web", "volumes": [bind(path, true)], "secrets": [reference]});
    let mut project = project(json!({"web": web}));
    project["secrets"] = json!({"key": {"name": "shop_key", "file": path}});
    translate(&project, &LAPTOP).unwrap().services.remove(0)
}

fn permissions(service: &Service, target: &str) -> String {
    let secrets = service.spec["TaskTemplate"]["ContainerSpec"]["Secrets"].as_array().unwrap();
    let mut files = secrets.iter().map(|reference| &reference["File"]);
    let file = files.find(|file| file["Name"] == target).unwrap();
    let [uid, gid] = ["UID", "GID"].map(|key| file[key].as_str().unwrap());
    format!("{uid}:{gid} {:o}", file["Mode"].as_u64().unwrap())
}

#[test]
fn a_private_file_keeps_its_owner_and_mode() {
    for (path, options, of_mount, of_secret) in [
        ("/src/shop/tls.key", json!({}), "70:71 640", "70:71 640"),
        ("/src/shop/tls.key", json!({"uid": "5", "mode": "0444"}), "70:71 640", "5:71 444"),
        ("/src/shop/app.conf", json!({}), "0:0 644", "0:0 644"),
    ] {
        let service = mounting(path, &options);
        assert_eq!(
            ["/mnt", "key"].map(|target| permissions(&service, target)),
            [of_mount, of_secret]
        );
    }
}

#[test]
fn only_a_service_of_an_earlier_release_keeps_its_modes_until_its_tasks_change() {
    let new = mounting("/src/shop/tls.key", &json!({}));
    let aligned_with = |mode: u32, image: &str| {
        let mut stored = new.spec.clone();
        let container = &mut stored["TaskTemplate"]["ContainerSpec"];
        container["Image"] = json!(image);
        for reference in container["Secrets"].as_array_mut().unwrap() {
            let name = reference["File"]["Name"].clone();
            reference["File"] = json!({"Name": name, "UID": "0", "GID": "0", "Mode": mode});
        }
        let mut service = new.clone();
        service.align_with(&stored, false);
        assert_eq!(service.exposed_files.is_empty(), permissions(&service, "key") == "70:71 640");
        ["/mnt", "key"].map(|target| permissions(&service, target))
    };
    assert_eq!(aligned_with(0o444, "web"), ["0:0 444"; 2]);
    assert_eq!(aligned_with(0o444, "older"), ["70:71 640"; 2]);
    assert_eq!(aligned_with(0o644, "web"), ["70:71 640"; 2], "a chmod takes effect");
}
