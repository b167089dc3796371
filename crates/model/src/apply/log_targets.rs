//! Creates and removes log targets.

use super::ApplyContext;
use crate::command::{ApplyError, ApplyReply};
use crate::log_target::{self, LogTarget, LogTargetChange, LogTargetSpec, TARGETS_MAX};
use crate::secrets::{FileContent, FileKind};
use crate::state::State;
use crate::validate;

const TARGET_KIND: &str = "log target";

impl ApplyContext<'_> {
    pub(super) fn change_log_target(
        &mut self,
        change: &LogTargetChange,
        at_ms: u64,
    ) -> Result<ApplyReply, ApplyError> {
        match change {
            LogTargetChange::Create { name, spec } => self.create_log_target(name, spec, at_ms)?,
            LogTargetChange::Remove { name } => {
                if !self.state.monitoring().log_targets.contains_key(name) {
                    return Err(ApplyError::NotFound {
                        kind: TARGET_KIND.into(),
                        id: name.clone(),
                    });
                }
                self.state.edit_monitoring(|monitoring| monitoring.log_targets.remove(name));
            }
        }
        Ok(ApplyReply::Done)
    }

    fn create_log_target(
        &mut self,
        name: &str,
        spec: &LogTargetSpec,
        at_ms: u64,
    ) -> Result<(), ApplyError> {
        validate::name("name", name).map_err(ApplyError::Invalid)?;
        let address = spec.check().map_err(ApplyError::Invalid)?;
        let targets = &self.state.monitoring().log_targets;
        if targets.contains_key(name) {
            return Err(ApplyError::NameTaken { kind: TARGET_KIND.into(), name: name.to_owned() });
        }
        if targets.len() >= TARGETS_MAX {
            let reason =
                format!("a cluster has at most {TARGETS_MAX} log targets; remove one first");
            return Err(ApplyError::NotNow(reason));
        }
        self.check_header_secret(spec.header_secret.as_deref())?;
        let is_service = self.state.service_named(&address.host).is_some();
        if is_service && log_target::published_port(self.state, &address).is_none() {
            let (host, port) = (&address.host, address.port);
            let problem = format!(
                "workers reach service `{host}` through a published port, and none leads to its port {port}; \
                 publish it first"
            );
            return Err(ApplyError::Invalid(log_target::invalid("url", problem)));
        }
        let target =
            LogTarget { id: self.index, created_at_ms: at_ms, is_service, spec: spec.clone() };
        self.state
            .edit_monitoring(|monitoring| monitoring.log_targets.insert(name.to_owned(), target));
        Ok(())
    }

    /// Checks that the secret, if one is named, exists and holds HTTP headers.
    pub(super) fn check_header_secret(&self, name: Option<&str>) -> Result<(), ApplyError> {
        let Some(name) = name else { return Ok(()) };
        let file = self.state.file(FileKind::Secret, name);
        let content = file.and_then(|file| file.contents.values().next_back());
        let missing = || ApplyError::NotFound { kind: "secret".into(), id: name.to_owned() };
        check_headers("header_secret", name, content.ok_or_else(missing)?)
    }
}

impl State {
    /// Returns the log and alert targets that read their headers from this file, formatted for error messages.
    pub(super) fn targets_using_file(&self, kind: FileKind, name: &str) -> Vec<String> {
        let monitoring = self.monitoring();
        let logs = monitoring
            .log_targets
            .iter()
            .map(|(target, entry)| (TARGET_KIND, target, &entry.spec.header_secret));
        let alerts = monitoring.alerts.targets.iter();
        let is_hook_secret =
            kind == FileKind::Secret && self.ingress_settings().acme.dns.header_secret == name;
        logs.chain(
            alerts.map(|(target, entry)| {
                (super::alerts::TARGET_KIND, target, &entry.spec.header_secret)
            }),
        )
        .filter(|(.., secret)| kind == FileKind::Secret && secret.as_deref() == Some(name))
        .map(|(kind, target, _)| format!("{kind} {target}"))
        .chain(is_hook_secret.then(|| "the DNS hook for certificates".to_owned()))
        .collect()
    }

    /// Returns the cluster's own settings that read this file, formatted for error messages.
    pub fn settings_using_file(&self, kind: FileKind, name: &str) -> Vec<String> {
        let settings = [
            (&self.data_settings().backup_credentials, "the cluster's backups"),
            (&self.monitoring().alerts.mail.login, "the cluster's mail server"),
            (&self.ingress_settings().dns.secret, "the DNS provider"),
        ];
        let using =
            settings.into_iter().filter(|(secret, _)| kind == FileKind::Secret && *secret == name);
        using
            .map(|(_, setting)| setting.to_owned())
            .chain(self.targets_using_file(kind, name))
            .collect()
    }
}

pub(super) fn check_headers(
    field: &str,
    secret: &str,
    content: &FileContent,
) -> Result<(), ApplyError> {
    log_target::parse_headers(content.expose()).map(drop).map_err(|problem| {
        let problem =
            format!("secret `{secret}` must hold HTTP headers for a target, but {problem}");
        ApplyError::Invalid(log_target::invalid(field, problem))
    })
}
