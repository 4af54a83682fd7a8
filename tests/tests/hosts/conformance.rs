//! Docker's own clients produce the same output against shoal as against a real Swarm, except for the differences
//! listed in tests/conformance/differences.md. `SHOAL_CONFORMANCE` selects the sections whose titles contain its value.

use anyhow::Result;

#[test]
fn docker_clients_show_only_documented_differences() -> Result<()> {
    tests::conformance::check(&std::env::var("SHOAL_CONFORMANCE").unwrap_or_default())
}
