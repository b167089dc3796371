//! Determines the oldest worker that can run a spec, for features up to 0.3.0. Later features declare their version in the
//! protobuf definitions.

use crate::spec::{ContainerOptions, TaskSpec};
use crate::version::ClusterVersion;

/// Returns the oldest worker version that runs a task exactly as its spec demands. No released worker reports version 1
/// or 2, but they are still distinguished, because `apply` calls this function and must give the same results when it
/// replays an old log.
pub(crate) fn worker_version(spec: &TaskSpec) -> ClusterVersion {
    let options = &spec.container.options;
    if has_options_of_0_3(options) {
        return ClusterVersion::V0_3;
    }
    if !options.volume_mounts.is_empty()
        || options.network_owner().is_some()
        || options.keep_unhealthy
        || options.files.iter().any(|file| file.writable)
    {
        return ClusterVersion::V0_2;
    }
    if options.lacks_cluster_network()
        || !options.files.is_empty()
        || !spec.host_ports.iter().all(|port| port.has_default_options())
    {
        return ClusterVersion(2);
    }
    // A worker that ignores the digest runs the image of the tag, which is acceptable.
    let image_digest = options.image_digest.clone();
    let only_digest = ContainerOptions { image_digest, ..ContainerOptions::default() };
    ClusterVersion(u8::from(*options != only_digest))
}

pub(super) fn has_options_of_0_3(options: &ContainerOptions) -> bool {
    options.docker_socket.is_some() || options.log.keep_off
}
