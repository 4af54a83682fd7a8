//! The pool of testbeds that scripts run on: several with Swarm and several with shoal. Clients spend most of their
//! time waiting, so two cores can support more than one pair.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Instant;

use anyhow::{Context, Result, anyhow};

use super::compare::CommandOutput;
use super::log;
use super::parts::Part;
use super::runner::{Runner, System};
use crate::testbed::Testbed;

/// Number of testbeds per system. Swarm takes about 1.5 times as long as shoal.
const POOL_SIZES: [(System, usize); 2] = [(System::Swarm, 3), (System::Shoal, 2)];

/// The transcripts of one part on both systems.
#[derive(Debug, Default)]
pub struct Transcripts {
    pub swarm: Vec<CommandOutput>,
    pub shoal: Vec<CommandOutput>,
}

/// All running testbeds.
#[derive(Debug)]
pub struct TestbedPool {
    beds: Vec<(System, Testbed)>,
}

impl TestbedPool {
    /// Starts all testbeds concurrently.
    ///
    /// # Errors
    /// Fails if a testbed cannot be started.
    pub fn up() -> Result<TestbedPool> {
        let systems = POOL_SIZES.into_iter().flat_map(|(system, count)| vec![system; count]);
        let beds = thread::scope(|scope| {
            let making: Vec<_> = systems.map(|system| scope.spawn(move || make(system))).collect();
            making.into_iter().map(joined).collect::<Result<Vec<_>>>()
        })?;
        Ok(TestbedPool { beds })
    }

    /// Runs the selected parts on both systems, one at a time per testbed.
    ///
    /// # Errors
    /// Fails if a client cannot be started or the SDK cannot be installed.
    pub fn run_parts(
        &self,
        parts: &[Part],
        selected: &[usize],
        sdk: &(dyn Fn() -> Result<PathBuf> + Sync),
    ) -> Result<BTreeMap<usize, Transcripts>> {
        let results = Mutex::new(BTreeMap::<usize, Transcripts>::new());
        let next = [AtomicUsize::new(0), AtomicUsize::new(0)];
        let work = |system: System, bed: &Testbed| -> Result<()> {
            let mut runner = Runner::new(system, bed)?;
            let next = &next[usize::from(system == System::Shoal)];
            while let Some(&index) = selected.get(next.fetch_add(1, Ordering::Relaxed)) {
                let start = Instant::now();
                let transcript = match &parts[index] {
                    Part::Section(section, cli) => runner.run_section(section, cli)?,
                    Part::Sdk => runner.sdk(&sdk()?)?,
                };
                let took = start.elapsed().as_secs_f64();
                log(&format!("{system:?}: {} took {took:.1} s", parts[index].name()));
                let mut results =
                    results.lock().map_err(|_| anyhow!("another testbed thread panicked"))?;
                let pair = results.entry(index).or_default();
                match system {
                    System::Swarm => pair.swarm = transcript,
                    System::Shoal => pair.shoal = transcript,
                }
            }
            Ok(())
        };
        thread::scope(|scope| {
            let work = &work;
            let runners: Vec<_> = self
                .beds
                .iter()
                .map(|(system, bed)| {
                    scope.spawn(move || work(*system, bed).with_context(|| format!("{system:?}")))
                })
                .collect();
            runners.into_iter().try_for_each(joined)
        })?;
        results.into_inner().map_err(|_| anyhow!("a testbed thread panicked"))
    }

    /// Removes the testbeds and checks for leftovers.
    ///
    /// # Errors
    /// Lists any leftovers.
    pub fn done(self) -> Result<()> {
        thread::scope(|scope| {
            let ending: Vec<_> =
                self.beds.into_iter().map(|(_, bed)| scope.spawn(|| bed.done())).collect();
            ending.into_iter().try_for_each(joined)
        })
    }
}

fn joined<T>(thread: thread::ScopedJoinHandle<'_, Result<T>>) -> Result<T> {
    thread.join().map_err(|_| anyhow!("a testbed thread panicked"))?
}

fn make(system: System) -> Result<(System, Testbed)> {
    let mut bed = Testbed::up(3)?;
    match system {
        // Every host is a manager, since every shoal node acts as one.
        System::Swarm => bed.swarm_up_all(3)?,
        System::Shoal => bed.shoal_up_all()?,
    }
    Ok((system, bed))
}
