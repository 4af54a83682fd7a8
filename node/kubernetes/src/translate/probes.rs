//! The probes and hooks of a container.

use membership::time::Millis;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use shoal_model::spec::composition::{self, Documents, Environment};
use shoal_model::spec::lifecycle::{Action, Lifecycle, Probe, Source, Variable};
use shoal_model::spec::pod::Role;

use super::container::Container;
use super::port_number;
use crate::failure::Findings;
use crate::manifest::{Handler, IntOrString, Request, unsigned};

/// The core's limit on each duration.
const MAX_SECONDS: u32 = 3_600;
const MAX_THRESHOLD: u32 = 100_000;
/// How much variables may add to a command.
const MAX_EXPANSION_BYTES: usize = 16 * 1024;

impl Container<'_> {
    pub(super) fn probes_and_hooks(&self, findings: &mut Findings) -> Lifecycle {
        let mut translate = |field: &str, handler: &Option<Handler>| {
            let path = format!("{}.{field}", self.path);
            let mut probe = self.probe(&path, handler.as_ref()?, findings)?;
            if field.ends_with("Probe")
                && let Action::Exec(command) = &mut probe.action
                && let Err(reason) = self.expand(command)
            {
                findings.refuse(&format!("{path}.exec.command"), &reason);
            }
            Some(probe)
        };
        let hooks = &self.spec.lifecycle;
        Lifecycle {
            startup: translate("startupProbe", &self.spec.startup_probe),
            readiness: translate("readinessProbe", &self.spec.readiness_probe),
            liveness: translate("livenessProbe", &self.spec.liveness_probe),
            post_start: translate("lifecycle.postStart", &hooks.post_start).map(|hook| hook.action),
            pre_stop: translate("lifecycle.preStop", &hooks.pre_stop).map(|hook| hook.action),
            ..Lifecycle::default()
        }
    }

    /// Replaces `$(NAME)` as the kubelet does for probes, but not for hooks: with the `value` in the manifest.
    fn expand(&self, command: &mut [String]) -> Result<(), String> {
        let variables = self.spec.env.iter().map(|variable| Variable::One {
            name: variable.name.clone(),
            source: Source::Literal(variable.value.clone()),
        });
        let container =
            composition::Container { variables: variables.collect(), ..Default::default() };
        let environment = Environment::of(&container, &Documents::new())?;
        let mut added = 0;
        for word in command {
            let expanded = environment.expand(word)?;
            added += expanded.len().saturating_sub(word.len());
            if added > MAX_EXPANSION_BYTES {
                return Err(format!("variables may add at most {MAX_EXPANSION_BYTES} bytes"));
            }
            *word = expanded;
        }
        Ok(())
    }

    fn probe(&self, path: &str, handler: &Handler, findings: &mut Findings) -> Option<Probe> {
        if self.role == Role::Init {
            findings
                .refuse(path, "may not be set for init containers without restartPolicy=Always");
        }
        let action = self.action(path, handler, findings);
        let mut bounded = |field: &str, value: i64, max: u32| {
            if !(0..=max.into()).contains(&value) {
                let reason = format!("must be from 0 to {max}");
                findings.invalid(&format!("{path}.{field}"), value, &reason);
            }
            u32::try_from(value).unwrap_or(0)
        };
        let mut seconds =
            |field, value| Millis::from_secs(bounded(field, value, MAX_SECONDS).into());
        Some(Probe {
            delay: seconds("initialDelaySeconds", handler.initial_delay_seconds),
            period: seconds("periodSeconds", handler.period_seconds),
            timeout: seconds("timeoutSeconds", handler.timeout_seconds),
            failures: bounded("failureThreshold", handler.failure_threshold, MAX_THRESHOLD),
            successes: bounded("successThreshold", handler.success_threshold, MAX_THRESHOLD),
            action: action?,
        })
    }

    fn action(&self, path: &str, handler: &Handler, findings: &mut Findings) -> Option<Action> {
        let mut port = |kind, request| self.port(&format!("{path}.{kind}.port"), request, findings);
        let Handler { exec, http_get, tcp_socket, grpc, sleep, .. } = handler;
        Some(match (exec, http_get, tcp_socket, grpc, sleep) {
            (Some(exec), None, None, None, None) => Action::Exec(exec.command.clone()),
            (None, Some(http), None, None, None) => {
                let headers = http.http_headers.iter().cloned();
                Action::Http {
                    is_tls: http.scheme == "HTTPS",
                    // A `Host` header stays among the others, because its spelling is stored.
                    host: None,
                    port: port("httpGet", http)?,
                    path: format!("/{}", escape(&http.path)),
                    headers: headers.map(|header| (header.name, header.value)).collect(),
                }
            }
            (None, None, Some(tcp), None, None) => Action::Tcp { port: port("tcpSocket", tcp)? },
            (None, None, None, Some(grpc), None) => {
                Action::Grpc { port: port("grpc", grpc)?, service: grpc.service.clone() }
            }
            (None, None, None, None, Some(sleep)) => {
                let seconds = unsigned(sleep.seconds).unwrap_or(0).min(MAX_SECONDS.into());
                Action::Sleep(Millis::from_secs(seconds))
            }
            _ => {
                findings.refuse(path, "must specify exactly one handler type");
                return None;
            }
        })
    }

    fn port(&self, path: &str, request: &Request, findings: &mut Findings) -> Option<u16> {
        let name = match request.port.as_ref()? {
            IntOrString::Int(number) => return Some(port_number(path, *number, findings)),
            IntOrString::String(name) => name,
        };
        let named = self.spec.ports.iter().find(|port| port.name.as_ref() == Some(name));
        let number =
            named.map(|port| port.container_port).or(name.parse::<u16>().ok().map(i64::from));
        if number.is_none() {
            findings.invalid(path, name.as_str(), "the container has no port of this name");
        }
        Some(port_number(path, number?, findings))
    }
}

/// Returns a URL's path without its leading slash.
fn escape(path: &str) -> String {
    const NOT_GRAPHIC: &AsciiSet = &CONTROLS.add(b' ');
    utf8_percent_encode(path.strip_prefix('/').unwrap_or(path), NOT_GRAPHIC).to_string()
}
