//! Generic resources that each task of a service reserves: `--generic-resource gpu=1`.

use placement::generic::Amounts;
use serde_json::Value;

use super::{SpecError, wrong};

/// Of a task's template.
pub(crate) fn reserved(task: &Value) -> Result<Amounts, SpecError> {
    let mut amounts = Amounts::new();
    for one in
        task["Resources"]["Reservations"]["GenericResources"].as_array().into_iter().flatten()
    {
        let (counted, named) = (&one["DiscreteResourceSpec"], &one["NamedResourceSpec"]);
        let (kind, count) = match (counted["Kind"].as_str(), named["Kind"].as_str()) {
            // Go's clients leave a zero out.
            (Some(kind), _) if counted["Value"].is_null() => (kind.to_owned(), Some(0)),
            (Some(kind), _) => (kind.to_owned(), counted["Value"].as_u64()),
            // As in Swarm a piece cannot be asked for by its name: this is a kind that no host has.
            (None, Some(kind)) => {
                (format!("{kind}={}", named["Value"].as_str().unwrap_or_default()), Some(1))
            }
            (None, None) => (String::new(), None),
        };
        let Some(count) = count.filter(|_| !kind.is_empty()) else {
            return Err(wrong(format!(
                "invalid generic resource {one}: expected a kind and how many of it, as in gpu=1"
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
    fn amounts_add_up_and_none_is_below_zero() {
        let read = |values: &[Value]| {
            let all: Vec<Value> = values
                .iter()
                .map(|n| json!({"DiscreteResourceSpec": {"Kind": "gpu", "Value": n}}))
                .collect();
            reserved(&json!({"Resources": {"Reservations": {"GenericResources": all}}}))
        };
        assert_eq!(read(&[json!(1), json!(2)]), Ok([("gpu".to_owned(), 3)].into()));
        assert_eq!(read(&[json!(0), Value::Null]), Ok(Amounts::new()));
        assert!(read(&[json!(-1)]).unwrap_err().to_string().contains("as in gpu=1"));
    }
}
