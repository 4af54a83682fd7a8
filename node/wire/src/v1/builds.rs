//! The choice of the host that builds, and the upload of an image that a client has built.

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct BuilderRequest {
    /// The name or id of the host that has to build. Without one, the node chooses.
    pub host: Option<String>,
    /// The client wants to build on its own engine.
    pub is_local: bool,
    /// The tags that the build produces.
    pub images: Vec<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BaseImageRequest {
    /// The image's name in a Dockerfile.
    pub name: String,
    /// Whether an image of that name on the build host comes before the node's.
    pub prefers_builder: bool,
    /// Whether the build has a login for the image's repository.
    pub has_login: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ImageOffer {
    /// The image's name in the Compose file.
    pub name: String,
    /// The text of the image's configuration.
    pub config: String,
}

responses! {
    pub struct BuilderChoice {
        /// `None` if the client builds on its own engine, and uploads the images.
        pub host: Option<BuildHost>,
        /// The other hosts that have one of the tags.
        pub tagged: Vec<BuildHost>,
        /// Whether the caller may move tags on the hosts.
        pub may_tag: bool,
    }

    pub struct BuildHost {
        pub id: String,
        pub name: String,
        pub is_me: bool,
    }

    pub struct ImageUpload {
        /// The digest to which specs pin the image. `None` while layers are missing.
        pub id: Option<String>,
        /// The layers that the client has to send, by the digests of their uncompressed content.
        pub missing: Vec<String>,
    }
}
