//! Finds the base image of a build among the hosts, if no registry has it.

use shoal_core::images::ImageDigest;
use shoal_core::images::resolve::resolve_digest;

use super::Images;
use super::engine::{has_unknown_origin, inspect, was_pulled};

impl Images {
    /// Returns the image that the host `builder` must fetch to build on `name`, or `None` if it has that image or can pull it.
    ///
    /// This host's image comes first, because Compose would use it. With `prefers_builder`, that of the builder does. With
    /// `has_login`, the builder can reach a private registry, which comes before the other hosts.
    ///
    /// # Errors
    /// The engine fails, or only other hosts have the name, and disagree on its content.
    pub async fn find_base(
        &self,
        name: &str,
        builder: &str,
        prefers_builder: bool,
        has_login: bool,
    ) -> Result<Option<ImageDigest>, String> {
        let own = inspect(&self.engine.client, name).await?;
        if let Some(image) = &own
            && (builder == self.host_name || was_pulled(image, name))
        {
            return Ok(None);
        }
        let others =
            Vec::from_iter(self.remote_images(name).await.into_iter().map(|one| one.meaning));
        let on_builder = others.iter().find(|one| one.host == builder).map(|one| one.content);
        let Some(image) = own else {
            let is_needless = others.is_empty()
                || has_login
                || on_builder.is_some()
                || self.was_pulled_by_a_member(name).await
                || self.is_public(name).await;
            return if is_needless { Ok(None) } else { resolve_digest(name, &others) };
        };
        let digest = image["Id"].as_str().unwrap_or_default();
        let id = digest
            .parse()
            .map_err(|_| format!("the engine reports an invalid image ID: {digest}"))?;
        // A registry may have the name with a stranger's content.
        let is_needless = on_builder.is_some() && (prefers_builder || on_builder == Some(id))
            || has_unknown_origin(&image) && self.is_public(&format!("{name}@{digest}")).await;
        Ok(if is_needless { None } else { Some(id) })
    }
}
