//! Converts Docker's mounts to ours, with the same semantics as `clusterctl stack deploy`.

use cluster_input::quote::excerpt;
use cluster_model::validate::VOLUME_SIZE_MIN;
use cluster_pb::types::v1 as pb;
use cluster_pb::types::v1::mount::Kind;
use cluster_values::amount::bytes;
use cluster_values::mount::{DOCKER_SOCKETS, slug};
use cluster_values::protection::{PROTECTION_KEYS, ProtectionChange};

use super::{SpecConverter, parse_choice, reject};
use crate::error::DockerError;
use crate::spec::types::*;

impl SpecConverter<'_> {
    pub(super) fn add_mount(
        &mut self,
        field: &str,
        sent: &Mount,
        container: &mut pb::ContainerSpec,
    ) -> Result<(), DockerError> {
        let kinds = [("bind", Kind::Bind), ("volume", Kind::Volume), ("tmpfs", Kind::Tmpfs)];
        let kind = parse_choice(&format!("{field}.Type"), &sent.kind, &kinds)?;
        if kind == Kind::Volume && sent.source.contains("{{") {
            let problem =
                "takes no placeholders; name one volume, in which each slot has data of its own";
            return reject(&format!("{field}.Source"), problem);
        }
        if sent.target.contains("{{") {
            return reject(
                &format!("{field}.Target"),
                "takes no placeholders; write the path as it is",
            );
        }
        let (source, target, read_only) =
            (sent.source.clone(), sent.target.clone(), sent.read_only);
        let mut mount =
            pb::Mount { kind: kind.into(), source, target, read_only, ..Default::default() };
        let options = container.options.get_or_insert_default();
        match kind {
            Kind::Bind if DOCKER_SOCKETS.contains(&sent.source.as_str()) => {
                let socket = pb::DockerSocket { target: mount.target, read_only };
                return match options.docker_socket.replace(socket) {
                    None => Ok(()),
                    Some(_) => reject(field, "is a second Docker socket; leave one out"),
                };
            }
            Kind::Bind | Kind::Unspecified => {
                sent.bind_options
                    .iter()
                    .for_each(|bind| self.apply_bind_options(field, bind, &mut mount));
            }
            Kind::Volume => {
                if mount.source.is_empty() {
                    // An anonymous volume gets a generated name. The separator `..` prevents collisions with other
                    // volume names.
                    mount.source = format!("{}..{}", self.service_name, slug(&mount.target));
                }
                sent.volume_options
                    .iter()
                    .try_for_each(|config| self.apply_volume_options(field, config, &mut mount))?;
            }
            Kind::Tmpfs => {
                let tmpfs_options = sent.tmpfs_options.clone().unwrap_or_default();
                // `pb::Mount` only has a field for the size, so other options need a `pb::TmpfsMount`.
                if tmpfs_options.mode != 0 || !tmpfs_options.options.is_empty() {
                    options.tmpfs.push(to_tmpfs_mount(sent, &tmpfs_options));
                    return Ok(());
                }
                (mount.source, mount.size_bytes) = (String::new(), tmpfs_options.size_bytes);
            }
        }
        container.mounts.push(mount);
        Ok(())
    }

    fn apply_bind_options(&mut self, field: &str, bind: &BindOptions, mount: &mut pb::Mount) {
        mount.make_source = bind.create_mountpoint;
        if !["", "private", "rprivate"].contains(&bind.propagation.as_str()) {
            let reason = "later mounts on the node do not propagate to running containers";
            self.warn_ignored(&format!("{field}.BindOptions.Propagation"), reason);
        }
        for (name, is_set) in [
            ("NonRecursive", bind.non_recursive),
            ("ReadOnlyNonRecursive", bind.read_only_non_recursive),
            ("ReadOnlyForceRecursive", bind.read_only_force_recursive),
        ] {
            if is_set {
                self.warn_ignored(
                    &format!("{field}.BindOptions.{name}"),
                    "mounts below the source come with it",
                );
            }
        }
    }

    fn apply_volume_options(
        &mut self,
        field: &str,
        sent: &VolumeOptions,
        mount: &mut pb::Mount,
    ) -> Result<(), DockerError> {
        mount.no_copy = sent.no_copy;
        sent.subpath.trim_matches('/').clone_into(&mut mount.subpath);
        let field = format!("{field}.VolumeOptions.DriverConfig");
        let Driver { name, options } = sent.driver_config.clone().unwrap_or_default();
        if !["", "local"].contains(&name.as_str()) {
            let problem = format!(
                "`{}` is a plugin of Docker; without a driver the cluster keeps the volume, and `local` mounts NFS and \
                 others by its options",
                excerpt(&name)
            );
            return reject(&field, problem);
        }
        let mut volume = pb::VolumeSpec { labels: sent.labels.clone(), ..Default::default() };
        // The protection options configure the volume's replication and backups.
        let mut protection = ProtectionChange::default();
        for (key, value) in options {
            match (key.as_str(), bytes(&value)) {
                ("size", Ok(size)) if size >= VOLUME_SIZE_MIN => volume.size_bytes = size,
                // A small number was probably meant in gigabytes, which Docker's volume plugins use as their unit.
                ("size", _) => self.warn_ignored(
                    &format!("{field}.Options.size"),
                    "write it with its unit, such as 10G",
                ),
                ("per", _) => volume.per = value,
                ("type" | "o" | "device", _) => drop(volume.options.insert(key, value)),
                _ if ProtectionChange::is_protection_key(&key) => {
                    protection
                        .set(&key, Some(&value))
                        .or_else(|problem| reject(&field, problem))?;
                }
                _ => {
                    let supported =
                        format!("type, o, device, per, size, {}", PROTECTION_KEYS.join(", "));
                    return reject(
                        &field,
                        format!("the option `{}` is unknown; use {supported}", excerpt(&key)),
                    );
                }
            }
        }
        volume.protection = protection.for_new_volume();
        mount.volume = non_empty(volume);
        Ok(())
    }
}

fn to_tmpfs_mount(mount: &Mount, tmpfs_options: &TmpfsOptions) -> pb::TmpfsMount {
    let basic_options = [
        non_empty(tmpfs_options.mode).map(|mode| format!("mode={mode:o}")),
        non_empty(tmpfs_options.size_bytes).map(|size| format!("size={size}")),
        mount.read_only.then(|| "ro".to_owned()),
    ];
    let options = basic_options
        .into_iter()
        .flatten()
        .chain(tmpfs_options.options.iter().map(|option| option.join("=")));
    pb::TmpfsMount { target: mount.target.clone(), options: options.collect() }
}
