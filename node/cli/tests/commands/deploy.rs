//! `shoal deploy` and `shoal diff`. A script stands in for Compose, and prints the project that a test has written.

use std::fs;

use serde_json::{Value, json};
use shoal_model::io::command::Command as CoreCommand;
use shoal_model::spec::files::AssetKind;
use tokio::process::Command;

use crate::failures::{losing, lossy_socket};
use crate::harness::ALPHA;
use crate::run::{Output, Server, output_of, words};

const COMPOSE: &str = r#"case "$*" in
version*) echo "${VERSION:-2.30.0}" ;;
*--services) eval "$MEANWHILE" >&2; echo debug ;;
*) printf %s "$PROJECT" ;;
esac"#;

pub(crate) fn command(server: &Server, line: &str, project: &Value) -> Command {
    let mut command = command_without_host(server, project);
    command.arg("--host").arg(&server.socket).args(words(line));
    command
}

/// `docker` is a link to the shell, so `docker compose` runs the file `compose`.
pub(crate) fn command_without_host(server: &Server, project: &Value) -> Command {
    let dir = server.dir();
    if !dir.join("compose").exists() {
        fs::write(dir.join("compose"), COMPOSE).unwrap();
        std::os::unix::fs::symlink("/bin/sh", dir.join("docker")).unwrap();
    }
    let mut command = Command::new(env!("CARGO_BIN_EXE_shoal"));
    command.current_dir(dir);
    command.env("PATH", dir).env("DOCKER_CONFIG", dir).env("PROJECT", project.to_string());
    command
}

pub(crate) async fn expect(
    server: &Server,
    line: &str,
    project: &Value,
    code: i32,
    text: &str,
) -> Output {
    let output = output_of(&mut command(server, line, project)).await;
    assert!(
        output.code == code && (output.out.contains(text) || output.err.contains(text)),
        "{line}: {output:#?}"
    );
    output
}

/// The commands that the node has got, apart from the records of releases.
pub(crate) fn changes(server: &Server) -> Vec<CoreCommand> {
    let mut commands = server.cluster().commands.clone();
    commands.retain(|command| !matches!(command, CoreCommand::Release(_)));
    commands
}

#[tokio::test]
async fn a_changed_secret_restarts_only_its_users_and_a_repeated_deploy_writes_nothing() {
    let server = Server::start().await;
    let mut project = json!({"name": "shop", "secrets": {"key": {"content": "hunter2"}}, "services": {
        "web": {"image": "web", "scale": 2, "secrets": [{"source": "key"}], "labels": {"shoal.env.KEY": "secret:key"}},
        "cache": {"image": "cache:1", "environment": {"FORMAT": "{{range .Items}}$$"}},
    }});
    expect(&server, "diff", &project, 3, "starts shop_web.1, shop_web.2").await;
    expect(&server, "deploy", &project, 1, "add --yes").await;
    assert!(server.cluster().commands.is_empty());
    expect(&server, "deploy -yd", &project, 0, "+ secret shop_key").await;
    expect(&server, "deploy", &project, 0, "up to date").await;
    expect(&server, "diff", &project, 0, "up to date").await;
    // The secret, the two services, and the record of the project's directory.
    assert_eq!(changes(&server).len(), 4);

    let tasks = || ["shop_web.1", "shop_cache.1"].map(|name| server.cluster().task(name).id());
    let before = tasks();
    for (content, line) in [("hunter3", "deploy -yd"), ("hunter4", "deploy -y")] {
        project["secrets"]["key"]["content"] = json!(content);
        let output = expect(&server, line, &project, 0, "restarts shop_web.1, shop_web.2").await;
        assert!(!format!("{output:?}").contains("hunter"));
    }
    assert!(tasks()[0] != before[0] && tasks()[1] == before[1]);
    let mut names = Vec::from_iter(
        server.cluster().core().assets(AssetKind::Secret).into_iter().map(|secret| secret.name),
    );
    names.sort();
    assert_eq!(names, ["shop_key", "shop_key-v2", "shop_key-v3"]);

    server.ok(&words("service scale -d shop_web=3")).await;
    expect(&server, "diff", &project, 3, "Replicas: 3 -> 2").await;

    // The secret of a pruned service may be needed to read its data.
    let pruned = json!({"name": "shop", "services": {"cache": project["services"]["cache"]}});
    expect(&server, "deploy -y --prune", &pruned, 0, "shop_web: removed").await;
    assert_eq!(server.cluster().core().assets(AssetKind::Secret).len(), 3);
}

