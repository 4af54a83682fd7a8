//! Real applications keep their data from plain Compose through an adoption and a crash, and back to Compose.
//!
//! The Compose files are in the style of the applications' makers, and have no settings for shoal. At each stage, a test reads all
//! records through the application's own API, and adds one that is named after the stage.
#![expect(clippy::print_stdout, reason = "a long test shows its progress")]

use std::collections::BTreeSet;
use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tests::{Host, Testbed, recipe_image, secs, wait_for};

use crate::deploy::run_in_project;

const TIMEOUT: Duration = secs(180);

const GITEA: &str = r#"
networks:
  forge:
services:
  server:
    image: shoal/gitea:1
    container_name: gitea
    restart: always
    environment:
      - GITEA__database__DB_TYPE=sqlite3
    networks:
      - forge
    ports:
      - "8000:3000"
    volumes:
      - ./data:/data
"#;

const MINIFLUX: &str = r#"
services:
  reader:
    image: shoal/miniflux:1
    restart: unless-stopped
    environment:
      DATABASE_URL: postgres://reader:hunter2@db/feeds?sslmode=disable
      RUN_MIGRATIONS: 1
      CREATE_ADMIN: 1
      ADMIN_USERNAME: alice
      ADMIN_PASSWORD: correct-horse
    ports:
      - "8000:8080"
    depends_on:
      db:
        condition: service_healthy
  db:
    image: shoal/postgres:17
    restart: unless-stopped
    environment:
      POSTGRES_DB: feeds
      POSTGRES_USER: reader
      POSTGRES_PASSWORD: hunter2
    healthcheck:
      test: ["CMD", "pg_isready", "-U", "reader", "-d", "feeds"]
      interval: 2s
      start_period: 1m
    volumes:
      - feeds:/var/lib/postgresql/data
volumes:
  feeds:
"#;

/// The data is in the image's `VOLUME`, in a directory that is named after the container's host name.
const RABBITMQ: &str = r#"
services:
  broker:
    image: shoal/rabbitmq:1
    restart: always
    environment:
      RABBITMQ_DEFAULT_USER: alice
      RABBITMQ_DEFAULT_PASS: correct-horse
    ports:
      - "5672:5672"
      - "8000:15672"
"#;

/// A Compose project that serves its API on port 8000, and has the user of [`request`].
struct Application {
    compose_file: &'static str,
    /// The service that has the data.
    writer: &'static str,
    /// Whether the writer finds its data by its host name, which Compose changes unless the file sets it.
    needs_hostname: bool,
    /// Whether the writer has files outside its mounts. The adoption then keeps its old container, which the user must remove.
    has_own_files: bool,
    load_images: fn(&Testbed) -> Result<()>,
    /// Prepares the application after its first start, and is repeated until it succeeds.
    set_up: fn(&Testbed) -> Result<()>,
    add_record: fn(&Host, &str) -> Result<()>,
    list_records: fn(&Host) -> Result<BTreeSet<String>>,
}

/// A record is a repository, which has both a row in SQLite and a commit on the disk.
#[test]
fn gitea_keeps_its_repositories_in_a_directory_of_the_project() -> Result<()> {
    run_round_trip(&Application {
        compose_file: GITEA,
        writer: "server",
        needs_hostname: false,
        has_own_files: false,
        load_images: |bed| recipe_image::load_gitea(bed, "shoal/gitea:1"),
        set_up: |bed| {
            request(bed.host(0), "GET", "/api/healthz", None)?;
            let user = "--username alice --password correct-horse --email alice@example.com";
            run_compose(bed, &format!("exec -T -u git server gitea admin user create {user}"))
        },
        add_record: |host, name| {
            let repository = json!({ "name": name, "auto_init": true, "readme": "Default" });
            request(host, "POST", "/api/v1/user/repos", Some(repository)).map(drop)
        },
        list_records: |host| {
            let names = collect_field(&request(host, "GET", "/api/v1/user/repos", None)?, "name")?;
            for name in &names {
                let path = format!("/api/v1/repos/alice/{name}/raw/README.md");
                let readme = request(host, "GET", &path, None)?;
                ensure!(readme.contains(name), "the README of {name} is {readme:?}");
            }
            Ok(names)
        },
    })
}

