//! Generic resources that each task of a service reserves: `--generic-resource gpu=1`.

use placement::generic::Amounts;

use super::schema::GenericResource;
use super::{SpecError, invalid};

/// Parses the generic resource reservations of a task template.
pub(crate) fn reserved(resources: &[GenericResource]) -> Result<Amounts, SpecError> {
    let mut amounts = Amounts::new();
    for resource in resources {
        let (kind, count) = match (&resource.discrete_resource_spec, &resource.named_resource_spec)
        {
            (Some(counted), _) => (counted.kind.clone(), counted.value),
            // As in Swarm, a named resource cannot be requested. Map it to a kind that no host has.
            (None, Some(named)) => (format!("{}={}", named.kind, named.value), 1),
            (None, None) => (String::new(), 0),
        };
        if kind.is_empty() || count < 0 {
            return Err(invalid(format!(
                "invalid generic resource '{kind}={count}': expected a kind and a count, as in gpu=1"
            )));
        }
        let sum = amounts.entry(kind).or_default();
        *sum = sum.saturating_add_signed(count);
    }
    amounts.retain(|_, count| *count > 0);
    Ok(amounts)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::reader::read_lenient;
    use serde_json::{Value, json};

    #[test]
    fn amounts_are_summed_and_must_not_be_negative() {
        let read = |values: &[Value]| {
            let all: Value = values
                .iter()
                .map(|n| json!({"DiscreteResourceSpec": {"Kind": "gpu", "Value": n}}))
                .collect();
            reserved(&read_lenient::<Vec<_>>(&all))
        };
        assert_eq!(read(&[json!(1), json!(2)]), Ok([("gpu".to_owned(), 3)].into()));
        assert_eq!(read(&[json!(0), Value::Null]), Ok(Amounts::new()));
        assert!(read(&[json!(-1)]).unwrap_err().to_string().contains("as in gpu=1"));
    }
}
