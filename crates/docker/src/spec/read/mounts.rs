//! Docker's mounts as ours, with the meaning that they have in `clusterctl stack deploy`.

use cluster_input::quote::shown;
use cluster_model::validate::VOLUME_SIZE_MIN;
use cluster_pb::types::v1 as pb;
use cluster_pb::types::v1::mount::Kind;
use cluster_values::amount::bytes;
use cluster_values::mount::{DOCKER_SOCKETS, slug};
use cluster_values::protection::{KEYS, ProtectionChange};

use super::{Reader, one_of, refuse};
use crate::error::Error;
use crate::spec::types::*;

impl Reader<'_> {
    pub(super) fn mount(
        &mut self,
        field: &str,
        sent: &Mount,
        container: &mut pb::ContainerSpec,
    ) -> Result<(), Error> {
        let kinds = [("bind", Kind::Bind), ("volume", Kind::Volume), ("tmpfs", Kind::Tmpfs)];
        let kind = one_of(&format!("{field}.Type"), &sent.kind, &kinds)?;
        if kind == Kind::Volume && sent.source.contains("{{") {
            let problem =
                "takes no placeholders; name one volume, in which each slot has data of its own";
            return refuse(&format!("{field}.Source"), problem);
        }
        if sent.target.contains("{{") {
            return refuse(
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
                    Some(_) => refuse(field, "is a second Docker socket; leave one out"),
                };
            }
            Kind::Bind | Kind::Unspecified => {
                sent.bind_options.iter().for_each(|bind| self.bind(field, bind, &mut mount));
            }
            Kind::Volume => {
                if mount.source.is_empty() {
                    // The two dots keep its name apart from all others.
                    mount.source = format!("{}..{}", self.service, slug(&mount.target));
                }
                sent.volume_options.iter().try_for_each(|it| self.volume(field, it, &mut mount))?;
            }
            Kind::Tmpfs => {
                let memory = sent.tmpfs_options.clone().unwrap_or_default();
                // A mount has a field for the size alone.
                if memory.mode != 0 || !memory.options.is_empty() {
                    options.tmpfs.push(tmpfs(sent, &memory));
                    return Ok(());
                }
                (mount.source, mount.size_bytes) = (String::new(), memory.size_bytes);
            }
        }
        container.mounts.push(mount);
        Ok(())
    }

    fn bind(&mut self, field: &str, bind: &BindOptions, mount: &mut pb::Mount) {
        mount.make_source = bind.create_mountpoint;
        if !["", "private", "rprivate"].contains(&bind.propagation.as_str()) {
            let why = "what a node mounts there later is not seen by containers that run";
            self.warn(&format!("{field}.BindOptions.Propagation"), why);
        }
        for (name, is_set) in [
            ("NonRecursive", bind.non_recursive),
            ("ReadOnlyNonRecursive", bind.read_only_non_recursive),
            ("ReadOnlyForceRecursive", bind.read_only_force_recursive),
        ] {
            if is_set {
                self.warn(
                    &format!("{field}.BindOptions.{name}"),
                    "mounts below the source come with it",
                );
            }
        }
    }

    fn volume(
        &mut self,
        field: &str,
        sent: &VolumeOptions,
        mount: &mut pb::Mount,
    ) -> Result<(), Error> {
        mount.no_copy = sent.no_copy;
        sent.subpath.trim_matches('/').clone_into(&mut mount.subpath);
        let field = format!("{field}.VolumeOptions.DriverConfig");
        let Driver { name, options } = sent.driver_config.clone().unwrap_or_default();
        if !["", "local"].contains(&name.as_str()) {
            let problem = format!(
                "`{}` is a plugin of Docker; without a driver the cluster keeps the volume, and `local` mounts NFS and \
                 others by its options",
                shown(&name)
            );
            return refuse(&field, problem);
        }
        let mut volume = pb::VolumeSpec { labels: sent.labels.clone(), ..Default::default() };
        let mut protection = ProtectionChange::default();
        for (key, value) in options {
            match (key.as_str(), bytes(&value)) {
                ("size", Ok(size)) if size >= VOLUME_SIZE_MIN => volume.size_bytes = size,
                // Plugins of Docker count in gigabytes.
                ("size", _) => self
                    .warn(&format!("{field}.Options.size"), "write it with its unit, such as 10G"),
                ("per", _) => volume.per = value,
                ("type" | "o" | "device", _) => drop(volume.options.insert(key, value)),
                _ if ProtectionChange::has_key(&key) => {
                    protection
                        .set(&key, Some(&value))
                        .or_else(|problem| refuse(&field, problem))?;
                }
                _ => {
                    let known = format!("type, o, device, per, size, {}", KEYS.join(", "));
                    return refuse(
                        &field,
                        format!("the option `{}` is unknown; use {known}", shown(&key)),
                    );
                }
            }
        }
        volume.protection = protection.of_new_volume();
        mount.volume = present(volume);
        Ok(())
    }
}

fn tmpfs(mount: &Mount, memory: &TmpfsOptions) -> pb::TmpfsMount {
    let own = [
        present(memory.mode).map(|mode| format!("mode={mode:o}")),
        present(memory.size_bytes).map(|size| format!("size={size}")),
        mount.read_only.then(|| "ro".to_owned()),
    ];
    let options =
        own.into_iter().flatten().chain(memory.options.iter().map(|option| option.join("=")));
    pb::TmpfsMount { target: mount.target.clone(), options: options.collect() }
}
