//! The real image store as a part of a node, and the logins for its pulls.

use std::sync::{PoisonError, RwLock};

use async_trait::async_trait;
use cluster_image::{Auth, Image, ImageStore, Progress, PullPolicy, Reference, RegistryOptions};
use cluster_model::registry::for_repository;
use cluster_pb::control::v1 as control;
use cluster_pb::dispatcher::v1 as pb;
use tokio::sync::watch;

use crate::node::{Images, StoreAccess};

/// The image store and how registries are reached.
pub struct StoredImages {
    pub store: ImageStore,
    pub registries: RegistryOptions,
    pub logins: Logins,
}

#[async_trait]
impl Images for StoredImages {
    async fn ensure(
        &self,
        reference: &Reference,
        progress: watch::Sender<Progress>,
    ) -> Result<Image, cluster_image::Error> {
        let login = self.logins.for_image(reference);
        self.store
            .ensure(reference, PullPolicy::Missing, &self.registries, login, Some(progress))
            .await
    }

    fn stored(&self) -> Option<StoreAccess<'_>> {
        Some(StoreAccess { store: &self.store, registries: &self.registries })
    }

    fn log_in(&self, logins: pb::Logins) {
        self.logins.take(logins);
    }
}

/// Credentials for registries as the managers handed them out. In memory only.
#[derive(Default)]
pub struct Logins(RwLock<Vec<(String, Auth)>>);

impl Logins {
    /// Replaces all.
    pub fn take(&self, logins: pb::Logins) {
        let known = logins
            .logins
            .into_iter()
            .filter_map(|login| Some((login.registry, auth(login.credentials?))));
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = known.collect();
    }

    pub fn for_image(&self, reference: &Reference) -> Option<Auth> {
        let repository = format!("{}/{}", reference.registry(), reference.repository());
        let known = self.0.read().unwrap_or_else(PoisonError::into_inner);
        let logins = known.iter().map(|(scope, auth)| (scope.as_str(), auth));
        for_repository(logins, &repository).map(|(_, auth)| auth.clone())
    }
}

fn auth(credentials: control::Credentials) -> Auth {
    let control::Credentials { username, password, identity_token, registry_token } = credentials;
    match (identity_token.is_empty(), registry_token.is_empty()) {
        (false, _) => Auth::IdentityToken(identity_token),
        (true, false) => Auth::RegistryToken(registry_token),
        (true, true) => Auth::Basic { username, password },
    }
}
