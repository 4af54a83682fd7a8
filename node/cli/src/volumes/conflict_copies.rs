//! `shoal volume ls --conflicts`, `promote`, `rm` and `prune`.

use std::time::Duration;

use http_body_util::Empty;
use hyper::Method;
use membership::time::Millis;
use shoal_model::units::format_size;
use shoal_wire::v1::{ConflictCopy, Volume};
use tokio::time::{Instant, sleep};

use super::archive::restore_failure;
use super::size;
use crate::client::{Client, url_encode};
use crate::exit::{Failure, Outcome};
use crate::output::{self, Format, note, print_line, short_id};
use crate::{age, prompt};

const PATH: &str = "/shoal/v1/conflict-copies";
/// Timeout for the next deletion on a reachable host. It restarts after each deletion.
const DELETE_TIMEOUT: Duration = Duration::from_secs(45);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A shorter argument is more likely a mistyped name than an id prefix.
const MIN_ID_PREFIX: usize = 6;
/// The conflict copies of a bundle are recorded one after the other, within this many seconds.
const BUNDLE_SECONDS: u64 = 5;
pub(super) const PARTIAL: &str = "a partial conflict copy has only the files that differed from the volume's: it can be exported, but it cannot replace the volume";

fn row(copy: &ConflictCopy) -> Vec<String> {
    let remaining = copy.expires.as_deref().and_then(age::seconds_since).map(|since| -since);
    let expires = match (copy.removing, copy.host_reachable, remaining) {
        (true, true, _) => "being removed".to_owned(),
        (true, false, _) => format!("removed when {} returns", copy.host),
        (false, _, None) => "never".to_owned(),
        (false, _, Some(..=0)) => "due".to_owned(),
        (false, _, Some(seconds)) => format!("in {}", age::format_duration(seconds)),
    };
    let (name, host, created) = (copy.name.clone(), copy.host.clone(), age::ago(&copy.created));
    vec![name, host, size(copy.bytes), created, expires, short_id(&copy.id)]
}

fn table(copies: &[&ConflictCopy]) -> Outcome {
    let rows: Vec<Vec<String>> = copies.iter().copied().map(row).collect();
    output::table(&["CONFLICT COPY", "HOST", "SIZE", "CREATED", "EXPIRES", "ID"], &rows)?;
    if copies.iter().any(|copy| copy.partial) {
        note(PARTIAL);
    }
    Ok(())
}

pub(super) async fn list(client: &Client, format: Format) -> Outcome {
    let print = |copies: Vec<ConflictCopy>| table(&copies.iter().collect::<Vec<_>>());
    output::show(format, client.get(PATH).await?, print)
}

fn find<'a>(copies: &'a [ConflictCopy], name_or_id: &str) -> Result<&'a ConflictCopy, Failure> {
    let by_id =
        |copy: &ConflictCopy| name_or_id.len() >= MIN_ID_PREFIX && copy.id.starts_with(name_or_id);
    let found: Vec<_> =
        copies.iter().filter(|copy| copy.name == name_or_id || by_id(copy)).collect();
    match found[..] {
        [copy] => Ok(copy),
        [] => Err(Failure::failed(format!(
            "{name_or_id:?} is not a conflict copy: `shoal volume ls --conflicts` lists them. To delete a volume itself, use `shoal volume rm --data`. Nothing was changed"
        ))),
        _ => {
            let choices: Vec<_> = found
                .iter()
                .map(|copy| format!("{} on {}", short_id(&copy.id), copy.host))
                .collect();
            Err(Failure::failed(format!(
                "{name_or_id} is ambiguous: use one of the ids {}. Nothing was changed",
                choices.join(", ")
            )))
        }
    }
}

/// The conflict copies that were made together with `copy`, of other volumes of its services.
fn siblings<'a>(
    copy: &ConflictCopy,
    copies: &'a [ConflictCopy],
    volumes: &[Volume],
) -> Vec<&'a ConflictCopy> {
    let services = |copy: &ConflictCopy| {
        volumes
            .iter()
            .find(|volume| volume.name == copy.volume)
            .map_or(&[][..], |volume| &volume.services)
    };
    let is_sibling = |other: &&ConflictCopy| {
        let ages = age::seconds_since(&copy.created).zip(age::seconds_since(&other.created));
        other.host == copy.host
            && other.volume != copy.volume
            && !other.removing
            && ages.is_some_and(|(a, b)| a.abs_diff(b) <= BUNDLE_SECONDS)
            && services(other).iter().any(|service| services(copy).contains(service))
    };
    copies.iter().filter(is_sibling).collect()
}

