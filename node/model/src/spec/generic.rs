//! Generic resources that each task of a service reserves: `--generic-resource gpu=1`.

use placement::generic::Amounts;
use serde_json::Value;

use super::{SpecError, invalid};

/// Parses the generic resource reservations of a task template.
pub(crate) fn reserved(resources: &[Value]) -> Result<Amounts, SpecError> {
    let mut amounts = Amounts::new();
    for resource in resources {
        let (counted, named) = (&resource["DiscreteResourceSpec"], &resource["NamedResourceSpec"]);
        let (kind, count) = match (counted["Kind"].as_str(), named["Kind"].as_str()) {
            // Go clients omit a zero value.
            (Some(kind), _) if counted["Value"].is_null() => (kind.to_owned(), Some(0)),
            (Some(kind), _) => (kind.to_owned(), counted["Value"].as_u64()),
            // As in Swarm, a named resource cannot be requested. Map it to a kind that no host has.
            (None, Some(kind)) => {
                (format!("{kind}={}", named["Value"].as_str().unwrap_or_default()), Some(1))
            }
            (None, None) => (String::new(), None),
        };
        let Some(count) = count.filter(|_| !kind.is_empty()) else {
            return Err(invalid(format!(
                "invalid generic resource {resource}: expected a kind and a count, as in gpu=1"
            )));
        };
        let sum = amounts.entry(kind).or_default();
        *sum = sum.saturating_add(count);
    }
    amounts.retain(|_, count| *count > 0);
    Ok(amounts)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn amounts_are_summed_and_must_not_be_negative() {
        let read = |values: &[Value]| {
            let all: Vec<Value> = values
                .iter()
                .map(|n| json!({"DiscreteResourceSpec": {"Kind": "gpu", "Value": n}}))
                .collect();
            reserved(&all)
        };
        assert_eq!(read(&[json!(1), json!(2)]), Ok([("gpu".to_owned(), 3)].into()));
        assert_eq!(read(&[json!(0), Value::Null]), Ok(Amounts::new()));
        assert!(read(&[json!(-1)]).unwrap_err().to_string().contains("as in gpu=1"));
    }
}
