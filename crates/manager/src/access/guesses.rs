//! Records the requests with which a role below deployer can test a guess at a masked value.
//!
//! A forecast, a proposal and an update that changes nothing all reveal whether a written value equals the stored one.

use cluster_model::secrets::FileKind;
use cluster_model::spec::DOCKER_AS_SENT_LABEL;
use cluster_model::{Service, State};
use cluster_pb::control::v1 as pb;
use cluster_pb::control::v1::forecast_request::Change;
use cluster_pb::types::v1 as types;
use cluster_wire::rights::MASK;

use crate::context::ManagerContext;

impl ManagerContext {
    /// Records the guesses of a set of changes. `admit_update` records those of its updates.
    pub(crate) fn record_guesses_of_set(&self, set: &pb::ChangeSet) {
        if self.rights.sees_values() {
            return;
        }
        let state = self.raft.view().state;
        for file in &set.files {
            self.record_config_guess(&state, &file.name);
        }
        for volume in &set.volumes {
            self.record_volume_guess(&state, &volume.name, volume.spec.as_ref());
        }
        for change in &set.changes {
            let Some(Change::Create(create)) = &change.change else { continue };
            let old = create.replaces.as_ref().and_then(|old| state.service(old.id.parse().ok()?));
            self.record_spec_guesses(&state, old, create.spec.as_ref(), create.routing.as_ref());
        }
    }

    pub(crate) fn record_guesses_of_update(
        &self,
        state: &State,
        stored: &Service,
        update: &pb::UpdateServiceRequest,
    ) {
        update.file_data.iter().for_each(|file| self.record_config_guess(state, &file.name));
        self.record_spec_guesses(
            state,
            Some(stored),
            update.spec.as_ref(),
            update.routing.as_ref(),
        );
    }

    fn record_config_guess(&self, state: &State, name: &str) {
        if state.file(FileKind::Config, name).is_some() {
            self.record_comparison(&format!("config {name}"), &["content".to_owned()]);
        }
    }

    fn record_volume_guess(&self, state: &State, name: &str, spec: Option<&types::VolumeSpec>) {
        let has_value = spec.is_some_and(|spec| spec.options.values().any(|value| value != MASK));
        if has_value && state.volume(name).is_some() {
            self.record_comparison(&format!("volume {name}"), &["options".to_owned()]);
        }
    }

    fn record_spec_guesses(
        &self,
        state: &State,
        stored: Option<&Service>,
        spec: Option<&types::ServiceSpec>,
        routing: Option<&types::Routing>,
    ) {
        let container = spec.and_then(|spec| spec.task.as_ref()?.container.as_ref());
        for mount in container.iter().flat_map(|container| &container.mounts) {
            self.record_volume_guess(state, &mount.source, mount.volume.as_ref());
        }
        let Some(stored) = stored else { return };
        // A spec that equals an earlier revision reveals that too.
        let is_stored = |name: &str| {
            let mut revisions = stored.revisions.values();
            revisions.any(|old| old.task.container.env.iter().any(|(old, _)| old == name))
        };
        let variables = container.iter().flat_map(|container| &container.env);
        let mut fields: Vec<String> = variables
            .map(|variable| variable.split_once('=').unwrap_or((variable, "")))
            .filter(|(name, value)| *value != MASK && is_stored(name))
            .map(|(name, _)| format!("env.{name}"))
            .collect();
        let label = spec.and_then(|spec| spec.labels.get(DOCKER_AS_SENT_LABEL));
        fields.extend(label.filter(|value| *value != MASK).map(|_| "labels".to_owned()));
        let has_value = |route: &types::Route| {
            let hashes =
                route.auth.iter().map(|login| login.split_once(':').map_or("", |pair| pair.1));
            let headers = route.request_headers.values().chain(route.response_headers.values());
            hashes.chain(headers.map(String::as_str)).any(|value| value != MASK)
        };
        if !stored.routes().is_empty()
            && routing.is_some_and(|routing| routing.routes.iter().any(has_value))
        {
            fields.push("routes".to_owned());
        }
        self.record_comparison(&format!("service {}", stored.spec.name), &fields);
    }
}
