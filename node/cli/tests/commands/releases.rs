//! Deploys and rollbacks that follow a change by hand, a rename or a migration, and the stack that a command means.

use std::fs;

use serde_json::{Value, json};
use shoal_model::io::runtime::ContainerHealth;

use crate::deploy::{changes, checked, command, expect};
use crate::run::{Server, output_of, words};

fn image_and_count(server: &Server, name: &str) -> (String, Option<u64>) {
    let service = server.cluster().core().find_service(name).unwrap();
    let fields = service.spec.fields();
    (fields.container().image.clone(), fields.mode.count())
}

#[tokio::test]
async fn a_rollback_returns_to_the_previous_version_with_the_replicas_that_were_added() {
    let server = Server::start().await;
    let project = |image: &str| json!({"name": "shop", "services": {"web": checked(image), "worker": checked("worker:1")}});
    for image in ["web:1", "web:2", "web:3"] {
        expect(&server, "deploy -y", &project(image), 0, "deployed stack").await;
    }
    server.ok(&words("service scale -d shop_web=3")).await;
    expect(&server, "rollback -y -p shop 3", &Value::Null, 1, "differs only in replica counts")
        .await;
    for image in ["web:2", "web:1"] {
        expect(&server, "rollback -y -p shop", &Value::Null, 0, "keeps its replica count of 3")
            .await;
        assert_eq!(image_and_count(&server, "shop_web"), (image.to_owned(), Some(3)));
    }

    // This release records the worker as stopped.
    server.ok(&words("service scale -d shop_worker=0")).await;
    expect(&server, "deploy -y web", &project("web:4"), 0, "deployed stack").await;
    server.ok(&words("service scale -d shop_worker=1")).await;
    expect(&server, "deploy -y web", &project("web:5"), 0, "deployed stack").await;
    let history = server.run(&words("releases -p shop --format json")).await.json();
    let stopped = history["releases"]
        .as_array()
        .unwrap()
        .iter()
        .rev()
        .filter(|one| one["kind"] == "deploy")
        .nth(1)
        .unwrap();
    let line = format!("rollback -y -p shop {}", stopped["number"]);
    expect(&server, &line, &Value::Null, 0, "rolled back").await;
    assert_eq!(image_and_count(&server, "shop_web").0, "web:4");
    assert_eq!(image_and_count(&server, "shop_worker").1, Some(1));
}

/// The steps of a major upgrade of a database, whose data is converted while no replica runs.
#[tokio::test]
async fn a_deploy_that_only_scales_up_is_not_failed_by_an_earlier_paused_update() {
    let server = Server::start().await;
    let project = |image: &str| {
        let mut db = checked(image);
        db["volumes"] = json!([{"type": "volume", "source": "data", "target": "/data"}]);
        json!({"name": "shop", "volumes": {"data": {}}, "services": {"db": db}})
    };
    expect(&server, "deploy -y", &project("db:16"), 0, "deployed stack").await;
    server.cluster().runtime.initial_health = ContainerHealth::Unhealthy;
    expect(&server, "deploy -y", &project("db:17"), 3, "unhealthy").await;
    server.ok(&words("service scale -d shop_db=0")).await;
    server.cluster().runtime.initial_health = ContainerHealth::Healthy;
    let deployed = expect(&server, "deploy -y", &project("db:17"), 0, "deployed stack").await;
    assert!(!deployed.err.contains("unhealthy"), "{deployed:?}");
    let status = server.run(&words("status")).await;
    assert!(!status.out.contains("rollback"), "{status:?}");
}

#[tokio::test]
async fn a_failed_deploy_shows_the_output_of_the_check_and_does_not_store_it() {
    for health in [ContainerHealth::Starting, ContainerHealth::Unhealthy] {
        let server = Server::start().await;
        let project = |image: &str| {
            let mut web = checked(image);
            web["deploy"]["update_config"]["order"] = json!("start-first");
            json!({"name": "shop", "services": {"web": web}})
        };
        expect(&server, "deploy -y", &project("web:1"), 0, "deployed stack").await;
        server.cluster().runtime.initial_health = health;
        server.cluster().runtime.check_output = Some("exit code 127: curl: not found\u{1b}[2J");
        let shown = "shop_web: last health check: exit code 127: curl: not found";
        let failed = expect(&server, "deploy -y --timeout 3s", &project("web:2"), 3, shown).await;
        assert!(!failed.err.contains('\u{1b}'), "{failed:?}");
        let history = server.run(&words("releases -p shop --format json")).await;
        assert!(!history.out.contains("curl"), "{history:?}");
    }
}

#[tokio::test]
async fn wider_access_is_in_the_plan_and_in_the_last_line() {
    let server = Server::start().await;
    let project = |clients: Option<&str>| {
        let mut web = checked("web");
        web["labels"] = json!({
            "traefik.enable": "true",
            "traefik.http.routers.web.rule": "Host(`shop.example`)",
            "traefik.http.services.web.loadbalancer.server.port": "80",
        });
        if let Some(clients) = clients {
            let labels = &mut web["labels"];
            labels["traefik.http.routers.web.middlewares"] = json!("office");
            labels["traefik.http.middlewares.office.ipallowlist.sourcerange"] = json!(clients);
        }
        json!({"name": "shop", "services": {"web": web}})
    };
    expect(&server, "deploy -y", &project(None), 0, "deployed stack").await;
    for line in ["rollback -y -p shop", "deploy -y"] {
        let narrower =
            expect(&server, "deploy -y", &project(Some("192.0.2.0/24")), 0, "deployed").await;
        assert!(!narrower.err.contains("wider"), "{narrower:?}");
        let wider = expect(&server, line, &project(None), 0, "Serving now").await;
        assert!(wider.out.contains("warning: route web loses the middleware"), "{wider:?}");
        let last = wider.err.lines().last().unwrap();
        assert!(last.starts_with("warning: access to shop_web is wider than before"), "{wider:?}");
    }
}

