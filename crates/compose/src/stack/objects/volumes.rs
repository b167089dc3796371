//! The volumes that a file declares.

use cluster_model::validate::{self, VOLUME_SIZE_MIN};
use cluster_pb::types::v1 as pb;
use cluster_values::amount::bytes;
use cluster_values::protection::{KEYS, ProtectionChange};
use cluster_wire::spec::volume_spec_from_pb;

use super::Objects;
use crate::Problem;
use crate::stack::part::{Part, unknown};
use crate::stack::{ExternalKind, Notice};

impl Objects<'_> {
    /// The name of a volume, and the spec to create it with if it does not exist.
    pub fn volume(
        &mut self,
        key: &str,
        user: &Part<'_>,
        notices: &mut Vec<Notice>,
    ) -> Result<(String, Option<pb::VolumeSpec>), Problem> {
        let declared = self.needed("volumes", key, user)?;
        let (name, is_external) = self.name_of(key, &declared)?;
        if is_external {
            self.external(ExternalKind::Volume, &name, &declared);
            return Ok((name, None));
        }
        let mut spec = self.own_volume();
        let mut protection = ProtectionChange::default();
        for (key, part) in declared.entries()? {
            match key {
                "name" | "external" => {}
                "driver" if ["", "local"].contains(&part.text()?) => {}
                "driver" => {
                    return Err(part.refuse(format!(
                        "`{}` is a plugin of Docker; without `driver` the cluster keeps the volume, and \
                         `driver: local` mounts NFS and others by its `driver_opts`",
                        part.text()?
                    )));
                }
                "driver_opts" => {
                    for (key, part) in part.entries()? {
                        let value = part.text()?;
                        match (key, bytes(value)) {
                            ("size", Ok(size)) if size >= VOLUME_SIZE_MIN => spec.size_bytes = size,
                            // Plugins of Docker count in gigabytes.
                            ("size", _) => {
                                notices.push(part.notice(
                                    "not honoured: write the size with its unit, such as 10G",
                                ))
                            }
                            _ if ProtectionChange::has_key(key) => {
                                protection.set(key, Some(value)).map_err(|why| part.refuse(why))?;
                            }
                            ("type" | "o" | "device", _) => {
                                spec.options.insert(key.to_owned(), value.to_owned());
                            }
                            _ => {
                                return Err(part.refuse(format!(
                                    "is unknown; use size, {}; or type, o and device, as for Docker's local driver",
                                    KEYS.join(", ")
                                )));
                            }
                        }
                    }
                }
                "labels" => {
                    let labels = part.pairs()?.into_iter();
                    spec.labels.extend(labels.map(|(key, value)| (key, value.unwrap_or_default())));
                }
                _ => {
                    let keys = ["name", "external", "driver", "driver_opts", "labels"];
                    return Err(unknown(&part, &keys));
                }
            }
        }
        spec.protection = protection.of_new_volume();
        let is_bound = spec.options.get("o").is_some_and(|options| options.contains("bind"));
        let device = spec.options.get("device").filter(|path| is_bound && !path.starts_with('/'));
        if let Some(path) = device {
            return Err(declared.refuse(format!(
                "`{path}` is a folder beside this file, which nodes do not have; mount it at the service, as ./data:/data"
            )));
        }
        let checked = volume_spec_from_pb(spec.clone()).map_err(|error| error.to_string());
        let checked = checked.and_then(|spec| {
            validate::volume(&name, &spec.with_size()).map_err(|invalid| invalid.to_string())
        });
        checked.map_err(|problem| declared.refuse(problem))?;
        if !protection.is_empty() {
            self.protection.insert(name.clone(), protection);
        }
        Ok((name, Some(spec)))
    }

    pub fn own_volume(&self) -> pb::VolumeSpec {
        pb::VolumeSpec { labels: [self.label()].into(), ..Default::default() }
    }
}
