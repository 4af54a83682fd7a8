//! Runs the comparison with Swarm manually. `SHOAL_CONFORMANCE` selects the sections whose titles contain its value.
//! The `conformance` test runs all sections.

use anyhow::Result;

fn main() -> Result<()> {
    tests::conformance::check(&std::env::var("SHOAL_CONFORMANCE").unwrap_or_default())
}