/// A record is a category of feeds.
#[test]
fn miniflux_keeps_its_categories_in_a_named_volume() -> Result<()> {
    run_round_trip(&Application {
        compose_file: MINIFLUX,
        writer: "db",
        needs_hostname: false,
        has_own_files: false,
        load_images: |bed| {
            recipe_image::load_miniflux(bed, "shoal/miniflux:1")?;
            recipe_image::load_postgres(bed, "shoal/postgres:17")
        },
        set_up: |bed| request(bed.host(0), "GET", "/v1/me", None).map(drop),
        add_record: |host, name| {
            request(host, "POST", "/v1/categories", Some(json!({ "title": name }))).map(drop)
        },
        list_records: |host| {
            let mut titles =
                collect_field(&request(host, "GET", "/v1/categories", None)?, "title")?;
            // Every user starts with this category.
            titles.remove("All");
            Ok(titles)
        },
    })
}

/// A record is a persistent message in a durable queue.
#[test]
fn rabbitmq_keeps_its_messages_in_a_volume_of_the_image() -> Result<()> {
    run_round_trip(&Application {
        compose_file: RABBITMQ,
        writer: "broker",
        needs_hostname: true,
        has_own_files: true,
        load_images: |bed| recipe_image::load_rabbitmq(bed, "shoal/rabbitmq:1"),
        set_up: |bed| {
            let queue = json!({ "durable": true });
            request(bed.host(0), "PUT", "/api/queues/%2F/orders", Some(queue)).map(drop)
        },
        add_record: |host, name| {
            let message = json!({
                "routing_key": "orders", "properties": { "delivery_mode": 2 },
                "payload": name, "payload_encoding": "string",
            });
            request(host, "POST", "/api/exchanges/%2F/amq.default/publish", Some(message)).map(drop)
        },
        list_records: |host| {
            let query = json!({ "count": 100, "ackmode": "ack_requeue_true", "encoding": "auto" });
            let messages = request(host, "POST", "/api/queues/%2F/orders/get", Some(query))?;
            collect_field(&messages, "payload")
        },
    })
}

fn run_round_trip(application: &Application) -> Result<()> {
    let mut bed = Testbed::up(3)?;
    (application.load_images)(&bed)?;
    let project = bed.directory().join("shop");
    fs::create_dir(&project)?;
    fs::write(project.join("compose.yaml"), application.compose_file)?;
    run_stages(&mut bed, application).inspect_err(|_| print_container_logs(&bed))?;
    bed.done()
}

fn run_stages(bed: &mut Testbed, application: &Application) -> Result<()> {
    let (start, mut records) = (Instant::now(), BTreeSet::new());
    let mut check_and_add = |host: &Host, stage: &str| {
        let found = wait_for(&format!("the API at the stage {stage}"), TIMEOUT, || {
            (application.list_records)(host)
        })?;
        ensure!(found == records, "the stage {stage} has {found:?} instead of {records:?}");
        (application.add_record)(host, stage)?;
        records.insert(stage.to_owned());
        println!("{stage}: passed after {} s", start.elapsed().as_secs());
        Ok(())
    };

    run_compose(bed, "up -d")?;
    wait_for("the first start", TIMEOUT, || (application.set_up)(bed))?;
    check_and_add(bed.host(0), "compose")?;

    bed.shoal_up(1)?;
    run_in_project(bed, bed.host(0), "shoal deploy --adopt --yes", 0, "")?;
    check_and_add(bed.host(0), "adopted")?;

    // The standby's first copy begins after the last write, so the crash may lose nothing.
    add_hosts(bed)?;
    run_in_project(bed, bed.host(0), "shoal deploy --yes", 0, "+ open ports on h1, h2")?;
    let volumes = bed.host(0).shoal_json(["volume", "ls"])?;
    let volume = volumes[0]["name"].as_str().with_context(|| format!("no volume in {volumes}"))?;
    bed.wait_standby(volume, 0, TIMEOUT)?;
    let writer = format!("shop_{}", application.writer);
    ensure!(bed.wait_host_of(&writer, TIMEOUT)? == 0, "{writer} has left the first host");
    bed.wait_settled()?;
    bed.crash(0)?;
    check_and_add(bed.host(1), "failed-over")?;

    bed.restart(0)?;
    bed.wait_members(&[0, 1, 2], TIMEOUT)?;
    bed.wait_settled()?;
    check_and_add(bed.host(0), "rejoined")?;

    return_to_compose(bed, application)?;
    bed.wait_running(&writer, 0, TIMEOUT)?;
    check_and_add(bed.host(0), "returned")
}