/// The other members of this cluster do not respond to requests.
#[tokio::test(flavor = "multi_thread")]
async fn a_path_that_is_not_known_to_be_shared_is_reported_until_it_is_per_host_or_pinned() {
    let server = Server::start().await;
    let path = server.dir().join("share").to_str().unwrap().to_owned();
    let mounts = json!([{"type": "bind", "source": path, "target": "/db"}]);
    let mut project = json!({"name": "shop", "x-shoal": {"host_paths": [path]}, "services": {
        "db": {"image": "db", "volumes": mounts},
    }});
    expect(&server, "diff", &project, 3, "create the directory").await;

    fs::create_dir(&path).unwrap();
    let unknown = format!("service shop_db: {path} is not known to be shared");
    let output = expect(&server, "deploy -y", &project, 0, &unknown).await;
    assert!(output.err.lines().last().unwrap().contains(&unknown), "{output:#?}");
    let before = server.cluster().task("shop_db.1");
    let host = crate::harness::profile(before.node.unwrap()).name;
    let is_reported = async |line: &str| {
        server
            .ok(&words(&format!("{line} --format json")))
            .await
            .contains(&format!("{path} is not"))
    };
    assert!(is_reported("status").await && is_reported(&format!("plan --kill {host}")).await);

    project["x-shoal"] = json!({"per_host": [path]});
    expect(&server, "deploy -y", &project, 0, "tasks to restart: 0").await;
    assert!(!is_reported("status").await && !is_reported(&format!("plan --kill {host}")).await);
    project["x-shoal"] = json!({"pin": host});
    project["services"]["db"]["volumes"][0]["source"] = json!("/srv/shop/absent");
    let output = expect(&server, "deploy -y --leave-data", &project, 0, "runs only on").await;
    assert!(!format!("{output:?}").contains("shared"), "{output:#?}");
}

#[tokio::test]
async fn renames_and_pruning_keep_data_safe() {
    let server = Server::start().await;
    let project = |key: &str, volume: &str| {
        json!({"name": "shop", "volumes": {volume: {}}, "services": {
            "web": {"image": "web"},
            key: {"image": "db", "volumes": [{"type": "volume", "source": volume, "target": "/data"}]},
        }})
    };
    expect(&server, "deploy -yd", &project("db", "data"), 0, "2 to create").await;
    let other = json!({"name": "shop", "services": {"debug": {"image": "debug"}}});
    expect(&server, "deploy -yd --prune", &other, 1, "every service").await;
    expect(&server, "deploy -yd", &project("db", "files"), 1, "--leave-data").await;
    expect(&server, "deploy -yd", &project("postgres", "data"), 1, "would both write shop_data")
        .await;
    let mut unreplicated = project("postgres", "data");
    unreplicated["volumes"]["data"]["labels"] = json!({"shoal.copies": "0"});
    expect(&server, "deploy -yd --prune", &unreplicated, 1, "shoal service rm shop_db").await;
    assert_eq!(changes(&server).len(), 3);

    // The script lists `debug` as the service of another profile, so it is not pruned.
    expect(&server, "deploy -yd", &other, 0, "shop_db is no longer in the file").await;
    expect(&server, "deploy -yd --prune", &project("postgres", "data"), 0, "shop_db: removed")
        .await;
    assert!(matches!(
        changes(&server)[..],
        [.., CoreCommand::RemoveService { .. }, CoreCommand::CreateService { .. }]
    ));
    assert_eq!(server.cluster().core().services().len(), 3);
    expect(&server, "deploy -yd --leave-data", &project("postgres", "files"), 0, "not copied")
        .await;
}

#[tokio::test]
async fn a_domain_is_refused_if_no_host_accepts_https() {
    let server = Server::start().await;
    let web = json!({"image": "web", "x-shoal": {"domain": "shop.example:80"}});
    let project = json!({"name": "shop", "services": {"web": web}});
    expect(&server, "diff", &project, 3, "serves https://shop.example from port 80").await;
    expect(&server, "deploy -yd", &project, 1, "no host accepts HTTPS").await;
    assert!(changes(&server).is_empty());
}

fn with_volume(image: &str) -> Value {
    json!({"image": image, "volumes": [{"type": "volume", "source": "data", "target": "/data"}]})
}

