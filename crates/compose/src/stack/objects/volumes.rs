//! Converts the volumes that a file declares.

use cluster_model::validate::{self, VOLUME_SIZE_MIN};
use cluster_pb::types::v1 as pb;
use cluster_values::amount::bytes;
use cluster_values::protection::{PROTECTION_KEYS, ProtectionChange};
use cluster_wire::spec::volume_spec_from_pb;

use super::StackObjects;
use crate::ComposeError;
use crate::stack::field::{YamlField, unknown_key};
use crate::stack::{ExternalKind, StackNotice};

impl StackObjects<'_> {
    /// Returns the volume's name in the cluster, and the spec that creates the volume if it does not exist.
    pub fn register_volume(
        &mut self,
        key: &str,
        referrer: &YamlField<'_>,
        notices: &mut Vec<StackNotice>,
    ) -> Result<(String, Option<pb::VolumeSpec>), ComposeError> {
        let declared = self.require_declaration("volumes", key, referrer)?;
        let (name, is_external) = self.resolve_name(key, &declared)?;
        if is_external {
            self.add_external(ExternalKind::Volume, &name, &declared);
            return Ok((name, None));
        }
        let mut spec = self.default_volume_spec();
        let mut protection = ProtectionChange::default();
        for (key, field) in declared.entries()? {
            match key {
                "name" | "external" => {}
                "driver" if ["", "local"].contains(&field.text()?) => {}
                "driver" => {
                    return Err(field.error(format!(
                        "`{}` is a plugin of Docker; without `driver` the cluster keeps the volume, and \
                         `driver: local` mounts NFS and others by its `driver_opts`",
                        field.text()?
                    )));
                }
                "driver_opts" => {
                    for (key, field) in field.entries()? {
                        let value = field.text()?;
                        match (key, bytes(value)) {
                            ("size", Ok(size)) if size >= VOLUME_SIZE_MIN => spec.size_bytes = size,
                            // Docker volume plugins interpret a size without a unit as gigabytes. Read as bytes, such a
                            // size is below the minimum, so it is ignored with a notice.
                            ("size", _) => {
                                notices.push(field.notice(
                                    "not honoured: write the size with its unit, such as 10G",
                                ))
                            }
                            _ if ProtectionChange::is_protection_key(key) => {
                                protection
                                    .set(key, Some(value))
                                    .map_err(|error| field.error(error))?;
                            }
                            ("type" | "o" | "device", _) => {
                                spec.options.insert(key.to_owned(), value.to_owned());
                            }
                            _ => {
                                return Err(field.error(format!(
                                    "is unknown; use size, {}; or type, o and device, as for Docker's local driver",
                                    PROTECTION_KEYS.join(", ")
                                )));
                            }
                        }
                    }
                }
                "labels" => {
                    let labels = field.string_pairs()?.into_iter();
                    spec.labels.extend(labels.map(|(key, value)| (key, value.unwrap_or_default())));
                }
                _ => {
                    let keys = ["name", "external", "driver", "driver_opts", "labels"];
                    return Err(unknown_key(&field, &keys));
                }
            }
        }
        spec.protection = protection.for_new_volume();
        let is_bind = spec.options.get("o").is_some_and(|options| options.contains("bind"));
        let relative_bind_path =
            spec.options.get("device").filter(|path| is_bind && !path.starts_with('/'));
        if let Some(path) = relative_bind_path {
            return Err(declared.error(format!(
                "`{path}` is a directory beside this file, which nodes do not have; mount it at the service, as ./data:/data"
            )));
        }
        let checked = volume_spec_from_pb(spec.clone()).map_err(|error| error.to_string());
        let checked = checked.and_then(|spec| {
            validate::volume(&name, &spec.with_valid_size()).map_err(|invalid| invalid.to_string())
        });
        checked.map_err(|error| declared.error(error))?;
        if !protection.is_empty() {
            self.volume_protection.insert(name.clone(), protection);
        }
        Ok((name, Some(spec)))
    }

    pub fn default_volume_spec(&self) -> pb::VolumeSpec {
        pb::VolumeSpec { labels: [self.stack_label()].into(), ..Default::default() }
    }
}
