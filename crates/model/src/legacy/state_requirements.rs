//! Determines which of the old formats can hold a state.
//!
//! The features of 0.4.0 are listed by hand, because they have no marks. A conversion there and back would not find them:
//! most are in embedded JSON, which our reader understands, but that of 0.3.0 does not. Later features have marks, so this
//! list never grows.

use super::requirements::has_options_of_0_3;
use crate::alerts::{AlertDestination, AlertTargetSpec, WebhookFormat};
use crate::ingress::{AutoscalePolicy, RoutingSpec};
use crate::secrets::FileKind;
use crate::spec::TaskSpec;
use crate::state::State;
use crate::user::User;
use crate::volume::Part;

/// Managers of 0.3.0 accept writable files only as configs.
fn spec_needs_0_4(spec: &TaskSpec) -> bool {
    let mut files = spec.container.options.files.iter().filter(|file| file.variable.is_empty());
    spec.min_version.is_some() || files.any(|file| file.writable && file.kind == FileKind::Secret)
}

fn user_needs_0_4(user: &User) -> bool {
    user.limited_rights.is_some() || user.invitation.is_some() || !user.sessions.is_empty()
}

fn routing_needs_0_4(routing: &RoutingSpec) -> bool {
    routing.routes.iter().any(|route| route.forward_auth.is_some() || route.dns_challenge)
        || routing.scaling.is_some_and(AutoscalePolicy::can_sleep)
}

fn alert_target_needs_0_4(target: &AlertTargetSpec) -> bool {
    target.header_secret.is_some()
        || matches!(
            target.destination,
            AlertDestination::Webhook { format: WebhookFormat::Teams | WebhookFormat::Text, .. }
        )
}

fn part_needs_0_4(part: &Part) -> bool {
    part.replacement.is_some()
        || !part.removed_set_aside.is_empty()
        || !part.former_backup_target.is_empty()
        || part.backups.run.iter().any(|run| !run.set.is_empty() || run.awaits_repository)
        || part.restore.iter().any(|restore| !crate::is_default(&restore.set))
}

fn task_specs(state: &State) -> impl Iterator<Item = &TaskSpec> {
    let service_specs = state.services().flat_map(|service| {
        service.revisions.values().map(|revision| &*revision.task).chain([&service.spec.task])
    });
    service_specs.chain(state.queue().map(|queued| &queued.change.spec().task))
}

/// Whether 0.3.0 would refuse the state, or lose some of its data.
pub(super) fn state_needs_0_4(state: &State) -> bool {
    let (data, certificates) = (state.data_settings(), state.certificates());
    task_specs(state).any(spec_needs_0_4)
        // 0.3.0 would read a limited user as an administrator.
        || state.users().any(|(_, user)| user_needs_0_4(user))
        || state.ingress_settings().console.is_some()
        || state.ingress_settings().acme.dns != Default::default()
        // 0.3.0 would serve a route without its forward authentication.
        || state.routed_services().any(|service| routing_needs_0_4(&service.routing()))
        || state.queue().filter_map(|queued| state.queued_routing(queued.name())).any(|routing| routing_needs_0_4(routing))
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
        has_options_of_0_3(&spec.container.options) || spec.placement.uses_machine_role()
    })
}