#[tokio::test]
async fn a_second_stack_writes_a_volume_only_if_it_is_external_or_already_shared() {
    let server = Server::start().await;
    let project = |name: &str, is_external: bool| json!({"name": name, "volumes": {"data": {"name": "app-db", "external": is_external}}, "services": {"db": with_volume("db")}});
    expect(&server, "deploy -yd", &project("live", false), 0, "+ volume app-db: new").await;
    let refusal = "stack live writes volume app-db";
    expect(&server, "deploy -yd --leave-data", &project("trial", false), 1, refusal).await;
    expect(&server, "diff", &project("trial", false), 3, refusal).await;
    expect(&server, "deploy -yd", &project("backup", true), 0, "= volume app-db: has data on")
        .await;
    let warning = "written by the stacks live and trial";
    assert!(!server.ok(&["status"]).await.contains("written by the stacks"));

    // `docker stack deploy` and older releases create such a service without a check.
    let create = "service create -d --name trial_db --label com.docker.stack.namespace=trial --mount type=volume,source=app-db,target=/data,volume-label=com.docker.stack.namespace=trial db";
    server.ok(&words(create)).await;
    assert!(server.ok(&["status"]).await.contains(warning));
    for name in ["live", "trial"] {
        expect(&server, "deploy -yd", &project(name, false), 0, warning).await;
    }
}

#[tokio::test]
async fn a_second_stack_does_not_write_the_same_project_directory() {
    let server = Server::start().await;
    let data = server.dir().canonicalize().unwrap().join("postgres");
    fs::create_dir(&data).unwrap();
    let project = |name: &str| {
        json!({"name": name, "x-shoal": {"pin": "alpha"}, "services": {
            "db": {"image": "db", "volumes": [{"type": "bind", "source": data, "target": "/data"}]},
        }})
    };
    expect(&server, "deploy -yd", &project("live"), 0, "1 to create").await;
    expect(&server, "deploy -yd", &project("trial"), 1, "service live_db writes").await;
}

#[tokio::test]
async fn a_default_name_does_not_take_over_the_stack_of_another_directory() {
    let server = Server::start().await;
    let deploy = async |owner: &str, flags: &str, header: &str| {
        let directory = server.dir().join(owner).join("docker");
        fs::create_dir_all(&directory).unwrap();
        fs::write(directory.join("compose.yaml"), header).unwrap();
        let project = json!({"name": "docker", "services": {"db": {"image": owner}, owner: {"image": owner}}});
        let line = format!("deploy -yd -f {owner}/docker/compose.yaml {flags}");
        output_of(&mut command(&server, line.trim(), &project)).await
    };
    assert_eq!(deploy("blog", "", "").await.code, 0);
    let refused = deploy("wiki", "", "").await;
    assert!(refused.code == 1 && refused.err.contains("blog/docker"), "{refused:?}");

    // A stack of an older release has no record, and gets one without a change to its services.
    let id = server.cluster().core().assets(AssetKind::Config)[0].id;
    server
        .cluster()
        .execute(ALPHA, CoreCommand::RemoveAsset { kind: AssetKind::Config, id })
        .unwrap();
    let refused = deploy("wiki", "", "").await;
    assert!(refused.code == 1 && refused.err.contains("other services"), "{refused:?}");
    let before = changes(&server).len();
    assert_eq!(deploy("blog", "", "").await.code, 0);
    assert!(matches!(changes(&server)[before..], [CoreCommand::CreateAsset { .. }]));

    assert_eq!(deploy("wiki", "-p docker", "").await.code, 0);
    assert_eq!(deploy("wiki", "", "").await.code, 0);
    assert_eq!(deploy("blog", "", "").await.code, 0);
    assert_eq!(deploy("shop", "", "name: docker\n").await.code, 0);
}

#[tokio::test]
async fn an_update_waits_for_its_migration() {
    let server = Server::start().await;
    let project = |image: &str| {
        json!({"name": "shop", "services": {
            "app": {"image": image, "depends_on": {"migrate": {"condition": "service_completed_successfully"}}},
            "migrate": {"image": image},
        }})
    };
    expect(&server, "deploy -yd", &project("app:1"), 0, "the job runs").await;
    server.cluster().runtime.completes_jobs = false;
    for _ in 0..2 {
        expect(&server, "deploy -y --timeout 1s", &project("app:2"), 3, "Not deployed: shop_app")
            .await;
    }
    let migration = server.cluster().task("shop_migrate.0").id();
    expect(&server, "deploy -yd --timeout 1s", &project("app:3"), 3, "its earlier run").await;
    assert_eq!(server.cluster().task("shop_migrate.0").id(), migration);
    server.cluster().exit("shop_migrate.0", 1, None);
    expect(&server, "diff", &project("app:2"), 3, "the job runs").await;
}

