//! Retires, withdraws and revokes certificates. A *retired* or replaced certificate is served until its successor has
//! been issued. A *withdrawn* certificate is no longer served from that moment on.

use std::sync::Arc;

use super::MAX_ISSUANCES;
use crate::apply::ApplyContext;
use crate::command::ApplyError;
use crate::event::{EventDetail, EventKind};
use crate::ingress::certificates::{
    CertificateSource, IssuanceState, PendingRevocation, RevocationOutcome,
};
use crate::ingress::{MAX_ROUTES, RouteTls};

const MAX_REVOCATIONS: usize = MAX_ROUTES;

impl ApplyContext<'_> {
    /// Removes an uploaded certificate. Unless it has expired, the hosts that used it keep serving it until their new
    /// certificates are issued.
    pub(super) fn retire_upload(
        &mut self,
        name: &str,
        wall_time_ms: u64,
    ) -> Result<(), ApplyError> {
        let store = self.state.certificates();
        let Some(upload) = store.uploaded.get(name) else { return Ok(()) };
        let upload = upload.clone();
        let uses_upload =
            |host: &&String| store.uploaded_certificate(host).is_some_and(|entry| entry.0 == name);
        let hosts = self.state.routes().map(|(route, _)| &route.host);
        let mut hosts: Vec<String> = hosts.filter(uses_upload).cloned().collect();
        hosts.dedup();
        self.set_uploaded_certificate(name, None)?;
        if upload.not_after_ms <= wall_time_ms {
            return Ok(());
        }
        for host in hosts {
            let (store, issuer) = (self.state.certificates(), self.issuer_for_host(&host));
            let issuance = store.issuance(&host).cloned().unwrap_or_default();
            let can_be_ordered = !host.starts_with('*') || self.state.uses_dns_challenge(&host);
            let gets_successor =
                issuer == RouteTls::Internal || issuer == RouteTls::Auto && can_be_ordered;
            let has_capacity = store.issuances.len() < MAX_ISSUANCES;
            if gets_successor
                && has_capacity
                && !has_usable_certificate(&issuance, issuer, wall_time_ms)
            {
                let certificate = Some(upload.clone());
                self.write_issuance(
                    &host,
                    IssuanceState { certificate, window_ms: None, ..issuance },
                );
            }
        }
        Ok(())
    }

    pub(super) fn withdraw_upload(&mut self, name: &str) -> Result<(), ApplyError> {
        self.set_uploaded_certificate(name, None)?;
        for host in self.state.certificates().hosts_with_retired_upload(name) {
            let issuance = self.state.certificates().issuance(&host).cloned().unwrap_or_default();
            self.write_issuance(&host, IssuanceState { certificate: None, ..issuance });
            self.state.tables.endpoints_version = self.index;
        }
        Ok(())
    }

    pub(super) fn replace_route_key(&mut self, host: &str) -> Result<(), ApplyError> {
        if self.state.certificates().revocations().len() >= MAX_REVOCATIONS {
            let reason = format!("{MAX_REVOCATIONS} certificates already wait to be revoked");
            return Err(ApplyError::NotNow(reason));
        }
        self.retry_issuance(host, true)?;
        let store = self.state.certificates();
        if let Some((_, certificate)) = store.stored_certificate(host)
            && let CertificateSource::Acme { directory } = &certificate.source
            && store
                .revocations_of(host)
                .iter()
                .all(|queued| queued.chain_pem != certificate.chain_pem)
        {
            let revocation = Arc::new(PendingRevocation {
                id: self.index,
                host: host.to_owned(),
                directory: directory.clone(),
                chain_pem: certificate.chain_pem.clone(),
                not_after_ms: certificate.not_after_ms,
                problem: None,
            });
            let position =
                store.revocations().partition_point(|queued| queued.host.as_str() <= host);
            self.edit_issuers(|issuers| issuers.revocations.insert(position, revocation));
        }
        Ok(())
    }

    pub(super) fn record_revocation(&mut self, id: u64, outcome: &RevocationOutcome) {
        let pending = self.state.certificates().revocations();
        let Some(position) = pending.iter().position(|revocation| revocation.id == id) else {
            return;
        };
        let host = pending[position].host.clone();
        let result = match outcome {
            RevocationOutcome::Revoked => "was revoked".to_owned(),
            RevocationOutcome::Expired => "expired before it was revoked".to_owned(),
            RevocationOutcome::Postponed(reason) => {
                return self.edit_issuers(|issuers| {
                    Arc::make_mut(&mut issuers.revocations[position]).problem =
                        Some(reason.clone());
                });
            }
        };
        self.edit_issuers(|issuers| drop(issuers.revocations.remove(position)));
        let text = format!("the previous certificate {result}").as_str().into();
        self.record_object_event(EventKind::Certificate, &host, EventDetail::Noted { text });
    }
}

fn has_usable_certificate(issuance: &IssuanceState, issuer: RouteTls, wall_time_ms: u64) -> bool {
    let Some(certificate) = &issuance.certificate else { return false };
    let is_from_issuer = matches!(
        (&certificate.source, issuer),
        (CertificateSource::Internal, RouteTls::Internal)
            | (CertificateSource::Acme { .. }, RouteTls::Auto)
    );
    is_from_issuer && certificate.not_after_ms > wall_time_ms && !issuance.needs_new_key
}
