//! Updates that arrive in the wrong order: a service before its writer term, a request before its sender's profile, and
//! a release before the successor's claim.

use std::collections::VecDeque;

use membership::fact::{FactKey, SignedFact};
use membership::id::TaskId;
use membership::message::Message;
use membership::record::{Digest, Kind, Record};
use serde_json::{Value, json};
use shoal_core::{Effect, Input, Node, Settings};
use shoal_model::io::runtime::{ActionResult, ObservedContainer, RuntimeAction};
use shoal_model::slot::{Epoch, Slot};

use crate::harness::{
    SERVICE, addr, container, core, fact, health, id, now, profile, ready, record, records,
};

/// The first of three members. The others respond, and report records that differ from this node's.
struct Member {
    node: Node,
    at: u64,
    containers: Vec<ObservedContainer>,
    /// The facts that it has pushed to the third member, by message.
    pushed: Vec<Vec<SignedFact>>,
    first_claim_at: Option<u64>,
}

impl Member {
    fn boot(records: Vec<Record>, containers: Vec<ObservedContainer>) -> Self {
        let (node, effects) = core(0, 1, records, &Settings::lan(), 0);
        let mut member = Self { node, at: 0, containers, pushed: Vec::new(), first_claim_at: None };
        member.run(effects);
        let health = health(Digest(1));
        for peer in [1, 2] {
            member.feed(Input::Connected { peer: id(peer), addr: addr(peer) });
            let health = SignedFact { owner: id(peer), ..fact(1, FactKey::Health, &health) };
            member.feed(Input::Fact(health));
        }
        member
    }

    fn feed(&mut self, input: Input) {
        let effects = self.node.handle(now(self.at), input);
        self.run(effects);
    }

    fn advance(&mut self, ms: u64) {
        for _ in 0..ms / 50 {
            self.at += 50;
            self.feed(Input::Tick);
        }
    }

    fn run(&mut self, effects: Vec<Effect>) {
        let mut queue = VecDeque::from(effects);
        while let Some(effect) = queue.pop_front() {
            if let Some(input) = self.respond(effect) {
                queue.extend(self.node.handle(now(self.at), input));
            }
        }
    }

    fn respond(&mut self, effect: Effect) -> Option<Input> {
        match effect {
            Effect::Persist { id, .. } => Some(Input::Persisted { id, result: Ok(()) }),
            Effect::Runtime { id, action: RuntimeAction::List } => {
                Some(Input::Done { id, result: ActionResult::Listed(self.containers.clone()) })
            }
            Effect::Runtime { id, action: RuntimeAction::Stop { .. } } => {
                self.containers.clear();
                Some(Input::Done { id, result: ActionResult::Stopped })
            }
            Effect::Send { to, message: Message::Ping { seq } } => {
                Some(Input::Message { from: to, message: Message::Ack { seq } })
            }
            Effect::Send { to, message: Message::Hello { .. } } => {
                Some(Input::Message { from: to, message: Message::Welcome { facts: 0 } })
            }
            Effect::Send { to, message: Message::Facts(facts) } if to == id(2) => {
                self.pushed.push(facts);
                None
            }
            Effect::Publish(SignedFact { key: FactKey::Claims { .. }, .. }) => {
                self.first_claim_at.get_or_insert(self.at);
                None
            }
            _ => None,
        }
    }
}

#[test]
fn volume_without_a_term_is_not_claimed_while_the_peers_have_other_records() {
    let first_claim_at = |labels: Value| {
        let spec = json!({
            "Name": "db",
            "Labels": { "shoal.partition": "available" },
            "TaskTemplate": { "ContainerSpec": { "Image": "db", "Mounts": [{
                "Type": "volume", "Source": "data", "Target": "/data",
                "VolumeOptions": { "Labels": labels },
            }] } },
            "Mode": { "Replicated": { "Replicas": 1 } },
        });
        let body = json!({ "v": 1, "created_ms": 1, "created_counter": 0, "spec": spec });
        let mut disk = records(3, 1);
        disk[0] = record(Kind::Service, SERVICE.0, &body);
        let mut member = Member::boot(disk, Vec::new());
        for peer in [1, 2] {
            let profile = fact(2, FactKey::Profile, &profile(peer));
            member.feed(Input::Fact(SignedFact { owner: id(peer), ..profile }));
        }
        member.advance(40_000);
        member.first_claim_at.expect("the wait is bounded")
    };
    let (plain, replicated) =
        (first_claim_at(json!({})), first_claim_at(json!({ "shoal.copies": "1" })));
    assert!(plain < 10_000 && replicated >= 15_000, "claimed at {plain} and {replicated} ms");
}

#[test]
fn a_request_gets_endpoints_although_the_profile_of_its_sender_is_unknown() {
    let key = FactKey::Endpoints { service: SERVICE, part: 0 };
    let is_sent = |request: Message| {
        let mut member = Member::boot(records(3, 0), Vec::new());
        let endpoints =
            SignedFact { value: None, ..fact(2, key, &ready(Slot::Index(1), Epoch(1))) };
        member.feed(Input::Fact(endpoints));
        member.feed(Input::Message { from: id(2), message: request });
        member.pushed.iter().flatten().any(|fact| fact.key == key)
    };
    assert!(is_sent(Message::Resync(Vec::new())));
    assert!(is_sent(Message::Hello { want_facts: true }));
}

#[test]
fn release_is_pushed_with_the_claim_of_the_successor() {
    let key = FactKey::Claims { service: SERVICE, part: 0 };
    let mut member = Member::boot(records(3, 1), vec![container(1, Epoch(1), TaskId(9))]);
    member.advance(20_000);
    let claim = fact(2, key, &ready(Slot::Index(1), Epoch(2)));
    member.feed(Input::Fact(claim.clone()));
    member.advance(20_000);
    let is_release =
        |fact: &SignedFact| fact.owner == id(0) && fact.key == key && fact.value.is_none();
    let release = member.pushed.iter().find(|facts| facts.iter().any(is_release));
    assert!(release.expect("the slot is released").contains(&claim));
}
