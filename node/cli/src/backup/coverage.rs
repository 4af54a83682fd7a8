//! The part of `shoal backup status` that lists the volumes without backups.

use shoal_wire::v1::UncoveredVolume;

use crate::client::Client;
use crate::exit::Outcome;
use crate::output::{self, Colour};

pub(super) async fn print_uncovered(client: &Client) -> Outcome {
    let volumes: Vec<UncoveredVolume> = client.get_as("/shoal/v1/uncovered-volumes").await?;
    let describe = |UncoveredVolume { name, services, reason }| {
        if services.is_empty() {
            format!("{name}: {reason}")
        } else {
            format!("{name} (service {}): {reason}", services.join(", "))
        }
    };
    let lines = Vec::from_iter(volumes.into_iter().map(describe));
    output::section("Volumes that are not backed up", Colour::Yellow, &lines)
}
