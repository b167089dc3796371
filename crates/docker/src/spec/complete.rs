//! What a swarm fills in: when it stores a spec, and when a client asks for the defaults.

use cluster_wire::spec::STOP_GRACE_PERIOD_MS;

use super::show::{default_restart_policy, default_update_config};
use super::types::*;
use crate::time::NANOS_PER_MS;

fn fill(field: &mut String, default: &str) {
    if field.is_empty() {
        default.clone_into(field);
    }
    field.make_ascii_lowercase();
}

/// The spec as a swarm would return it.
pub fn as_stored(spec: &mut Spec) {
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
        fill(&mut config.failure_action, "pause");
        fill(&mut config.order, "stop-first");
    }
    if let Some(endpoint) = &mut spec.endpoint_spec {
        fill(&mut endpoint.mode, "vip");
        for port in &mut endpoint.ports {
            fill(&mut port.protocol, "tcp");
            fill(&mut port.publish_mode, "ingress");
        }
    }
    let task = &mut spec.task_template;
    fill(&mut task.runtime, "container");
    if let Some(policy) = &mut task.restart_policy {
        fill(&mut policy.condition, "any");
    }
    if let Some(container) = &mut task.container_spec {
        fill(&mut container.isolation, "default");
        container.mounts.iter_mut().for_each(|mount| fill(&mut mount.kind, "bind"));
    }
}

/// For `insertDefaults`. There is no `Delay` of restarts: ours grows, and a client that posted one back would end that.
pub fn with_defaults(spec: &mut Spec) {
    for config in [&mut spec.update_config, &mut spec.rollback_config] {
        let config = config.get_or_insert_with(default_update_config);
        config.monitor = present(config.monitor).unwrap_or(default_update_config().monitor);
    }
    let task = &mut spec.task_template;
    task.resources.get_or_insert_default();
    task.placement.get_or_insert_default();
    task.restart_policy.get_or_insert_with(default_restart_policy);
    if let Some(container) = &mut task.container_spec {
        container.stop_grace_period.get_or_insert(STOP_GRACE_PERIOD_MS * NANOS_PER_MS);
        container.dns_config.get_or_insert_default();
    }
}

/// A client in Go drops the fields that are newer than its API when it posts a spec back. They keep their values, or
/// `docker service scale` of 20.10 would mount a whole volume in place of its subpath.
pub fn with_newer_fields(sent: &mut Spec, shown: &Spec, version: u32) {
    fn carry<T: Clone + Default + PartialEq>(is_newer: bool, sent: &mut T, shown: &T) {
        if is_newer && is_empty(sent) {
            sent.clone_from(shown);
        }
    }
    /// The same for a field of a part that may be absent.
    macro_rules! carry_in {
        ($since:literal, $sent:expr, $shown:expr, $field:ident) => {
            if let Some(shown) =
                $shown.as_ref().filter(|it| version < $since && !is_empty(&it.$field))
            {
                carry(true, &mut $sent.get_or_insert_default().$field, &shown.$field);
            }
        };
    }
    let (task, known) = (&mut sent.task_template, &shown.task_template);
    carry_in!(40, task.placement, known.placement, max_replicas);
    let limits = known.resources.as_ref().and_then(|resources| resources.limits.as_ref());
    carry_in!(41, task.resources.get_or_insert_default().limits, limits, pids);
    let (Some(sent), Some(shown)) = (&mut task.container_spec, &known.container_spec) else {
        return;
    };
    carry(version < 37, &mut sent.init, &shown.init);
    carry(version < 40, &mut sent.sysctls, &shown.sysctls);
    carry(version < 41, &mut sent.capability_add, &shown.capability_add);
    carry(version < 41, &mut sent.capability_drop, &shown.capability_drop);
    carry(version < 41, &mut sent.ulimits, &shown.ulimits);
    carry(version < 46, &mut sent.oom_score_adj, &shown.oom_score_adj);
    carry_in!(44, sent.privileges, shown.privileges, seccomp);
    carry_in!(44, sent.privileges, shown.privileges, app_armor);
    carry_in!(44, sent.privileges, shown.privileges, no_new_privileges);
    if sent.healthcheck.is_some() {
        carry_in!(44, sent.healthcheck, shown.healthcheck, start_interval);
    }
    for mount in &mut sent.mounts {
        let is_it = |it: &&Mount| {
            (&it.kind, &it.source, &it.target) == (&mount.kind, &mount.source, &mount.target)
        };
        let Some(shown) = shown.mounts.iter().find(is_it) else { continue };
        carry_in!(45, mount.volume_options, shown.volume_options, subpath);
        carry_in!(46, mount.tmpfs_options, shown.tmpfs_options, options);
    }
}
