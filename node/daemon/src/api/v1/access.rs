//! The bodies about revoked and pending hosts.

responses! {
    /// `GET /trust`.
    pub struct Trust {
        pub rotations: usize,
        pub revoked: Vec<Host>,
        pub pending: Vec<Host>,
        /// The members that lack a rotation or an approval that the responding node has, or did not respond.
        pub unconfirmed: Vec<Host>,
    }

    pub struct Host {
        pub id: String,
        pub name: String,
    }
}
