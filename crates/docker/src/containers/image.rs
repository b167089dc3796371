//! Merges the settings of a container with the defaults from its image, as the worker does when it creates the
//! container.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use cluster_pb::control::v1::ImageConfig;
use cluster_values::stack::exposed_ports;

use super::{TaskContainer, protocol_name};

static EMPTY_CONFIG: LazyLock<ImageConfig> = LazyLock::new(Default::default);

impl<'a> TaskContainer<'a> {
    /// Returns the reference under which the worker stores the image.
    pub fn image_reference(&self) -> String {
        match &self.options.image_digest {
            Some(digest) if !self.spec.image.contains('@') => {
                format!("{}@{digest}", self.spec.image)
            }
            _ => self.spec.image.clone(),
        }
    }

    /// Returns a cache key for the image's content. A tag without a digest may refer to a different image in each
    /// revision of the service.
    pub fn image_cache_key(&self) -> String {
        let digest_in_name = self.spec.image.split_once('@').map(|(_, digest)| digest);
        match digest_in_name.or(self.options.image_digest.as_deref()) {
            Some(digest) => digest.to_owned(),
            None => format!("{}/{}", self.task.service_id, self.task.revision),
        }
    }

    /// Returns the image's configuration, which is empty unless the snapshot comes from
    /// [`crate::context::RequestContext::with_image_configs`].
    pub fn image_config(&self) -> &'a ImageConfig {
        self.objects
            .image_configs
            .get(&self.image_cache_key())
            .map_or(&EMPTY_CONFIG, |config| config)
    }

    pub fn entrypoint(&self) -> &'a [String] {
        if self.spec.entrypoint.is_empty() {
            &self.image_config().entrypoint
        } else {
            &self.spec.entrypoint
        }
    }

    /// Returns the arguments. A container with its own entrypoint does not inherit the image's arguments.
    pub fn args(&self) -> &'a [String] {
        let uses_image = self.spec.entrypoint.is_empty() && self.spec.args.is_empty();
        if uses_image { &self.image_config().cmd } else { &self.spec.args }
    }

    pub fn environment(&self) -> impl Iterator<Item = String> {
        let is_inherited = |variable: &&String| {
            self.spec
                .env
                .iter()
                .all(|overriding| overriding.split('=').next() != variable.split('=').next())
        };
        let spec_env = self.spec.env.iter().map(|variable| self.expand_template(variable));
        spec_env.chain(self.image_config().env.iter().filter(is_inherited).cloned())
    }

    /// Returns the number and protocol of each port that the image or the Compose file exposes but that is not
    /// published.
    pub fn unpublished_ports(&self) -> BTreeSet<(u32, &'a str)> {
        let service_spec = self.service.and_then(|service| service.spec.as_ref());
        let mut ports = exposed_ports(&self.image_config().exposed_ports, service_spec);
        for port in self.ports() {
            ports.remove(&(port.target, protocol_name(port)));
        }
        ports
    }
}