/// Lets the other two hosts join the first one's cluster.
fn add_hosts(bed: &mut Testbed) -> Result<()> {
    let (address, token) =
        (bed.host(0).endpoint(tests::shoal::PORT), bed.host(0).shoal(["token"])?);
    for index in [1, 2] {
        bed.host_mut(index).shoal_settings().join(&address, token.trim());
        bed.host_mut(index).start_shoal()?;
    }
    bed.wait_members(&[0, 1, 2], TIMEOUT)?;
    bed.wait_initial_sync()
}

/// Moves the data back, adds the `hostname` that the command prints if the application needs it, and starts Compose.
fn return_to_compose(bed: &Testbed, application: &Application) -> Result<()> {
    if application.has_own_files {
        run_compose(bed, "down")?;
    }
    let down = "shoal down --to-compose --yes >../down.log 2>&1 || { cat ../down.log; false; }";
    run_in_project(bed, bed.host(0), down, 0, "")?;
    let output = fs::read_to_string(bed.directory().join("down.log"))?;
    println!("{output}");
    if application.needs_hostname {
        let line = output.rsplit('`').find(|quoted| quoted.starts_with("hostname: "));
        let line = line.context("the command has printed no host name")?;
        let service = format!("  {}:\n", application.writer);
        let edited = application.compose_file.replace(&service, &format!("{service}    {line}\n"));
        fs::write(bed.directory().join("shop/compose.yaml"), edited)?;
    }
    run_compose(bed, "up -d")
}

/// Runs plain Compose on the first host's engine.
fn run_compose(bed: &Testbed, arguments: &str) -> Result<()> {
    let engine = bed.host(0).engine().url();
    let script = format!("export DOCKER_HOST={engine}; compose {arguments}");
    run_in_project(bed, bed.host(0), &script, 0, "")
}

/// Sends a request to the application's published port on a host, and returns the body of a successful response.
fn request(host: &Host, method: &str, path: &str, body: Option<Value>) -> Result<String> {
    let url = format!("http://{}{path}", host.endpoint(8000));
    let mut curl = vec!["curl", "-sS", "--fail-with-body", "-m20", "-X", method, &url];
    curl.extend(["--user", "alice:correct-horse"]);
    let body = body.map(|body| body.to_string());
    if let Some(body) = &body {
        curl.extend(["--json", body]);
    }
    let output = host.run(&curl, secs(30))?;
    ensure!(output.status.success(), "{method} {url}: {} {}", output.stderr, output.stdout);
    Ok(output.stdout)
}

/// Returns one field of each object in a JSON array.
fn collect_field(response: &str, field: &str) -> Result<BTreeSet<String>> {
    let objects: Vec<Value> = serde_json::from_str(response).context(response.to_owned())?;
    let read = |object: &Value| Some(object[field].as_str()?.to_owned());
    let values: Option<_> = objects.iter().map(read).collect();
    values.with_context(|| format!("an object lacks {field}: {response}"))
}

fn print_container_logs(bed: &Testbed) {
    for index in bed.running_hosts() {
        let host = bed.host(index);
        let script = "export DOCKER_HOST=$0; docker ps -aq | xargs -rn1 docker logs -n30 2>&1";
        let logs = host.run(&["sh", "-c", script, &host.engine().url()], secs(30));
        let logs = logs.map_or_else(|error| error.to_string(), |output| output.stdout);
        println!("containers of h{index}:\n{logs}");
    }
}
