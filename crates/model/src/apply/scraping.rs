//! Applies changes to the metrics token and to the managers' metrics ports.

use super::ApplyContext;
use crate::command::{ApplyError, ApplyReply};
use crate::id::NodeId;
use crate::scrape::{
    GRACE_MAX_MS, MANAGER_PORT, PREVIOUS_TOKENS_MAX, ScrapeAccess, ScrapeToken, ScrapingChange,
};
use crate::validate::ValidationError;

impl ApplyContext<'_> {
    pub(super) fn change_metrics_access(
        &mut self,
        change: &ScrapingChange,
        at_ms: u64,
    ) -> Result<ApplyReply, ApplyError> {
        let access = match (change, self.state.monitoring().scraping.access.clone()) {
            (ScrapingChange::ManagerPort { manager, port }, _) => {
                return self.set_manager_port(*manager, *port);
            }
            (ScrapingChange::Revoke, _) => None,
            (
                ScrapingChange::FirstToken { sha256, .. }
                | ScrapingChange::NextToken { sha256, .. },
                Some(access),
            ) if access.token.sha256 == *sha256 => return Ok(ApplyReply::Done),
            (ScrapingChange::FirstToken { sha256, ca }, None) => Some(ScrapeAccess {
                ca: ca.clone(),
                token: new_token(sha256, at_ms)?,
                previous: Vec::new(),
            }),
            (ScrapingChange::NextToken { sha256, replaces, grace_ms }, Some(mut access))
                if access.token.sha256 == *replaces =>
            {
                let replaced = std::mem::replace(&mut access.token, new_token(sha256, at_ms)?);
                access.previous.push(replaced);
                Some(with_grace_period(access, *grace_ms, at_ms)?)
            }
            (ScrapingChange::FirstToken { .. } | ScrapingChange::NextToken { .. }, _) => {
                let reason = "the token for metrics was changed meanwhile; look and repeat";
                return Err(ApplyError::NotNow(reason.into()));
            }
            (ScrapingChange::ShortenGrace { .. }, None) => return Ok(ApplyReply::Done),
            (ScrapingChange::ShortenGrace { grace_ms }, Some(access)) => {
                Some(with_grace_period(access, *grace_ms, at_ms)?)
            }
        };
        let index = self.index;
        self.state.edit_monitoring(|monitoring| {
            monitoring.scraping.access = access;
            monitoring.scraping.version = index;
        });
        Ok(ApplyReply::Done)
    }

    fn set_manager_port(&mut self, manager: NodeId, port: u16) -> Result<ApplyReply, ApplyError> {
        let managers = &self.state.cluster().ok_or(ApplyError::NotBootstrapped)?.managers;
        if !managers.contains_key(&manager) {
            return Err(ApplyError::NotFound { kind: "manager".into(), id: manager.to_string() });
        }
        let mut ports = self.state.monitoring().scraping.manager_ports.clone();
        ports.insert(manager, port);
        ports.retain(|id, port| *port != MANAGER_PORT && managers.contains_key(id));
        self.state.edit_monitoring(|monitoring| monitoring.scraping.manager_ports = ports);
        Ok(ApplyReply::Done)
    }
}

fn new_token(sha256: &str, at_ms: u64) -> Result<ScrapeToken, ApplyError> {
    if sha256.len() != 64 || !sha256.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f')) {
        return Err(invalid("sha256", "is not 64 hexadecimal digits in lower case".into()));
    }
    Ok(ScrapeToken { sha256: sha256.to_owned(), created_at_ms: at_ms, ends_at_ms: None })
}

/// Limits the remaining lifetime of previous tokens to `grace_ms`, and never extends a lifetime. Fails if too many
/// previous tokens remain valid, instead of evicting a token that a Prometheus server may still use.
fn with_grace_period(
    mut access: ScrapeAccess,
    grace_ms: u64,
    at_ms: u64,
) -> Result<ScrapeAccess, ApplyError> {
    if grace_ms > GRACE_MAX_MS {
        return Err(invalid("grace", "is at most 30d".into()));
    }
    let deadline_ms = at_ms.saturating_add(grace_ms);
    for token in &mut access.previous {
        token.ends_at_ms =
            Some(token.ends_at_ms.map_or(deadline_ms, |ends_ms| ends_ms.min(deadline_ms)));
    }
    access.previous = access.valid_previous_tokens(at_ms).cloned().collect();
    if access.previous.len() > PREVIOUS_TOKENS_MAX {
        let problem = format!("{PREVIOUS_TOKENS_MAX} previous tokens still work; 0s ends them");
        return Err(invalid("grace", problem));
    }
    Ok(access)
}

fn invalid(field: &str, problem: String) -> ApplyError {
    ApplyError::Invalid(ValidationError { field: field.into(), problem })
}
