//! Evaluates a parsed template, with limits on steps and memory.

use serde_json::Value;

use super::functions::{self, MAX_BYTES, too_much_text};
use super::item::{Item, sorted};
use super::parse::{Branch, Keyword, Part, Template, parse};
use super::pipe::{Binding, Pipe, Term};
use super::{Lookup, TemplateError, invalid};

/// Number of steps allowed for loops and calls, in addition to a budget proportional to the template's length.
const MAX_STEPS: usize = 50_000;
/// Maximum nesting depth of branches and template calls.
const MAX_DEPTH: usize = 64;
/// Maximum number of variables. Lookup is linear.
const MAX_VARIABLES: usize = 1_000;

pub(super) fn evaluate(
    text: &[u8],
    context: &Value,
    lookup: Option<&dyn Lookup>,
) -> Result<Vec<u8>, TemplateError> {
    let template = parse(text)?;
    let dot = Item::of(context);
    let mut evaluator = Evaluator {
        template: &template,
        lookup: lookup.map(|lookup| lookup as &dyn Lookup),
        variables: vec![("", dot.clone())],
        out: Vec::new(),
        steps_left: MAX_STEPS + 2 * text.len(),
        bytes_left: MAX_BYTES,
    };
    evaluator.run(&template.parts, &dot, 0)?;
    Ok(evaluator.out)
}

/// The control flow after evaluating a list of parts.
#[derive(PartialEq)]
enum Flow {
    Next,
    Break,
    Continue,
}

struct Evaluator<'a> {
    template: &'a Template,
    lookup: Option<&'a dyn Lookup>,
    /// The variables in scope, innermost last. `$` has the empty name.
    variables: Vec<(&'a str, Item<'a>)>,
    out: Vec<u8>,
    steps_left: usize,
    bytes_left: usize,
}

impl<'a> Evaluator<'a> {
    /// Charges one step and `bytes` bytes to the budget.
    fn spend(&mut self, bytes: usize) -> Result<(), TemplateError> {
        let endless =
            || invalid(format!("the loops of the template take more than {MAX_STEPS} steps"));
        self.steps_left = self.steps_left.checked_sub(1).ok_or_else(endless)?;
        self.bytes_left = self.bytes_left.checked_sub(bytes).ok_or_else(too_much_text)?;
        Ok(())
    }

    fn run(
        &mut self,
        parts: &'a [Part],
        dot: &Item<'a>,
        depth: usize,
    ) -> Result<Flow, TemplateError> {
        if depth > MAX_DEPTH {
            return Err(invalid(format!("templates call each other more than {MAX_DEPTH} deep")));
        }
        for part in parts {
            match part {
                Part::Text(text) => {
                    self.spend(text.len())?;
                    self.out.extend_from_slice(text);
                }
                Part::Print(pipe) => {
                    let shown = self.evaluate_pipe(pipe, dot)?.render()?;
                    self.out.extend(shown);
                }
                Part::Set(binding, pipe) => {
                    let item = self.evaluate_pipe(pipe, dot)?;
                    self.bind(binding, &[item])?;
                }
                Part::Branch(branch) => {
                    let outer = self.variables.len();
                    let flow = self.branch(branch, dot, depth + 1)?;
                    self.variables.truncate(outer);
                    if flow != Flow::Next {
                        return Ok(flow);
                    }
                }
                Part::Invoke(name, pipe) => {
                    self.use_template(name, pipe.as_ref(), dot, depth + 1)?
                }
                Part::Break => return Ok(Flow::Break),
                Part::Continue => return Ok(Flow::Continue),
            }
        }
        Ok(Flow::Next)
    }

    fn branch(
        &mut self,
        branch: &'a Branch,
        dot: &Item<'a>,
        depth: usize,
    ) -> Result<Flow, TemplateError> {
        let item = self.evaluate_pipe(&branch.pipe, dot)?;
        self.bind(&branch.binding, &[item.clone(), item.clone()])?;
        match (branch.keyword, &item) {
            (Keyword::If, _) if item.is_true() => self.run(&branch.then, dot, depth),
            (Keyword::With, _) if item.is_true() => self.run(&branch.then, &item, depth),
            (Keyword::Range, Item::Map(map)) if item.is_true() => {
                let pairs = sorted(map).into_iter();
                let iterations = pairs
                    .map(|(key, value)| [Item::Text(key.clone().into_bytes()), Item::of(value)]);
                self.repeat(branch, iterations, depth)
            }
            (Keyword::Range, Item::Number(count @ 1..)) => {
                self.repeat(branch, (0..*count).map(|n| [Item::Number(n), Item::Number(n)]), depth)
            }
            (Keyword::Range, Item::Text(_) | Item::Bool(_)) => {
                Err(invalid("range takes a map or a number: range .Service.Labels"))
            }
            _ => self.run(&branch.otherwise, dot, depth),
        }
    }

