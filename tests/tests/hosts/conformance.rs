//! Docker's own clients produce the same output against shoal as against a real Swarm, except for the differences
//! listed in tests/conformance/differences.md.

use anyhow::Result;

#[test]
fn docker_clients_show_only_documented_differences() -> Result<()> {
    tests::conformance::check("")
}
