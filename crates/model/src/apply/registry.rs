//! Stores and removes the credentials for image registries.

use std::sync::Arc;

use super::ApplyContext;
use crate::command::{ApplyError, ApplyReply};
use crate::registry::{self, LOGINS_MAX, LoginCredentials, StoredLogin};

impl ApplyContext<'_> {
    /// Stores the credentials for `scope`, which is a registry or a path within it. `None` removes them.
    pub(super) fn set_registry_login(
        &mut self,
        scope: &str,
        credentials: Option<&LoginCredentials>,
        at_ms: u64,
    ) -> Result<ApplyReply, ApplyError> {
        let Some(credentials) = credentials else {
            let removed = self.state.tables.logins.remove(scope);
            let missing =
                || ApplyError::NotFound { kind: "registry login".into(), id: scope.into() };
            return removed.map(|_| ApplyReply::Done).ok_or_else(missing);
        };
        registry::check(scope, credentials).map_err(ApplyError::Invalid)?;
        let exists = self.state.logins().any(|(other, _)| other == scope);
        if !exists && self.state.logins().count() >= LOGINS_MAX {
            return Err(ApplyError::NotNow(format!(
                "the cluster keeps {LOGINS_MAX} registry logins already; remove one first"
            )));
        }
        let login = StoredLogin {
            version: self.index,
            changed_at_ms: at_ms,
            credentials: credentials.clone(),
        };
        self.state.tables.logins.insert(scope.to_owned(), Arc::new(login));
        Ok(ApplyReply::Done)
    }
}