    /// Runs a `range` body once for each key and value.
    fn repeat(
        &mut self,
        branch: &'a Branch,
        iterations: impl Iterator<Item = [Item<'a>; 2]>,
        depth: usize,
    ) -> Result<Flow, TemplateError> {
        let outer = self.variables.len();
        for iteration in iterations {
            self.spend(0)?;
            self.variables.truncate(outer);
            self.bind(&branch.binding, &iteration)?;
            if self.run(&branch.then, &iteration[1], depth)? == Flow::Break {
                break;
            }
        }
        Ok(Flow::Next)
    }

    /// Invokes a named template, which cannot see its caller's variables.
    fn use_template(
        &mut self,
        name: &str,
        pipe: Option<&Pipe>,
        dot: &Item<'a>,
        depth: usize,
    ) -> Result<(), TemplateError> {
        self.spend(name.len())?;
        let parts = self.template.defined.get(name);
        let parts = parts.ok_or_else(|| invalid(format!("no template '{name}' is defined")))?;
        let given =
            pipe.map_or(Ok(Item::Text(Vec::new())), |pipe| self.evaluate_pipe(pipe, dot))?;
        let callers = std::mem::replace(&mut self.variables, vec![("", given.clone())]);
        self.run(parts, &given, depth)?;
        self.variables = callers;
        Ok(())
    }

    /// Binds items to names, aligned from the right.
    fn bind(&mut self, binding: &'a Binding, items: &[Item<'a>]) -> Result<(), TemplateError> {
        for (name, item) in binding.names.iter().rev().zip(items.iter().rev()) {
            if !binding.declares {
                *self.variable_mut(name)? = item.clone();
            } else if self.variables.len() < MAX_VARIABLES {
                self.variables.push((name, item.clone()));
            } else {
                return Err(invalid(format!(
                    "the template has more than {MAX_VARIABLES} variables"
                )));
            }
        }
        Ok(())
    }

    fn variable_mut(&mut self, name: &str) -> Result<&mut Item<'a>, TemplateError> {
        let found = self.variables.iter_mut().rfind(|(known, _)| *known == name);
        found
            .map(|(_, item)| item)
            .ok_or_else(|| invalid(format!("there is no variable ${name} here")))
    }

    fn evaluate_pipe(&mut self, pipe: &Pipe, dot: &Item<'a>) -> Result<Item<'a>, TemplateError> {
        let mut last = None;
        for command in &pipe.0 {
            last = Some(match &command[..] {
                [Term::Call(name), terms @ ..] => self.call(name, terms, last, dot)?,
                [term] if last.is_none() => self.evaluate_term(term, dot)?,
                _ => return Err(invalid("only a function can take arguments")),
            });
        }
        last.ok_or_else(|| invalid("the pipeline is empty"))
    }

    fn evaluate_term(&mut self, term: &Term, dot: &Item<'a>) -> Result<Item<'a>, TemplateError> {
        let item = match term {
            Term::Field(path) => dot.field(path)?,
            Term::Variable(name, path) => self.variable_mut(name)?.field(path)?,
            Term::Text(text) => Item::Text(text.clone()),
            Term::Number(number) => Item::Number(*number),
            Term::Bool(value) => Item::Bool(*value),
            Term::Call(name) => self.call(name, &[], None, dot)?,
            Term::Group(pipe, path) => self.evaluate_pipe(pipe, dot)?.field(path)?,
        };
        self.spend(item.size())?;
        Ok(item)
    }

    fn call(
        &mut self,
        name: &str,
        terms: &[Term],
        piped: Option<Item<'a>>,
        dot: &Item<'a>,
    ) -> Result<Item<'a>, TemplateError> {
        let mut args = Vec::new();
        for term in terms {
            let arg = self.evaluate_term(term, dot)?;
            // Short-circuit: the remaining arguments are not evaluated, so they cannot fail.
            if matches!((name, arg.is_true()), ("and", false) | ("or", true)) {
                return Ok(arg);
            }
            args.push(arg);
        }
        args.extend(piped);
        let item = match (name, &args[..]) {
            ("and" | "or", [.., last]) => last.clone(),
            ("env" | "config" | "secret", [Item::Text(key)]) => self.look_up(name, key)?,
            ("env" | "config" | "secret", _) => {
                return Err(invalid(format!("{name} takes one name: {name} \"x\"")));
            }
            _ => functions::call(name, &args)?,
        };
        self.spend(item.size())?;
        Ok(item)
    }

    fn look_up(&self, kind: &str, name: &[u8]) -> Result<Item<'a>, TemplateError> {
        let Some(lookup) = self.lookup else {
            return Err(invalid(format!(
                "'{kind}' is only available in configs and secrets with a template driver"
            )));
        };
        let name = String::from_utf8_lossy(name);
        let found = match kind {
            "env" => Some(lookup.env(&name).into_bytes()),
            "config" => lookup.config(&name),
            _ => lookup.secret(&name),
        };
        found.map(Item::Text).ok_or_else(|| {
            invalid(format!("{kind} target {name} not found: the service does not reference it"))
        })
    }
}
