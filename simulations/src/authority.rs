//! A certificate authority, as far as a core can tell one that speaks ACME from it.
//!
//! There are accounts; an order has a question, which one of the cluster's hosts is asked; who answers rightly gets a
//! certificate for the order's key, and an order that was looked at and found wrong is over. It keeps a list of what it
//! was asked for, since real authorities refuse who asks too often.

use std::collections::BTreeMap;

use membership::time::{Millis, Wall};
use node::io::certificates::{Errand, Issued, News, Order};
use node::spec::files::Content;

use crate::chance::Chance;
use crate::links::HostIx;
use crate::time::{At, Span};

/// Where nodes order that have the label [`node::io::certificates::LABEL`] with this value.
pub const DIRECTORY: &str = "https://authority.sim/directory";

#[derive(Debug)]
pub struct Authority {
    pub(crate) chance: Chance,
    /// How long what it issues holds.
    pub life: Millis,
    pub accounts: u64,
    pub taken: Vec<Taken>,
}

/// An order that it has taken.
#[derive(Clone, Debug)]
pub struct Taken {
    pub at: At,
    pub by: HostIx,
    pub name: String,
    pub stage: Stage,
    order: Order,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stage {
    Open,
    Issued(Issued),
    /// The name did not lead to who knew the answer.
    Wrong,
}

impl Authority {
    pub fn new(chance: Chance) -> Self {
        Self { chance, life: Millis(90 * 86_400_000), accounts: 0, taken: Vec::new() }
    }

    /// How long an errand takes.
    pub(crate) fn takes(&mut self) -> Span {
        self.chance.tailed(Span::ms(100), Span::secs(20))
    }

    /// What comes of an errand. `answers`: what the host that a name leads to says at the moment.
    pub(crate) fn respond(
        &mut self,
        at: At,
        wall: Wall,
        by: HostIx,
        errand: &Errand,
        answers: &BTreeMap<String, String>,
    ) -> News {
        match errand {
            Errand::Register { directory, .. } => {
                self.accounts += 1;
                let account = Content::new(self.accounts.to_be_bytes().as_slice());
                News::Registered { directory: directory.clone(), account }
            }
            Errand::Open { name, .. } => {
                let number = self.taken.len();
                let order = Order {
                    url: number.to_string(),
                    key: Content::new(format!("key {number}").into_bytes()),
                    token: format!("token {number}"),
                    answer: format!("answer {number}"),
                };
                let (name, stage) = (name.clone(), Stage::Open);
                self.taken.push(Taken { at, by, name: name.clone(), stage, order: order.clone() });
                News::Opened { name, order }
            }
            Errand::Ask { name, until, .. } => {
                let (name, wait) = (name.clone(), Millis(21_600_000));
                News::Renewal { name, until: *until, between: None, wait }
            }
            Errand::Finish { directory, name, order, .. } => {
                let failed = |why: &str| News::Failed {
                    directory: directory.clone(),
                    name: Some(name.clone()),
                    why: why.to_owned(),
                    wait: None,
                };
                let number = order.url.parse::<usize>().ok();
                let Some(taken) = number.and_then(|number| self.taken.get_mut(number)) else {
                    return failed("there is no such order");
                };
                if taken.stage == Stage::Open {
                    let right = answers.get(&taken.order.token) == Some(&taken.order.answer);
                    let until = Wall(wall.0 + self.life.0);
                    let chain = format!("{name}, {}", taken.order.url);
                    let key = taken.order.key.clone();
                    let directory = directory.clone();
                    let issued = Issued { directory, chain, key, from: wall, until };
                    taken.stage = if right { Stage::Issued(issued) } else { Stage::Wrong };
                }
                match &taken.stage {
                    Stage::Issued(issued) => {
                        News::Issued { name: name.clone(), issued: issued.clone() }
                    }
                    _ => failed("the name does not lead to who knows the answer"),
                }
            }
        }
    }
}