pub(crate) fn checked(image: &str) -> Value {
    let brief = json!({"monitor": "10ms"});
    let deploy = json!({"update_config": brief, "rollback_config": brief});
    json!({"image": image, "healthcheck": {"test": ["CMD", "true"]}, "deploy": deploy})
}

#[tokio::test]
async fn a_rollback_restores_services_and_secrets_without_files_or_migrations() {
    let server = Server::start().await;
    let project = |version: u32| {
        let mut project = json!({"name": "shop", "secrets": {"key": {"content": version.to_string()}}, "services": {
            "app": checked(&format!("app:{version}")),
            "migrate": {"image": format!("app:{version}")},
            format!("only{version}"): checked("other"),
        }});
        let app = &mut project["services"]["app"];
        app["depends_on"] = json!({"migrate": {"condition": "service_completed_successfully"}});
        app["secrets"] = json!([{"source": "key"}]);
        project
    };
    let none = &Value::Null;
    expect(&server, "rollback -y -p shop", none, 1, "no good release").await;
    for version in 1..=7 {
        let closing = format!("Serving now: release {version}");
        expect(&server, "deploy -y --prune", &project(version), 0, &closing).await;
    }
    // The version of the release that has just expired goes with the next deploy.
    assert_eq!(server.cluster().core().assets(AssetKind::Secret).len(), 6);
    expect(&server, "rollback -y -p shop 2", none, 1, "The good ones are 3, 4, 5, 6, 7").await;
    expect(&server, "rollback -p shop", none, 1, "the secret shop_key-v6 comes back").await;

    let job = || server.cluster().core().find_service("shop_migrate").unwrap().version;
    let before = job();
    for (line, version) in
        [("rollback -y -p shop", 6), ("rollback -y", 5), ("rollback -y -p shop 7", 7)]
    {
        expect(&server, line, &json!({"name": "shop"}), 0, "rolled back stack shop").await;
        let mut names =
            Vec::from_iter(server.cluster().core().services().into_iter().map(|one| one.name));
        names.sort();
        assert_eq!(names, ["shop_app", "shop_migrate", &format!("shop_only{version}")]);
        assert_eq!(
            server.cluster().task("shop_app.1").template.container().image,
            format!("app:{version}")
        );
    }
    assert_eq!(job(), before);
    let listed = expect(&server, "releases -p shop", none, 0, "Serving now: release 10").await;
    assert!(listed.out.contains("rollback to 7"), "{listed:?}");
    expect(&server, "diff", &project(7), 0, "up to date").await;

    // A change by hand is recorded before the next deploy replaces it.
    server.ok(&words("service update -d --label-add by=hand shop_app")).await;
    expect(&server, "releases -p shop", none, 0, "release 10, with later changes").await;
    expect(&server, "rollback -p shop", none, 1, "returning to release 10").await;
    expect(&server, "deploy -y", &project(7), 0, "returns to release 11").await;
    expect(&server, "rollback -p shop", none, 1, "Labels.by: (none) -> ").await;
}

#[tokio::test]
async fn a_second_stack_does_not_take_the_route_of_the_first() {
    let server = Server::start().await;
    let project = |name: &str, host: &str| {
        let labels = json!({
            "traefik.enable": "true",
            format!("traefik.http.routers.{name}.rule"): format!("Host(`{host}`)"),
            format!("traefik.http.services.{name}.loadbalancer.server.port"): "80",
        });
        json!({"name": name, "services": {"web": {"image": "web", "labels": labels}}})
    };
    expect(&server, "deploy -yd", &project("live", "shop.example"), 0, "1 to create").await;
    expect(&server, "deploy -yd", &project("trial", "shop.example"), 1, "service live_web routes")
        .await;
    expect(&server, "deploy -yd", &project("trial", "trial.example"), 0, "1 to create").await;
}

#[tokio::test]
async fn a_stack_that_lacks_a_service_does_not_become_the_rollback_target() {
    let server = Server::start().await;
    let project = |image: &str| json!({"name": "shop", "services": {"web": checked(image), "side": checked("side")}});
    expect(&server, "deploy -y", &project("web:1"), 0, "Serving now: release 1").await;
    server.ok(&words("service rm shop_web")).await;
    expect(&server, "deploy -y", &project("web:2"), 0, "returns to release 1").await;
}

