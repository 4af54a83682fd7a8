//! Replaces loaded packet rules without replacing the chains that are hooked into the kernel.
//!
//! Deleting and creating a table is one transaction, but a packet can still miss both versions: it passes the new chain
//! before the commit and the old chain after it, and each is empty at that moment. A chain that stays in place applies
//! either its old rules or its new ones.
//!
//! Unchanged load-balancing chains and set elements stay too, so the update for one service does not grow with the
//! number of services.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

use crate::rules::{declare, grows_with_services, is_balancer};

/// The difference between two rule sets.
#[derive(Debug)]
pub struct RuleUpdate {
    /// An `nft` script.
    pub script: String,
    /// The load-balancing chains that lose their rules, and with them their counters.
    pub flushed_balancers: Vec<String>,
}

/// Returns the update that turns the tables of the script `loaded` into those of the script `desired`. The
/// kernel's tables must match `loaded` exactly.
pub fn in_place(loaded: &str, desired: &str) -> RuleUpdate {
    let mut remaining = BTreeMap::from_iter(parse(loaded).map(|object| (object.key(), object)));
    let mut commands = Commands::default();
    for new in parse(desired) {
        match remaining.remove(&new.key()) {
            Some(old) => commands.replace(old, new),
            None => commands.add(new, new.text),
        }
    }
    remaining.into_values().for_each(|old| commands.delete(old));
    commands.finish()
}

/// A chain, set or map in a script.
#[derive(Clone, Copy)]
struct Object<'a> {
    /// The table's family and name.
    table: &'a str,
    kind: &'a str,
    name: &'a str,
    /// The whole declaration.
    text: &'a str,
}

impl<'a> Object<'a> {
    fn key(self) -> [&'a str; 3] {
        [self.name, self.kind, self.table]
    }

    fn line_after(self, prefix: &str) -> &'a str {
        self.text.lines().find_map(|line| line.strip_prefix(prefix)).unwrap_or_default()
    }

    fn element_type(self) -> &'a str {
        self.line_after("\t\ttype ")
    }

    fn elements(self) -> BTreeSet<&'a str> {
        self.line_after("\t\telements = { ").trim_end_matches(" }").split_terminator(", ").collect()
    }
}

fn parse(script: &str) -> impl Iterator<Item = Object<'_>> {
    let mut table = "";
    script.split_inclusive("\n\t}\n").filter_map(move |block| {
        let (before, text) = block.split_at(block.find('\t')?);
        if let Some((_, header)) = before.rsplit_once("table ") {
            table = header.trim_end_matches(" {\n");
        }
        let mut words = text.split_whitespace();
        Some(Object { table, kind: words.next()?, name: words.next()?, text })
    })
}

/// Rules refer to sets and maps, and maps refer to chains, so they are deleted in this order.
#[derive(Default)]
struct Commands<'a> {
    rule_deletions: String,
    set_deletions: String,
    chain_deletions: String,
    additions_by_table: BTreeMap<&'a str, String>,
    flushed_balancers: Vec<String>,
}

impl<'a> Commands<'a> {
    fn add(&mut self, object: Object<'a>, declaration: &str) {
        self.additions_by_table.entry(object.table).or_default().push_str(declaration);
    }

    fn replace(&mut self, old: Object, new: Object<'a>) {
        if new.kind == "chain" {
            if old.text != new.text || !is_balancer(new.name) {
                self.flush_chain(old);
                self.add(new, new.text);
            }
        } else if old.text == new.text || grows_with_services(new.name) {
            self.replace_elements(old, new);
        } else {
            // If an address moved between two existing sets, a packet could find it in neither, and escape its confinement.
            self.delete(old);
            self.add(new, new.text);
        }
    }

    fn replace_elements(&mut self, old: Object, new: Object<'a>) {
        let Object { table, kind, name, .. } = new;
        let [before, after] = if old.text == new.text {
            Default::default()
        } else {
            [old, new].map(Object::elements)
        };
        let removed = before.difference(&after).filter_map(|element| element.split(" : ").next());
        let keys = Vec::from_iter(removed).join(", ");
        if !keys.is_empty() {
            let _ = writeln!(self.set_deletions, "delete element {table} {name} {{ {keys} }}");
        }
        let added = after.difference(&before).map(ToString::to_string);
        self.add(new, &declare(kind, name, new.element_type(), added));
    }

    fn flush_chain(&mut self, Object { table, name, .. }: Object) {
        let _ = writeln!(self.rule_deletions, "flush chain {table} {name}");
        if is_balancer(name) {
            self.flushed_balancers.push(name.to_owned());
        }
    }

    fn delete(&mut self, object: Object) {
        let Object { table, kind, name, .. } = object;
        let _ = match kind {
            "chain" => {
                self.flush_chain(object);
                writeln!(self.chain_deletions, "delete chain {table} {name}")
            }
            // Before Linux 6.4, the elements of a deleted map hold their chains until the commit.
            "map" => {
                writeln!(self.set_deletions, "flush map {table} {name}\ndelete map {table} {name}")
            }
            _ => writeln!(self.set_deletions, "delete set {table} {name}"),
        };
    }

    fn finish(self) -> RuleUpdate {
        let mut script = [self.rule_deletions, self.set_deletions, self.chain_deletions].concat();
        for (table, declarations) in self.additions_by_table {
            let _ = writeln!(script, "table {table} {{\n{declarations}}}");
        }
        RuleUpdate { script, flushed_balancers: self.flushed_balancers }
    }
}
