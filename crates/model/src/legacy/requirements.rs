//! The releases that specs, commands and states need for the features up to 0.4.0. Later features declare their version in
//! the protobuf definitions or in `Command::min_version`.

use crate::alerts::{Destination, Format, TargetSpec};
use crate::secrets::FileKind;
use crate::spec::{ContainerOptions, TaskSpec};
use crate::state::State;
use crate::version::ClusterVersion;
use crate::volume::Part;

/// Returns the oldest worker that runs a task exactly as its spec demands. `apply` checks this for the entries of old
/// logs, so the levels 1 and 2 stay, although no released worker reports them.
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
    if options.shares_no_network()
        || !options.files.is_empty()
        || !spec.host_ports.iter().all(|port| port.is_of_first_release())
    {
        return ClusterVersion(2);
    }
    // A worker that ignores the digest runs the image of the tag, which is acceptable.
    let image_digest = options.image_digest.clone();
    let only_digest = ContainerOptions { image_digest, ..ContainerOptions::default() };
    ClusterVersion(u8::from(*options != only_digest))
}

fn has_options_of_0_3(options: &ContainerOptions) -> bool {
    options.docker_socket.is_some() || options.log.keep_off
}

/// Whether managers of 0.3.0 refuse the spec. They accept writable files only as configs.
pub(crate) fn spec_needs_0_4(spec: &TaskSpec) -> bool {
    let mut files = spec.container.options.files.iter().filter(|file| file.variable.is_empty());
    spec.min_version.is_some() || files.any(|file| file.writable && file.kind == FileKind::Secret)
}

pub(crate) fn alert_target_needs_0_4(target: &TargetSpec) -> bool {
    target.header_secret.is_some()
        || matches!(
            target.destination,
            Destination::Webhook { format: Format::Teams | Format::Text, .. }
        )
}

fn part_needs_0_4(part: &Part) -> bool {
    part.replacement.is_some()
        || !part.removed_asides.is_empty()
        || !part.former_backup_target.is_empty()
        || part.backups.run.iter().any(|run| !run.set.is_empty() || run.awaits_repository)
        || part.restore.iter().any(|restore| !crate::is_default(&restore.set))
}

fn task_specs(state: &State) -> impl Iterator<Item = &TaskSpec> {
    let of_services = state.services().flat_map(|service| {
        service.revisions.values().map(|revision| &*revision.task).chain([&service.spec.task])
    });
    of_services.chain(state.queue().map(|queued| &queued.change.spec().task))
}

/// Whether 0.3.0 would refuse or lose a part of the state.
pub(super) fn state_needs_0_4(state: &State) -> bool {
    let (data, certificates) = (state.data_settings(), state.certificates());
    task_specs(state).any(spec_needs_0_4)
        || data.separate_passwords
        || !data.recoveries_ms.is_empty()
        || state
            .monitoring()
            .alerts
            .targets
            .values()
            .any(|target| alert_target_needs_0_4(&target.spec))
        || state.volumes().flat_map(|(_, volume)| volume.parts.values()).any(part_needs_0_4)
        || certificates.next_ca().is_some()
        || certificates.ca_generation() > 0
        || !certificates.revocations().is_empty()
}

/// Whether 0.2.0 cannot decode a task spec of the state.
pub(super) fn specs_need_0_3(state: &State) -> bool {
    task_specs(state).any(|spec| {
        has_options_of_0_3(&spec.container.options) || spec.placement.asks_for_machine_role()
    })
}
