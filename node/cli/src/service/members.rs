//! `shoal service replace` and `shoal service skip`, which concern one member of a group.

use clap::Args;
use serde_json::Value;
use shoal_wire::v1::ReplacedMember;

use crate::client::{Client, decode, url_encode};
use crate::exit::Outcome;
use crate::output::{note, print_line};
use crate::{clusters, escape, prompt};

#[derive(Clone, Debug)]
pub(crate) struct MemberName {
    pub(super) service: String,
    number: u32,
}

impl MemberName {
    fn path(&self, action: &str) -> String {
        format!("/shoal/v1/services/{}/members/{}/{action}", url_encode(&self.service), self.number)
    }
}

fn parse_member(text: &str) -> Result<MemberName, String> {
    let parsed =
        text.rsplit_once('.').and_then(|(service, number)| Some((service, number.parse().ok()?)));
    match parsed {
        Some((service, number)) if !service.is_empty() => {
            Ok(MemberName { service: service.to_owned(), number })
        }
        _ => Err("expected a service and the number of a member, such as db.2".to_owned()),
    }
}

#[derive(Args, Clone, Debug)]
pub(crate) struct ReplaceFlags {
    /// Replace it although its host is not known to be down
    #[arg(long)]
    force: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    /// The member, such as db.2
    #[arg(value_name = "SERVICE.NUMBER", value_parser = parse_member)]
    pub(super) member: MemberName,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct SkipFlags {
    /// The member, such as db.2
    #[arg(value_name = "SERVICE.NUMBER", value_parser = parse_member)]
    pub(super) member: MemberName,
}

/// Does not wait for the member, because some groups have to be told of an empty member before it can become ready.
pub(super) async fn replace(client: &Client, flags: &ReplaceFlags) -> Outcome {
    let MemberName { service, number } = &flags.member;
    if !flags.yes {
        let question = format!(
            "Start {service}.{number} with empty volumes? It has to get its data from the other members."
        );
        prompt::confirm(client, &question, "nothing was changed", "--yes").await?;
    }
    let path = format!("{}?force={}", flags.member.path("replace"), flags.force);
    let replaced: ReplacedMember = decode(client.post(&path, &Value::Null).await?)?;
    replaced.notes.iter().for_each(note);
    print_line(format!("{service}.{number}"))
}

pub(super) async fn skip(client: &Client, flags: &SkipFlags) -> Outcome {
    let MemberName { service, number } = &flags.member;
    let cluster = clusters::read_name(client).await?;
    let place =
        cluster.map(|name| format!(" on cluster {}", escape::line(&name))).unwrap_or_default();
    client.post(&flags.member.path("skip"), &Value::Null).await?;
    note(format!(
        "Planned work may stop another member while {service}.{number} is unavailable{place}. That ends when it is available again, or in an hour"
    ));
    print_line(format!("{service}.{number}"))
}
