//! `cargo run --release -p tests --bin bench queue`: the throughput of the batch queue on three real hosts.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use bollard::models::ContainerCreateBody;
use bollard::query_parameters::{
    CreateContainerOptions, StartContainerOptions, WaitContainerOptions,
};
use clap::Parser;
use futures_util::TryStreamExt;
use futures_util::future::try_join_all;
use tests::engine::{SERVICE_LABEL, block_on};
use tests::image::BUSYBOX;
use tests::watch::{self, EventKind, Watch};
use tests::{Engine, Testbed, secs};

use crate::support::Setup;

const WARM_UP: Duration = secs(10);

/// Compare the rate at which queued one-second tasks complete with the bare engines' rate
#[derive(Parser)]
pub(crate) struct Arguments {
    /// The number of queued jobs
    #[arg(long, default_value_t = 100)]
    jobs: usize,
    /// The tasks of each job
    #[arg(long, default_value_t = 100)]
    tasks: usize,
    /// The tasks that fit on a host
    #[arg(long, default_value_t = 12)]
    room: u64,
    /// The duration of each measurement, in seconds
    #[arg(long, default_value_t = 60)]
    seconds: u64,
}

pub(crate) fn run(arguments: Arguments, setup: &Setup) -> Result<()> {
    let bare = measure_bare(&arguments)?;
    let queued = measure_queue(&arguments, setup)?;
    println!("tasks per second: bare {bare:.2}, shoal {queued:.2}, ratio {:.2}", queued / bare);
    Ok(())
}

/// The rate of exits during the last `seconds`.
fn exit_rate(events: &Watch, seconds: u64) -> f64 {
    let from = watch::now() - secs(seconds);
    let exits = events.events().into_iter().filter(|event| event.kind == EventKind::Died);
    exits.filter(|event| event.at >= from).count() as f64 / seconds as f64
}

fn measure_bare(arguments: &Arguments) -> Result<f64> {
    let bed = Testbed::up(3)?;
    let (events, until) = (bed.watch(), Instant::now() + WARM_UP + secs(arguments.seconds));
    let lanes = bed.hosts().iter().flat_map(|host| (0..arguments.room).map(|_| host.engine()));
    let lanes = Vec::from_iter(lanes);
    let rate = std::thread::scope(|scope| {
        let workers = scope
            .spawn(|| block_on(try_join_all(lanes.iter().map(|engine| run_one(engine, until)))));
        std::thread::sleep(until - Instant::now());
        let rate = exit_rate(&events, arguments.seconds);
        workers.join().ok().context("a worker failed")?.map(|_| rate)
    })?;
    bed.done().map(|()| rate)
}

/// Runs containers one after another.
async fn run_one(engine: &Engine, until: Instant) -> Result<()> {
    let client = engine.client(secs(120))?;
    while Instant::now() < until {
        let body = ContainerCreateBody {
            image: Some(BUSYBOX.to_owned()),
            cmd: Some(vec!["sleep".to_owned(), "1".to_owned()]),
            labels: Some(HashMap::from([(SERVICE_LABEL.into(), "bare".into())])),
            ..ContainerCreateBody::default()
        };
        let id = client.create_container(None::<CreateContainerOptions>, body).await?.id;
        client.start_container(&id, None::<StartContainerOptions>).await?;
        client.wait_container(&id, None::<WaitContainerOptions>).try_collect::<Vec<_>>().await?;
    }
    Ok(())
}

fn measure_queue(arguments: &Arguments, setup: &Setup) -> Result<f64> {
    let Arguments { jobs, tasks, room, seconds } = arguments;
    let bed = Testbed::cluster_with(setup.options(3))?;
    let members = bed.host(0).shoal_json(["node", "ls"])?;
    let memory = members[0]["capacity"]["memory_bytes"].as_u64().context("no capacity")? / room;
    let events = bed.watch();
    for job in 0..*jobs {
        let line = format!(
            "service create --detach --name job-{job} --mode replicated-job --replicas {tasks} \
             --max-concurrent {tasks} --label shoal.priority=0 --reserve-memory {memory} {BUSYBOX} sleep 1"
        );
        bed.host(0).shoal_with(&Vec::from_iter(line.split_whitespace()))?;
    }
    std::thread::sleep(WARM_UP + secs(*seconds));
    let rate = exit_rate(&events, *seconds);
    bed.done().map(|()| rate)
}