pub(super) async fn promote(client: &Client, name_or_id: &str) -> Outcome {
    let copies: Vec<ConflictCopy> = client.get_as(PATH).await?;
    let copy = find(&copies, name_or_id)?;
    let volumes: Vec<Volume> = client.get_as("/shoal/v1/volumes").await?;
    let path = format!("{PATH}/{}/promote", url_encode(&copy.id));
    client.transfer(Method::POST, &path, Empty::new()).await.map_err(restore_failure)?;
    print_line(format!(
        "promoted {}: it is now the data of {} on {}",
        copy.name, copy.volume, copy.host
    ))?;
    for sibling in siblings(copy, &copies, &volumes) {
        if sibling.partial {
            note(format!(
                "volume {} of the same service has a partial conflict copy from the same moment. For consistent data, copy the files of `shoal volume export {}` into it before scaling up",
                sibling.volume, sibling.name
            ));
            continue;
        }
        note(format!(
            "volume {} of the same service has a conflict copy from the same moment. For consistent data, run `shoal volume promote {}` before scaling up",
            sibling.volume,
            short_id(&sibling.id)
        ));
    }
    Ok(())
}

pub(super) async fn remove(client: &Client, names: &[String], force: bool) -> Outcome {
    let copies: Vec<ConflictCopy> = client.get_as(PATH).await?;
    let chosen: Vec<_> = names.iter().map(|name| find(&copies, name)).collect::<Result<_, _>>()?;
    if !force {
        chosen.iter().filter(|copy| copy.needed).for_each(|copy| note(explain_need(copy)));
        confirm(client, &chosen).await?;
    }
    delete(client, chosen).await
}

fn explain_need(copy: &ConflictCopy) -> String {
    format!(
        "{} may be all that is left of volume {}: no reachable host has its current data",
        copy.name, copy.volume
    )
}

/// Whether `prune` selects this copy. A copy with an unparsable creation time never matches `older_than`.
fn is_selected(copy: &ConflictCopy, volumes: &[String], older_than: Option<Millis>) -> bool {
    let age = age::seconds_since(&copy.created).and_then(|age| u64::try_from(age).ok());
    // The host of a pending removal may have left the cluster since. Repeating the removal then drops the entry.
    !(copy.removing && copy.host_reachable)
        && (volumes.is_empty() || volumes.contains(&copy.volume))
        && older_than.is_none_or(|limit| age.is_some_and(|age| Millis::from_secs(age) >= limit))
}

pub(super) async fn prune(
    client: &Client,
    volumes: &[String],
    older_than: Option<Millis>,
    force: bool,
) -> Outcome {
    let copies: Vec<ConflictCopy> = client.get_as(PATH).await?;
    let (needed, chosen): (Vec<_>, Vec<_>) = copies
        .iter()
        .filter(|copy| is_selected(copy, volumes, older_than))
        .partition(|copy| copy.needed && !copy.removing);
    for copy in &needed {
        note(format!("{}. It is kept", explain_need(copy)));
    }
    if chosen.is_empty() {
        return if needed.is_empty() { print_line("no conflict copies match") } else { Ok(()) };
    }
    if !force {
        confirm(client, &chosen).await?;
    }
    delete(client, chosen).await
}

async fn confirm(client: &Client, chosen: &[&ConflictCopy]) -> Outcome {
    table(chosen)?;
    let bytes = chosen.iter().filter_map(|copy| copy.bytes).fold(0, u64::saturating_add);
    let bound = if chosen.iter().all(|copy| copy.bytes.is_some()) { "" } else { "at least " };
    let question = format!("No other host has this data. Delete {bound}{}?", format_size(bytes));
    prompt::confirm(client, &question, "nothing was deleted", "--yes").await
}