#[tokio::test]
async fn all_obstacles_are_reported_before_any_change() {
    let server = Server::start().await;
    let project = json!({"name": "shop", "services": {
        "a": {"image": "a", "deploy": {"labels": {"shoal.schedule": "never"}}},
        "b": {"image": "b", "labels": {"shoal.probe.redy": "tcp://:80"}},
    }});
    let output = expect(&server, "deploy -y", &project, 1, "service shop_a").await;
    assert!(output.err.contains("service shop_b"), "{output:?}");
    let services = (0..201).map(|index| (format!("s{index}"), json!({"image": "a"})));
    let project = json!({"name": "shop", "services": Value::Object(services.collect())});
    expect(&server, "deploy -y", &project, 1, "has 201 services").await;
    assert!(server.cluster().commands.is_empty());
}

#[tokio::test]
async fn credentials_go_only_to_the_services_of_their_registry() {
    let server = Server::start().await;
    let config = json!({"auths": {"registry.example": {"auth": "YW5uOmh1bnRlcjI="}}});
    fs::write(server.dir().join("config.json"), config.to_string()).unwrap();
    let project = json!({"name": "shop", "services": {"a": {"image": "registry.example/a"}, "b": {"image": "other.example/b"}}});
    expect(&server, "deploy -yd --with-registry-auth", &project, 0, "2 to create").await;
    let commands = changes(&server);
    assert!(matches!(
        commands[..],
        [
            CoreCommand::CreateAsset { .. },
            CoreCommand::CreateService { auth: Some(_), .. },
            CoreCommand::CreateService { auth: None, .. }
        ]
    ));
}

#[tokio::test]
async fn a_failed_one_shot_service_is_run_again() {
    let server = Server::start().await;
    let project = json!({"name": "shop", "services": {"seed": {"image": "seed", "restart": "no"}}});
    expect(&server, "deploy -yd", &project, 0, "1 to create").await;
    server.cluster().exit("shop_seed.1", 1, None);
    expect(&server, "diff", &project, 3, "lacks replicas").await;
    expect(&server, "deploy -yd", &project, 0, "1 to update").await;
    server.cluster().exit("shop_seed.1", 0, None);
    expect(&server, "deploy", &project, 0, "up to date").await;
}

#[tokio::test]
async fn a_concurrent_change_stops_a_deploy_and_the_next_one_completes_the_stack() {
    let server = Server::start().await;
    let old = json!({"name": "shop", "services": {"web": {"image": "web:1"}, "debug": {"image": "debug"}}});
    expect(&server, "deploy -yd", &old, 0, "2 to create").await;
    // Compose is asked about the missing service after the deploy has read the others.
    let new = json!({"name": "shop", "services": {"web": {"image": "web:2"}}});
    let scale = format!(
        "'{}' --host '{}' service scale -d shop_web=3",
        env!("CARGO_BIN_EXE_shoal"),
        server.socket.display()
    );
    let output = output_of(command(&server, "deploy -yd", &new).env("MEANWHILE", scale)).await;
    assert!(output.code == 1 && output.err.contains("has changed since the plan"), "{output:?}");
    expect(&server, "deploy -yd", &new, 0, "web:1 -> web:2").await;
    expect(&server, "diff", &new, 0, "up to date").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deploy_or_down_that_fails_halfway_names_what_stays() {
    let mut server = Server::start().await;
    let socket = server.socket.clone();
    let project = json!({"name": "shop", "secrets": {"a": {"content": "1"}, "b": {"content": "2"}}, "services": {
        "db": {"image": "db", "secrets": [{"source": "a"}, {"source": "b"}]}, "web": {"image": "web"},
    }});
    server.socket = lossy_socket(&socket, losing("/secrets/create", 1));
    expect(&server, "deploy -yd", &project, 1, "`config rm`: secret shop_a").await;
    server.socket = lossy_socket(&socket, losing("DELETE /services", 1));
    expect(&server, "deploy -yd", &project, 0, "2 to create").await;
    expect(&server, "down -y -p shop", &project, 1, "Services that are left: shop_").await;
}

#[tokio::test]
async fn compose_version_1_is_refused() {
    let server = Server::start().await;
    let output = output_of(command(&server, "diff", &Value::Null).env("VERSION", "1.29.2")).await;
    assert!(output.code == 1 && output.err.contains("is version 1.29.2"), "{output:?}");
}
