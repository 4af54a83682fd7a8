//! The limits on a process's arguments and variables. A task that exceeds them could never start.

use membership::record::MAX_BODY_BYTES;

use crate::spec::schema::ContainerSpec;

/// Linux refuses a longer argument or `NAME=VALUE`: `MAX_ARG_STRLEN` is 128 KiB, with the final zero byte.
pub const MAX_STRING_BYTES: usize = 128 * 1024 - 1;

/// # Errors
/// Names the variable or argument that is too long, or the largest variable if they do not fit into a record together. The
/// message never quotes a value.
pub fn check(container: &ContainerSpec) -> Result<(), String> {
    if let Some(largest) = container.env.iter().max_by_key(|variable| variable.len()) {
        let (name, bytes) = (largest.split('=').next().unwrap_or_default(), largest.len());
        check_length(&format!("the variable {name:.80}"), bytes)?;
        let (count, total) =
            (container.env.len(), container.env.iter().map(String::len).sum::<usize>());
        if total > MAX_BODY_BYTES {
            return Err(format!(
                "its {count} variables have {total} bytes, and a whole service may have {MAX_BODY_BYTES}. The largest is {name:.80}, with {bytes}. Move large values into secrets or configs"
            ));
        }
    }
    let mut command = container.command.iter().chain(&container.args);
    command.try_for_each(|word| check_length("an argument of the command", word.len()))?;
    let mut probe = container.healthcheck.iter().flat_map(|check| &check.test);
    probe.try_for_each(|word| check_length("an argument of the health check", word.len()))
}

/// # Errors
/// Linux does not pass a string of this length to a process.
pub fn check_length(subject: &str, bytes: usize) -> Result<(), String> {
    if bytes > MAX_STRING_BYTES {
        return Err(format!(
            "{subject} has {bytes} bytes, and Linux allows {MAX_STRING_BYTES}. Pass the value in a file, as a secret or a config"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_variables(count: usize, bytes: usize) -> Result<(), String> {
        let env = vec![format!("KEY={}", "x".repeat(bytes - "KEY=".len())); count];
        check(&ContainerSpec { env, ..ContainerSpec::default() })
    }

    #[test]
    fn the_longest_variable_that_linux_takes_is_accepted() {
        assert_eq!(with_variables(1, 131_071), Ok(()));
        assert!(with_variables(1, 131_072).unwrap_err().starts_with("the variable KEY has 131072"));
        assert!(
            with_variables(40, 50_000).unwrap_err().starts_with("its 40 variables have 2000000")
        );
        let args = vec!["x".repeat(131_072)];
        assert!(check(&ContainerSpec { args, ..ContainerSpec::default() }).is_err());
    }
}
