//! Admission rules for the runtime and the user namespace of a service.

use cluster_model::runtime::{BUILTIN_RUNTIME, USERNS_AUTO, USERNS_HOST};
use cluster_model::validate::{self, ValidationError};
use cluster_model::{ServiceSpec, State};
use cluster_pb::types::v1 as pb;

/// Replaces empty values in a request with those of the stored spec `before`, because an older client drops the fields
/// that it does not know. Then replaces the defaults with empty values, which need no particular release.
pub(super) fn resolve_request(request: &mut pb::ServiceSpec, before: Option<&ServiceSpec>) {
    let container = request.task.as_mut().and_then(|task| task.container.as_mut());
    let Some(options) = container.and_then(|container| container.options.as_mut()) else { return };
    let stored = before.map(|before| &before.task.container.options);
    let stored_runtime = stored.and_then(|stored| stored.runtime.as_deref());
    let stored_userns = stored.filter(|stored| stored.user_namespace).map(|_| USERNS_AUTO);
    for (value, stored, default) in [
        (&mut options.runtime, stored_runtime, BUILTIN_RUNTIME),
        (&mut options.userns, stored_userns, USERNS_HOST),
    ] {
        if value.is_empty() {
            stored.unwrap_or_default().clone_into(value);
        } else if value == default {
            value.clear();
        }
    }
}

/// Rejects a spec with which a service would use the network of a sandboxed service.
pub(super) fn check_shared_networks(
    state: &State,
    spec: &ServiceSpec,
) -> Result<(), ValidationError> {
    let options = &spec.task.container.options;
    let owner = options.network_owner().and_then(|name| state.service(state.service_named(name)?));
    if let Some(owner) = owner {
        validate::shared_network(&spec.name, &owner.spec.name, &owner.spec.task.container.options)?;
    }
    if !options.is_sandboxed() {
        return Ok(());
    }
    let others = state.services().filter(|service| !service.removed).map(|service| &service.spec);
    let mut sharers =
        others.filter(|other| other.task.container.options.network_owner() == Some(&spec.name));
    sharers.try_for_each(|sharer| validate::shared_network(&sharer.name, &spec.name, options))
}

#[cfg(test)]
mod tests {
    use cluster_wire::spec::service_spec_to_pb;

    use super::*;

    #[test]
    fn only_an_explicit_default_removes_the_isolation() {
        let mut stored = cluster_model::testing::service("web", 1);
        let options = &mut stored.task.container.options;
        (options.runtime, options.user_namespace) = (Some("crun".to_owned()), true);
        let resolve = |sent: [&str; 2], before: Option<&ServiceSpec>| {
            let mut request = service_spec_to_pb(&stored);
            let options = request
                .task
                .as_mut()
                .unwrap()
                .container
                .as_mut()
                .unwrap()
                .options
                .as_mut()
                .unwrap();
            [options.runtime, options.userns] = sent.map(str::to_owned);
            resolve_request(&mut request, before);
            let options = request.task.unwrap().container.unwrap().options.unwrap();
            [options.runtime, options.userns]
        };
        assert_eq!(resolve(["", ""], Some(&stored)), ["crun", "auto"]);
        assert_eq!(resolve(["runc", "host"], Some(&stored)), ["runc", ""]);
        assert_eq!(resolve(["builtin", ""], Some(&stored)), ["", "auto"]);
        assert_eq!(resolve(["builtin", "host"], None), ["", ""]);
    }
}
