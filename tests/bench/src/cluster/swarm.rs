//! Docker Swarm as built into the engine, with up to three managers as its documentation advises.

use anyhow::Result;
use tests::{Testbed, image, words};

use super::measure::{SERVICE, System};

/// More managers than this make a Swarm slower, not safer.
const MANAGERS: usize = 3;

pub(crate) struct Swarm;

impl System for Swarm {
    fn name(&self) -> &'static str {
        "swarm"
    }

    fn start(&self, bed: &mut Testbed) -> Result<()> {
        bed.swarm_up_all(MANAGERS)
    }

    fn create(&self, bed: &Testbed, replicas: usize) -> Result<()> {
        let replicas = replicas.to_string();
        bed.host(0).docker_with(&words(
            "service create --detach --no-resolve-image --name {} --replicas {} {} sleep \
             1000000",
            &[SERVICE, &replicas, image::BUSYBOX],
        ))?;
        Ok(())
    }
}
