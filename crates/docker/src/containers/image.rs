//! Merges the settings of a container with those of its image, as the worker does when it creates the container.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use cluster_pb::control::v1::ImageConfig;
use cluster_values::stack::exposed_ports;

use super::{Container, protocol};

static UNKNOWN: LazyLock<ImageConfig> = LazyLock::new(Default::default);

impl<'a> Container<'a> {
    /// Returns the name under which the worker has the image.
    pub fn image_reference(&self) -> String {
        match &self.options.image_digest {
            Some(digest) if !self.spec.image.contains('@') => {
                format!("{}@{digest}", self.spec.image)
            }
            _ => self.spec.image.clone(),
        }
    }

    /// Identifies the image's content. A tag without a digest may mean another image in each revision.
    pub fn image_key(&self) -> String {
        let named = self.spec.image.split_once('@').map(|(_, digest)| digest);
        match named.or(self.options.image_digest.as_deref()) {
            Some(digest) => digest.to_owned(),
            None => format!("{}/{}", self.task.service_id, self.task.revision),
        }
    }

    /// The result is empty unless the objects come from [`crate::call::Call::with_images`].
    pub fn image(&self) -> &'a ImageConfig {
        self.objects.image_configs.get(&self.image_key()).map_or(&UNKNOWN, |config| config)
    }

    pub fn entrypoint(&self) -> &'a [String] {
        if self.spec.entrypoint.is_empty() {
            &self.image().entrypoint
        } else {
            &self.spec.entrypoint
        }
    }

    /// A container with its own entrypoint does not get the image's arguments.
    pub fn args(&self) -> &'a [String] {
        let uses_image = self.spec.entrypoint.is_empty() && self.spec.args.is_empty();
        if uses_image { &self.image().cmd } else { &self.spec.args }
    }

    pub fn environment(&self) -> impl Iterator<Item = String> {
        let is_inherited = |variable: &&String| {
            self.spec.env.iter().all(|own| own.split('=').next() != variable.split('=').next())
        };
        let own = self.spec.env.iter().map(|variable| self.filled(variable));
        own.chain(self.image().env.iter().filter(is_inherited).cloned())
    }

    /// Returns the numbers and protocols of the ports that the image or the Compose file only exposes.
    pub fn unpublished_ports(&self) -> BTreeSet<(u32, &'a str)> {
        let spec = self.service.and_then(|service| service.spec.as_ref());
        let mut ports = exposed_ports(&self.image().exposed_ports, spec);
        for port in self.ports() {
            ports.remove(&(port.target, protocol(port)));
        }
        ports
    }
}
