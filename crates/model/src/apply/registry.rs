//! Credentials for registries.

use std::sync::Arc;

use super::Step;
use crate::command::{Refusal, Reply};
use crate::registry::{self, Credentials, LOGINS_MAX, Login};

impl Step<'_> {
    pub(super) fn set_login(
        &mut self,
        scope: &str,
        credentials: Option<&Credentials>,
        at_ms: u64,
    ) -> Result<Reply, Refusal> {
        let Some(credentials) = credentials else {
            let removed = self.state.tables.logins.remove(scope);
            let missing = || Refusal::NotFound { kind: "registry login".into(), id: scope.into() };
            return removed.map(|_| Reply::Done).ok_or_else(missing);
        };
        registry::check(scope, credentials).map_err(Refusal::Invalid)?;
        let known = self.state.logins().any(|(other, _)| other == scope);
        if !known && self.state.logins().count() >= LOGINS_MAX {
            return Err(Refusal::NotNow(format!(
                "the cluster keeps {LOGINS_MAX} registry logins already; remove one first"
            )));
        }
        let login =
            Login { version: self.index, changed_at_ms: at_ms, credentials: credentials.clone() };
        self.state.tables.logins.insert(scope.to_owned(), Arc::new(login));
        Ok(Reply::Done)
    }
}
