//! The cost of running services that each have a replicated volume, on five simulated hosts.
//!
//! `cargo bench -p simulations --bench databases -- 100 300` measures at those numbers of services.
//! Only the time in the nodes' cores counts.
#![allow(clippy::print_stdout, reason = "a benchmark prints its results")]

use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use membership::time::Now;
use shoal_core::{Effect, Input, Node};
use simulations::models::node_core::{Core, CoreFactory};
use simulations::models::node_factory;
use simulations::models::volumes::mount;
use simulations::run::operators::service;
use simulations::workloads::script::{Script, h};

const HOSTS: u32 = 5;
/// Each measurement lasts this many seconds, with no deploy or one deploy per second.
const SECONDS: u32 = 30;

#[derive(Debug)]
struct TimedCore {
    core: Box<dyn Core>,
    total: Rc<Cell<Duration>>,
}

impl Core for TimedCore {
    fn node(&self) -> &Node {
        self.core.node()
    }

    fn handle(&mut self, now: Now, input: Input) -> Vec<Effect> {
        self.handle_all(now, vec![input])
    }

    fn handle_all(&mut self, now: Now, inputs: Vec<Input>) -> Vec<Effect> {
        let start = Instant::now();
        let effects = self.core.handle_all(now, inputs);
        self.total.set(self.total.get() + start.elapsed());
        effects
    }
}

fn timed_cores(total: Rc<Cell<Duration>>) -> CoreFactory {
    let real = node_factory::real(node_factory::settings());
    Box::new(move |args| {
        let (core, effects) = real(args);
        (Box::new(TimedCore { core, total: Rc::clone(&total) }), effects)
    })
}

fn deploy(script: &mut Script, number: u32) {
    let mut spec = service(&format!("db{number}"), "sim/web", 1);
    mount(&mut spec, 1);
    script.create(h(0), spec);
}

fn main() -> Result<()> {
    let arguments = std::env::args().skip(1).filter(|argument| argument != "--bench");
    let sizes: Result<Vec<u32>, _> = arguments.map(|size| size.parse()).collect();
    let mut sizes = sizes.context("each argument must be a number of services")?;
    if sizes.is_empty() {
        sizes = vec![30, 300];
    }
    let total = Rc::default();
    let mut script = Script::unformed(1, HOSTS as usize, timed_cores(Rc::clone(&total)));
    script.pass(30);
    let mut count = 0;
    println!("services  idle, ms per node and second  deploy, ms per node");
    for size in sizes {
        (count..size).for_each(|number| deploy(&mut script, number));
        count = count.max(size);
        script.pass(SECONDS.into());
        script.wait_converged(600);
        total.take();
        script.pass(SECONDS.into());
        let idle = total.take();
        for number in count..count + SECONDS {
            deploy(&mut script, number);
            script.pass(1);
        }
        let [idle, deploys] = [idle, total.take().saturating_sub(idle)]
            .map(|time| (time / SECONDS / HOSTS).as_secs_f64() * 1e3);
        println!("{count:>8}  {idle:>28.2}  {deploys:>19.2}");
        count += SECONDS;
    }
    script.done();
    Ok(())
}