#[tokio::test]
async fn a_renamed_service_and_a_worker_stay_as_they_are_until_the_migration_has_succeeded() {
    let server = Server::start().await;
    let project = |key: &str, image: &str| {
        let mut project = json!({"name": "shop", "volumes": {"data": {}}, "services": {
            key: checked("site"), "migrate": {"image": image}, "worker": checked(image),
        }});
        let site = &mut project["services"][key];
        site["volumes"] = json!([{"type": "volume", "source": "data", "target": "/data"}]);
        site["depends_on"] = json!({"migrate": {"condition": "service_completed_successfully"}});
        project
    };
    expect(&server, "deploy -yd", &project("web", "app:1"), 0, "3 to create").await;
    server.cluster().runtime.completes_jobs = false;
    let (line, renamed) = ("deploy -y --prune --timeout 1s", project("app", "app:2"));
    let failed = expect(&server, line, &renamed, 3, "Not deployed: shop_app, shop_worker").await;
    assert!(failed.out.contains("waits for the migration of shop_migrate"), "{failed:?}");
    assert_eq!(image_and_count(&server, "shop_web").0, "site:latest");
    assert_eq!(image_and_count(&server, "shop_worker").0, "app:1");
}

#[tokio::test]
async fn a_rename_is_refused_only_if_no_host_can_take_the_successor() {
    let port = json!([{"mode": "host", "target": 80, "published": "8090", "protocol": "tcp"}]);
    let volume = json!([{"type": "volume", "source": "data", "target": "/data"}]);
    for (field, value) in [("ports", port), ("volumes", volume)] {
        let server = Server::start().await;
        let project = |key: &str| {
            json!({"name": "shop", "volumes": {"data": {}}, "services": {
                key: {"image": "site", field: value}, "cache": {"image": "cache"},
            }})
        };
        expect(&server, "deploy -yd", &project("old"), 0, "2 to create").await;
        let before = changes(&server).len();
        let mut misplaced = project("new");
        misplaced["services"]["new"]["deploy"] =
            json!({"placement": {"constraints": ["node.labels.typo==1"]}});
        let refusal = "shop_old would stop, but no host can take shop_new: ";
        expect(&server, "deploy -yd --prune", &misplaced, 1, refusal).await;
        assert_eq!(changes(&server).len(), before);
        expect(&server, "deploy -yd --prune", &project("new"), 0, "shop_old: removed").await;
    }
}

#[tokio::test]
async fn ps_lists_a_running_predeploy_job() {
    let server = Server::start().await;
    server.cluster().runtime.completes_jobs = false;
    let web = json!({"image": "web", "deploy": {"labels": {"shoal.predeploy": "migrate"}}});
    let project = json!({"name": "shop", "services": {"web": web}});
    expect(&server, "deploy -yd", &project, 0, "1 to create").await;
    expect(&server, "ps -p shop", &project, 0, "shop_web.predeploy").await;
}

#[tokio::test]
async fn short_names_work_in_the_project_and_reach_no_other_projects_stack() {
    let server = Server::start().await;
    let project =
        json!({"name": "docker", "services": {"web": checked("web"), "worker": checked("worker")}});
    let run = async |owner: &str, line: &str| {
        let mut command = command(&server, line, &project);
        let directory = server.dir().join(owner).join("docker");
        fs::create_dir_all(&directory).unwrap();
        fs::write(directory.join("compose.yaml"), "").unwrap();
        fs::copy(server.dir().join("compose"), directory.join("compose")).unwrap();
        output_of(command.current_dir(directory)).await
    };
    assert_eq!(run("shop", "deploy -y").await.code, 0);
    let reads = [
        "service ps web",
        "service inspect web",
        "explain web.1",
        "plan --scale web=2",
        "events --service web",
        "ps web",
        "ps",
        "releases",
    ];
    let writes = [
        "service scale -d web=2",
        "service update -d --env-add A=1 web",
        "service rollback -d web",
        "service resume web",
        "restart -d web",
        "service rm worker",
    ];
    let before = changes(&server).len();
    for line in [
        "rollback -y",
        "run web true",
        "exec web true",
        "port-forward web 80",
        "restart",
        "down -y",
        "service pull web",
        "service promote web",
    ]
    .into_iter()
    .chain(writes)
    {
        let refused = run("blog", line).await;
        assert!(refused.code == 1 && refused.err.contains("shop/docker"), "{line}: {refused:?}");
    }
    assert_eq!(changes(&server).len(), before);
    for line in reads {
        let warned = run("blog", line).await;
        assert!(warned.code == 0 && warned.err.contains("shop/docker"), "{line}: {warned:?}");
    }
    for line in reads.into_iter().chain(writes) {
        let output = run("shop", line).await;
        assert!(output.code == 0 && !output.err.contains("shop/docker"), "{line}: {output:?}");
    }
    assert!(server.cluster().core().find_service("docker_worker").is_none());

    // A service's full name keeps its meaning.
    server.ok(&words("service create -d --name web other")).await;
    assert_eq!(run("shop", "service rm web").await.code, 0);
    assert!(server.cluster().core().find_service("web").is_none());
    assert!(server.cluster().core().find_service("docker_web").is_some());
}
