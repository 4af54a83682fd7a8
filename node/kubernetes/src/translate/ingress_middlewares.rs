//! The annotations of ingress-nginx for redirects, authentication, rewrites and canaries, as middlewares.

use std::collections::BTreeMap;

use crate::names;

const NAMES: [&str; 23] = [
    "app-root",
    "auth-method",
    "auth-realm",
    "auth-response-headers",
    "auth-secret",
    "auth-secret-type",
    "auth-signin",
    "auth-signin-redirect-param",
    "auth-type",
    "auth-url",
    "canary-by-cookie",
    "canary-by-header",
    "canary-by-header-pattern",
    "canary-by-header-value",
    "canary-weight",
    "canary-weight-total",
    "permanent-redirect",
    "permanent-redirect-code",
    "rewrite-target",
    "temporal-redirect",
    "temporal-redirect-code",
    "upstream-vhost",
    "x-forwarded-prefix",
];
/// The first annotation has no effect without the second, which would leave a route open or give a canary all requests.
const DEPENDENCIES: [(&str, &str); 9] = [
    ("auth-type", "auth-secret"),
    ("auth-secret", "auth-type"),
    ("auth-signin", "auth-url"),
    ("auth-response-headers", "auth-url"),
    ("canary-weight", "canary"),
    ("canary-by-header", "canary"),
    ("canary-by-cookie", "canary"),
    ("canary-by-header-value", "canary-by-header"),
    ("canary-by-header-pattern", "canary-by-header"),
];

/// A middleware, in the terms of route labels.
pub(super) struct MiddlewareStep {
    /// The annotation to blame if the middleware is invalid.
    pub(super) annotation: &'static str,
    pub(super) kind: &'static str,
    pub(super) options: BTreeMap<&'static str, String>,
}

impl MiddlewareStep {
    pub(super) fn new(annotation: &'static str, kind: &'static str) -> Self {
        Self { annotation, kind, options: BTreeMap::new() }
    }

    pub(super) fn redirect(annotation: &'static str, to: &str, status: &str) -> Self {
        Self::new(annotation, "redirect").with("to", to).with("status", status)
    }

    /// Sets the option, unless the value is `None`.
    pub(super) fn with<'a>(
        mut self,
        option: &'static str,
        value: impl Into<Option<&'a str>>,
    ) -> Self {
        self.options.extend(value.into().map(|value| (option, value.to_owned())));
        self
    }
}

/// The values of these annotations, by their names without the prefix.
#[derive(Default)]
pub(super) struct MiddlewareAnnotations<'a>(BTreeMap<&'a str, &'a str>);

impl<'a> MiddlewareAnnotations<'a> {
    pub(super) fn knows(name: &str) -> bool {
        NAMES.contains(&name)
    }