/// Records the removals, and waits until the reachable hosts have deleted the data.
async fn delete(client: &Client, chosen: Vec<&ConflictCopy>) -> Outcome {
    let (mut pending, mut failures) = (Vec::new(), Vec::new());
    for copy in chosen {
        match client.delete(&format!("{PATH}/{}", url_encode(&copy.id))).await {
            Err(error) if !error.is_not_found() => failures.push(format!("{}: {error}", copy.name)),
            _ => pending.push(copy),
        }
    }
    let mut deadline = Instant::now() + DELETE_TIMEOUT;
    while !pending.is_empty() && Instant::now() < deadline {
        let listed: Vec<ConflictCopy> = client.get_as(PATH).await.map_err(|error| {
let names = Vec::from_iter(pending.iter().map(|copy| copy.name.as_str())).join(", ");
let recorded = format!("The removal of {names} is recorded, and cannot be undone. See `shoal volume ls --conflicts`");
failures.iter().chain([&recorded]).fold(Failure::from(error), Failure::with_state)
})?;
        for copy in std::mem::take(&mut pending) {
            let (name, host) = (&copy.name, &copy.host);
            match listed.iter().find(|other| other.id == copy.id) {
                Some(other) if other.host_reachable => pending.push(copy),
                Some(_) => print_line(format!("{name} will be deleted when {host} returns"))?,
                None if !copy.host_reachable => {
                    print_line(format!(
                        "forgot {name}: {host} is no longer a member, and keeps the data"
                    ))?;
                }
                None => {
                    print_line(format!("deleted {name} on {host} ({})", size(copy.bytes)))?;
                    deadline = Instant::now() + DELETE_TIMEOUT;
                }
            }
        }
        if !pending.is_empty() {
            sleep(POLL_INTERVAL).await;
        }
    }
    for copy in &pending {
        note(format!("{} is still on {}", copy.name, copy.host));
    }
    if !failures.is_empty() {
        return Err(Failure::failed(failures.join("\n")));
    }
    if !pending.is_empty() {
        let text = "the removal is recorded, and happens as soon as no container mounts the copy";
        return Err(Failure::not_converged(text));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn copy(id: &str, volume: &str, created: &str) -> ConflictCopy {
        ConflictCopy {
            id: id.to_owned(),
            name: format!("{volume}.kept-1"),
            volume: volume.to_owned(),
            created: created.to_owned(),
            ..ConflictCopy::default()
        }
    }

    #[test]
    fn a_copy_is_chosen_only_by_an_unambiguous_name_or_id() {
        let copies = [copy("db0000aa", "db", ""), copy("111111bb", "db", ""), copy("2", "web", "")];
        let id = |name| find(&copies, name).map(|copy| copy.id.as_str()).map_err(|e| e.message);
        assert_eq!((id("web.kept-1"), id("111111")), (Ok("2"), Ok("111111bb")));
        assert!(id("db.kept-1").unwrap_err().contains("ambiguous"));
        assert!(id("db").unwrap_err().contains("not a conflict copy"), "db is also a hex number");
    }

    #[test]
    fn siblings_share_the_host_the_service_and_the_time() {
        let volumes = [("db", "pg"), ("wal", "pg"), ("www", "web")].map(|(name, service)| Volume {
            name: name.to_owned(),
            services: vec![service.to_owned()],
            ..Volume::default()
        });
        let time = "2020-01-01T00:00:00Z";
        let copies = [
            copy("1", "db", time),
            copy("2", "wal", "2020-01-01T00:00:01Z"),
            copy("3", "wal", "2020-01-01T00:01:00Z"),
            copy("4", "www", time),
            ConflictCopy { host: "h2".to_owned(), ..copy("5", "wal", time) },
            ConflictCopy { removing: true, ..copy("6", "wal", time) },
        ];
        let found = siblings(&copies[0], &copies, &volumes);
        assert_eq!(Vec::from_iter(found.iter().map(|copy| copy.id.as_str())), ["2"]);
    }

    #[test]
    fn prune_selects_by_volume_and_age() {
        let (db, day) = (["db".to_owned()], Some(Millis::from_secs(86_400)));
        let old = copy("1", "db", "2020-01-01T00:00:00Z");
        assert!(is_selected(&old, &[], None) && is_selected(&old, &db, day));
        for host_reachable in [false, true] {
            let pending = ConflictCopy { removing: true, host_reachable, ..copy("4", "db", "") };
            assert_eq!(is_selected(&pending, &[], None), !host_reachable);
        }
        assert!(!is_selected(&old, &["web".to_owned()], None));
        assert!(!is_selected(&old, &db, Some(Millis::from_secs(86_400 * 365_000))));
        assert!(!is_selected(&copy("2", "db", "2999-01-01T00:00:00Z"), &db, day));
        assert!(!is_selected(&copy("3", "db", "unreadable"), &db, day));
    }
}
