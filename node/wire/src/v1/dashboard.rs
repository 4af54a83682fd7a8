//! The dashboard's sessions and plans, and the requests that a browser may make.

/// The page's path on the TLS API.
pub const DASHBOARD_PATH: &str = "/dashboard/";

responses! {
    /// A session, or a login link that is exchanged for one.
    pub struct SessionToken {
        pub token: String,
        pub expires: String,
    }

    /// The consequences of an action, in sentences whose wording may change.
    pub struct ActionPlan {
        /// The version to send with the action. A string, because it exceeds JavaScript's integers.
        pub version: String,
        pub steps: Vec<String>,
        pub warnings: Vec<String>,
    }
}

/// The kinds of request that the dashboard makes. Sessions and the proxy of `shoal dashboard` allow no others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DashboardRequest {
    Read,
    /// An action, or its plan.
    Action,
    SignIn,
    SignOut,
}

impl DashboardRequest {
    /// `path` has no query.
    pub fn classify(method: &str, path: &str) -> Option<Self> {
        let parts: Vec<&str> = path.split('/').collect();
        let own = match parts.as_slice() {
            ["", "services", _, "logs"] if method == "GET" => return Some(Self::Read),
            ["", "shoal", "v1", own @ ..] => own,
            _ => return None,
        };
        match (method, own) {
            (
                "GET",
                ["overview" | "load" | "events"]
                | ["explain" | "load", _]
                | ["members", _, "drain"],
            )
            | ("POST", ["plan"]) => Some(Self::Read),
            ("GET", ["services" | "members", _, "plan"])
            | ("POST", ["services", _, "scale" | "restart" | "rollback" | "promote"])
            | ("POST", ["members", _, "drain" | "activate"]) => Some(Self::Action),
            ("POST", ["session"]) => Some(Self::SignIn),
            ("DELETE", ["session"]) => Some(Self::SignOut),
            _ => None,
        }
    }
}