    pub(super) fn insert(&mut self, name: &'a str, value: &'a str) -> Result<(), &'static str> {
        let value = value.trim();
        match name {
            "auth-url" | "auth-secret" if value.is_empty() => {
                Err("it is empty. Remove it if the route needs no authentication")
            }
            "auth-type" if value != "basic" => Err("it must be basic"),
            _ if value.is_empty() => Ok(()),
            "auth-secret-type" if !matches!(value, "auth-file" | "auth-map") => {
                Err("it must be auth-file or auth-map")
            }
            "app-root" if !value.starts_with('/') || value == "/" => {
                Err("it must be a path below /")
            }
            "upstream-vhost" | "x-forwarded-prefix" if value.contains('$') => {
                Err("it cannot have variables")
            }
            _ => match self.0.insert(name, value) {
                Some(other) if other != value => Err("it has another value under another prefix"),
                _ => Ok(()),
            },
        }
    }

    pub(super) fn get(&self, name: &str) -> Option<&'a str> {
        self.0.get(name).copied()
    }

    /// Returns the annotations that cannot work in this combination, each with the reason.
    pub(super) fn conflicts(&self, namespace: &str) -> Vec<(&'static str, String)> {
        let mut found = Vec::new();
        for (name, needed) in DEPENDENCIES {
            if self.get(name).is_some() && self.get(needed).is_none() {
                found.push((name, format!("it needs the annotation {needed}")));
            }
        }
        if self.secret(namespace).is_some_and(|name| !names::is_dns_name(name)) {
            found.push((
                "auth-secret",
                "it must name a Secret in the namespace of the Ingress".to_owned(),
            ));
        }
        found
    }

    fn secret(&self, namespace: &str) -> Option<&'a str> {
        let name = self.get("auth-secret")?;
        Some(name.strip_prefix(&format!("{namespace}/")).unwrap_or(name))
    }

    pub(super) fn redirect(&self) -> Option<MiddlewareStep> {
        [("temporal-redirect", "302"), ("permanent-redirect", "301")].into_iter().find_map(
            |(name, default)| {
                let status = self.get(&format!("{name}-code")).unwrap_or(default);
                Some(MiddlewareStep::redirect(name, self.get(name)?, status))
            },
        )
    }

    pub(super) fn basic_auth(&self, namespace: &str) -> Option<MiddlewareStep> {
        let document = names::document_of("Secret", namespace, self.secret(namespace)?);
        let is_map = self.get("auth-secret-type") == Some("auth-map");
        let step =
            MiddlewareStep::new("auth-secret", "passwordfile").with("document", document.as_str());
        Some(step.with("map", is_map.then_some("true")).with("realm", self.get("auth-realm")))
    }

    pub(super) fn external_auth(&self, host: &str) -> Option<MiddlewareStep> {
        // The rule's host stands in for the client's, so that a client cannot choose the authentication service. With a
        // wildcard or no host, the address is invalid.
        let mut address = self.get("auth-url")?.to_owned();
        if let Some((scheme, rest)) = address.split_once("://")
            && let Some(path) = ["$host", "$http_host", "$best_http_host"]
                .into_iter()
                .find_map(|name| rest.strip_prefix(name))
        {
            address = format!("{scheme}://{host}{path}");
        }
        let step = MiddlewareStep::new("auth-url", "authrequest")
            .with("address", address.as_str())
            .with("method", self.get("auth-method"))
            .with("authresponseheaders", self.get("auth-response-headers"));
        Some(step.with("signin", self.sign_in_url().as_deref()))
    }

    /// The sign-in page gets the URL to return to, unless the annotation passes one itself.
    fn sign_in_url(&self) -> Option<String> {
        let url = self.get("auth-signin")?;
        let parameter = format!("{}=", self.get("auth-signin-redirect-param").unwrap_or("rd"));
        if url.split(['?', '&']).any(|pair| pair.starts_with(&parameter)) {
            return Some(url.to_owned());
        }
        let separator = if url.contains('?') { '&' } else { '?' };
        Some(format!("{url}{separator}{parameter}$scheme://$http_host$escaped_request_uri"))
    }

    pub(super) fn headers(&self) -> impl Iterator<Item = MiddlewareStep> {
        [
            ("upstream-vhost", "customrequestheaders.host"),
            ("x-forwarded-prefix", "customrequestheaders.x-forwarded-prefix"),
        ]
        .into_iter()
        .filter_map(|(name, option)| {
            Some(MiddlewareStep::new(name, "headers").with(option, self.get(name)?))
        })
    }

    /// ingress-nginx ignores a target that is the rule's own path.
    pub(super) fn rewrite_target(&self, path: &str) -> Option<&'a str> {
        self.get("rewrite-target").filter(|target| *target != path)
    }

    pub(super) fn rewrite(&self, path: &str, pattern: &str) -> Option<MiddlewareStep> {
        let target = self.rewrite_target(path)?;
        // Otherwise a group could decide whether the result is a path or a redirect.
        let is_anchored = ["/", "http://", "https://", "$scheme://"]
            .iter()
            .any(|start| target.starts_with(start));
        let target = if is_anchored { target.to_owned() } else { format!("/{target}") };
        Some(
            MiddlewareStep::new("rewrite-target", "rewrite")
                .with("regex", pattern)
                .with("target", target.as_str()),
        )
    }

    pub(super) fn canary(&self) -> MiddlewareStep {
        MiddlewareStep::new("canary", "canary")
            .with("weight", self.get("canary-weight").unwrap_or("0"))
            .with("total", self.get("canary-weight-total"))
            .with("header", self.get("canary-by-header"))
            .with("headervalue", self.get("canary-by-header-value"))
            .with("headerregex", self.get("canary-by-header-pattern"))
            .with("cookie", self.get("canary-by-cookie"))
    }
}
