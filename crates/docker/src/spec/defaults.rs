//! The defaults that Swarm fills in when it stores a spec, and when a client requests `insertDefaults`.

use cluster_wire::spec::DEFAULT_STOP_GRACE_PERIOD_MS;

use super::to_docker::{default_restart_policy, default_update_config};
use super::types::*;
use crate::time::NANOS_PER_MS;

fn normalize_field(field: &mut String, default: &str) {
    if field.is_empty() {
        default.clone_into(field);
    }
    field.make_ascii_lowercase();
}

/// Fills in the defaults that Swarm applies when it stores a spec.
pub fn apply_stored_defaults(spec: &mut Spec) {
    let mode = &mut spec.mode;
    if is_empty(mode) {
        mode.replicated = Some(Replicated::default());
    }
    if let Some(replicated) = &mut mode.replicated {
        replicated.replicas.get_or_insert(1);
    }
    if let Some(job) = &mut mode.replicated_job {
        job.total_completions.get_or_insert(*job.max_concurrent.get_or_insert(1));
    }
    for config in [&mut spec.update_config, &mut spec.rollback_config].into_iter().flatten() {
        normalize_field(&mut config.failure_action, "pause");
        normalize_field(&mut config.order, "stop-first");
    }
    if let Some(endpoint) = &mut spec.endpoint_spec {
        normalize_field(&mut endpoint.mode, "vip");
        for port in &mut endpoint.ports {
            normalize_field(&mut port.protocol, "tcp");
            normalize_field(&mut port.publish_mode, "ingress");
        }
    }
    let task = &mut spec.task_template;
    normalize_field(&mut task.runtime, "container");
    if let Some(policy) = &mut task.restart_policy {
        normalize_field(&mut policy.condition, "any");
    }
    if let Some(container) = &mut task.container_spec {
        normalize_field(&mut container.isolation, "default");
        container.mounts.iter_mut().for_each(|mount| normalize_field(&mut mount.kind, "bind"));
    }
}

/// Implements `insertDefaults`. The restart `Delay` is omitted: our default is a growing back-off, which a client would
/// disable by posting a fixed delay back.
pub fn insert_defaults(spec: &mut Spec) {
    for config in [&mut spec.update_config, &mut spec.rollback_config] {
        let config = config.get_or_insert_with(default_update_config);
        config.monitor = non_empty(config.monitor).unwrap_or(default_update_config().monitor);
    }
    let task = &mut spec.task_template;
    task.resources.get_or_insert_default();
    task.placement.get_or_insert_default();
    task.restart_policy.get_or_insert_with(default_restart_policy);
    if let Some(container) = &mut task.container_spec {
        container.stop_grace_period.get_or_insert(DEFAULT_STOP_GRACE_PERIOD_MS * NANOS_PER_MS);
        container.dns_config.get_or_insert_default();
    }
}

/// Restores the fields that are newer than the client's API version, which Go clients drop when they post a spec back.
/// Otherwise `docker service scale` from Docker 20.10 would mount a whole volume instead of its subpath.
pub fn preserve_newer_fields(sent: &mut Spec, current: &Spec, version: u32) {
    /// Copies `current` into an empty field that is newer than the client's API version.
    fn carry<T: Clone + Default + PartialEq>(is_newer: bool, sent: &mut T, current: &T) {
        if is_newer && is_empty(sent) {
            sent.clone_from(current);
        }
    }
    /// Like `carry`, for a field of an optional struct. `$since` is the minor API version that introduced the field,
    /// and `$shown` is the struct in the current spec.
    macro_rules! carry_in {
        ($since:literal, $sent:expr, $shown:expr, $field:ident) => {
            if let Some(shown) =
                $shown.as_ref().filter(|it| version < $since && !is_empty(&it.$field))
            {
                carry(true, &mut $sent.get_or_insert_default().$field, &shown.$field);
            }
        };
    }
    let (task, current_task) = (&mut sent.task_template, &current.task_template);
    carry_in!(40, task.placement, current_task.placement, max_replicas);
    let limits = current_task.resources.as_ref().and_then(|resources| resources.limits.as_ref());
    carry_in!(41, task.resources.get_or_insert_default().limits, limits, pids);
    let (Some(sent), Some(current)) = (&mut task.container_spec, &current_task.container_spec)
    else {
        return;
    };
    carry(version < 37, &mut sent.init, &current.init);
    carry(version < 40, &mut sent.sysctls, &current.sysctls);
    carry(version < 41, &mut sent.capability_add, &current.capability_add);
    carry(version < 41, &mut sent.capability_drop, &current.capability_drop);
    carry(version < 41, &mut sent.ulimits, &current.ulimits);
    carry(version < 46, &mut sent.oom_score_adj, &current.oom_score_adj);
    carry_in!(44, sent.privileges, current.privileges, seccomp);
    carry_in!(44, sent.privileges, current.privileges, app_armor);
    carry_in!(44, sent.privileges, current.privileges, no_new_privileges);
    if sent.healthcheck.is_some() {
        carry_in!(44, sent.healthcheck, current.healthcheck, start_interval);
    }
    for mount in &mut sent.mounts {
        let is_same_mount = |other: &&Mount| {
            (&other.kind, &other.source, &other.target)
                == (&mount.kind, &mount.source, &mount.target)
        };
        let Some(current) = current.mounts.iter().find(is_same_mount) else { continue };
        carry_in!(45, mount.volume_options, current.volume_options, subpath);
        carry_in!(46, mount.tmpfs_options, current.tmpfs_options, options);
    }
}
