//! Applies changes to the TLS certificates of routes. Every change that workers need bumps the endpoints version.

mod replacement;

use std::sync::Arc;

use super::ApplyContext;
use crate::command::{ApplyError, ApplyReply};
use crate::event::{EventDetail, EventKind};
use crate::ingress::certificates::{
    AcmeAccount, AcmeChallenge, CertificateChange, CertificateIssuers, CertificateSource,
    InternalCa, IssuanceState, IssuanceStep, IssuanceUpdate, MAX_UPLOADS, TlsCertificate,
};
use crate::ingress::{MAX_ROUTES, RouteTls};
use crate::validate::{self, ValidationError};

const MAX_ACME_ACCOUNTS: usize = 4;
/// The leader stays far below this limit and `MAX_CHALLENGES`: it drops certificates without a route, and limits
/// concurrent ACME orders.
const MAX_ISSUANCES: usize = 2 * MAX_ROUTES;
const MAX_CHALLENGES: usize = 64;

impl ApplyContext<'_> {
    pub(super) fn change_certificates(
        &mut self,
        change: &CertificateChange,
    ) -> Result<ApplyReply, ApplyError> {
        let store = self.state.certificates();
        match change {
            CertificateChange::Upload { host, certificate } => {
                self.set_uploaded_certificate(host, certificate.as_ref())?;
            }
            CertificateChange::Retry { host, new_key } => self.retry_issuance(host, *new_key)?,
            CertificateChange::CreateCa(ca) if store.ca().is_none() => {
                self.edit_issuers(|issuers| issuers.ca = Some(ca.clone()));
            }
            CertificateChange::CreateSelfCheck(check) if store.self_check().is_none() => {
                self.edit_issuers(|issuers| issuers.self_check = Some(check.clone()));
                self.state.tables.endpoints_version = self.index;
            }
            CertificateChange::CreateCa(_) | CertificateChange::CreateSelfCheck(_) => {}
            CertificateChange::SetAccount { directory, before, account } => {
                self.set_acme_account(directory, before.as_ref(), account.as_ref())?;
            }
            CertificateChange::Advance(steps) => {
                let (mut accepted, mut refused) = (0, 0);
                for step in steps {
                    match self.advance_issuance(step) {
                        Some(()) => accepted += 1,
                        None => refused += 1,
                    }
                }
                return Ok(ApplyReply::Counted { taken: accepted, refused });
            }
            CertificateChange::BeginCaRotation(next) => self.begin_route_ca_rotation(next)?,
            CertificateChange::FinishCaRotation { certificate_pem } => {
                self.finish_route_ca_rotation(certificate_pem)?;
            }
            CertificateChange::RetireUpload { host, now_ms } => {
                self.retire_upload(host, *now_ms)?
            }
            CertificateChange::WithdrawUpload { host } => self.withdraw_upload(host)?,
            CertificateChange::ReplaceKey { host } => self.replace_route_key(host)?,
            CertificateChange::RecordRevocation { id, outcome } => {
                self.record_revocation(*id, outcome)
            }
        }
        Ok(ApplyReply::Done)
    }

    fn begin_route_ca_rotation(&mut self, next: &InternalCa) -> Result<(), ApplyError> {
        let Some(current) = self.state.certificates().ca() else {
            return Err(ApplyError::NotNow("the cluster has no CA for routes yet".to_owned()));
        };
        // If `next` is already the current CA, the command is a duplicate from a finished rotation, and is ignored.
        if current != next {
            self.edit_issuers(|issuers| issuers.next_ca = Some(next.clone()));
        }
        Ok(())
    }

    fn finish_route_ca_rotation(&mut self, certificate_pem: &str) -> Result<(), ApplyError> {
        let store = self.state.certificates();
        if store.ca().is_some_and(|ca| ca.certificate_pem == certificate_pem) {
            return Ok(());
        }
        if store.next_ca().is_none_or(|next| next.certificate_pem != certificate_pem) {
            let reason = "another rotation of the CA for routes has begun meanwhile";
            return Err(ApplyError::NotNow(reason.to_owned()));
        }
        self.edit_issuers(|issuers| {
            issuers.ca = issuers.next_ca.take();
            issuers.ca_generation = issuers.ca_generation.saturating_add(1);
        });
        Ok(())
    }

    fn set_uploaded_certificate(
        &mut self,
        host: &str,
        certificate: Option<&TlsCertificate>,
    ) -> Result<(), ApplyError> {
        validate::host("host", host).map_err(ApplyError::Invalid)?;
        let uploaded = &self.state.certificates().uploaded;
        let before = uploaded.get(host).map(Arc::as_ref);
        if before == certificate {
            return Ok(());
        }
        if before.is_none() && uploaded.len() >= MAX_UPLOADS {
            let problem = format!("a cluster has at most {MAX_UPLOADS} uploaded certificates");
            return Err(ApplyError::Invalid(ValidationError { field: "host".into(), problem }));
        }
        self.state.edit_certificates(|store| match certificate {
            Some(new) => store.uploaded.insert(host.to_owned(), Arc::new(new.clone())),
            None => store.uploaded.remove(host),
        });
        self.state.tables.endpoints_version = self.index;
        Ok(())
    }

    fn retry_issuance(&mut self, host: &str, new_key: bool) -> Result<(), ApplyError> {
        if self.issuer_for_host(host) == RouteTls::Off {
            return Err(ApplyError::NotNow(format!(
                "the cluster obtains no certificate for `{host}`"
            )));
        }
        let before = self.state.certificates().issuance(host).cloned().unwrap_or_default();
        let after = IssuanceState {
            needs_new_key: before.needs_new_key || new_key && before.certificate.is_some(),
            is_forced: true,
            dns: None,
            failure: None,
            ..before.clone()
        };
        if after != before {
            self.write_issuance(host, after);
        }
        Ok(())
    }

    fn set_acme_account(
        &mut self,
        directory: &str,
        expected_url: Option<&String>,
        account: Option<&AcmeAccount>,
    ) -> Result<(), ApplyError> {
        let current_url = self.state.certificates().account(directory).map(|account| &account.url);
        if current_url != expected_url || account.is_some_and(|new| new.directory != directory) {
            return Err(ApplyError::NotNow("the ACME account changed meanwhile".to_owned()));
        }
        self.edit_issuers(|issuers| {
            issuers.accounts.retain(|current| current.directory != directory);
            issuers.accounts.splice(..0, account.cloned());
            issuers.accounts.truncate(MAX_ACME_ACCOUNTS);
        });
        Ok(())
    }

    /// Applies one issuance step. Returns `None` if the step is refused.
    fn advance_issuance(
        &mut self,
        IssuanceUpdate { host, version, step }: &IssuanceUpdate,
    ) -> Option<()> {
        let store = self.state.certificates();
        let current = store.issuance(host);
        let has_capacity = current.is_some() || store.issuances.len() < MAX_ISSUANCES;
        let mut issuance = current.cloned().unwrap_or_default();
        if issuance.version != *version
            || !has_capacity
            || !self.is_step_allowed(host, &issuance, step)
        {
            return None;
        }
        let mut challenge = None;
        let attempt_cleared = IssuanceState {
            is_forced: false,
            dns: None,
            order: None,
            failure: None,
            ..issuance.clone()
        };
        match step {
            IssuanceStep::LookedUp(dns) => issuance.dns.clone_from(dns),
            IssuanceStep::Ordered(order) => {
                (issuance.order, issuance.dns) = (Some(order.clone()), None)
            }
            IssuanceStep::Challenged(new) => challenge = Some(new),
            IssuanceStep::Failed { failure, keeps_order } => {
                let why = failure.problem.as_str().into();
                self.record_object_event(
                    EventKind::Certificate,
                    host,
                    EventDetail::NotIssued { why },
                );
                let order = issuance.order.filter(|_| *keeps_order);
                issuance =
                    IssuanceState { order, failure: Some(failure.clone()), ..attempt_cleared };
            }
            IssuanceStep::Issued { certificate, at_ms } => {
                self.record_object_event(EventKind::Certificate, host, EventDetail::Issued);
                let certificate = Some(certificate.clone());
                issuance =
                    IssuanceState { certificate, obtained_ms: *at_ms, ..IssuanceState::default() };
                self.state.tables.endpoints_version = self.index;
            }
            IssuanceStep::Window { start_ms, end_ms } => {
                issuance.window_ms = Some((*start_ms, *end_ms))
            }
            IssuanceStep::Abandon => issuance = attempt_cleared,
            IssuanceStep::Forget => issuance = IssuanceState::default(),
        }
        self.set_challenge(host, challenge);
        self.write_issuance(host, issuance);
        Some(())
    }

    /// Returns whether the step is still valid. Routes, uploads and settings may have changed since it was proposed.
    fn is_step_allowed(&self, host: &str, issuance: &IssuanceState, step: &IssuanceStep) -> bool {
        let (store, issuer) = (self.state.certificates(), self.issuer_for_host(host));
        let directory = self.state.ingress_settings().acme.directory_url();
        match step {
            IssuanceStep::LookedUp(_) | IssuanceStep::Failed { .. } => issuer == RouteTls::Auto,
            IssuanceStep::Ordered(order) => {
                issuer == RouteTls::Auto
                    && store
                        .account(directory)
                        .is_some_and(|account| account.url == order.account_url)
            }
            IssuanceStep::Challenged(_) => {
                let has_capacity = store.challenges.len() < MAX_CHALLENGES;
                issuer == RouteTls::Auto && issuance.order.is_some() && has_capacity
            }
            IssuanceStep::Issued { certificate, .. } => match certificate.source {
                CertificateSource::Uploaded => false,
                CertificateSource::Internal => issuer == RouteTls::Internal,
                // The certificate counts against the CA's rate limits, so it is kept even if its route was just
                // removed.
                CertificateSource::Acme { .. } => {
                    issuer != RouteTls::Internal
                        && issuance.order.is_some()
                        && certificate.is_issued_by(directory)
                }
            },
            IssuanceStep::Window { start_ms, end_ms } => {
                issuance.certificate.is_some() && issuance.order.is_none() && start_ms < end_ms
            }
            IssuanceStep::Abandon => true,
            IssuanceStep::Forget => issuer == RouteTls::Off,
        }
    }

    /// Returns the issuer of a host's certificate, or [`RouteTls::Off`] if the host has no route, or is served by an
    /// uploaded certificate or a wildcard's.
    fn issuer_for_host(&self, host: &str) -> RouteTls {
        let route = self.state.routes_of_host(host).next();
        let route = route.filter(|_| {
            self.state.certificates().uploaded_certificate(host).is_none()
                && self.state.covering_wildcard(host).is_none()
        });
        route.map_or(RouteTls::Off, |(route, _)| route.effective_tls())
    }

    fn write_issuance(&mut self, host: &str, issuance: IssuanceState) {
        let is_empty = issuance.certificate.is_none() && !issuance.has_attempt();
        let stored = Arc::new(IssuanceState { version: self.index, ..issuance });
        self.state.edit_certificates(|store| {
            if is_empty {
                store.issuances.remove(host)
            } else {
                store.issuances.insert(host.to_owned(), stored)
            }
        });
    }

    fn set_challenge(&mut self, host: &str, challenge: Option<&AcmeChallenge>) {
        if self.state.certificates().challenge(host) != challenge {
            self.state.edit_certificates(|store| match challenge {
                Some(new) => store.challenges.insert(host.to_owned(), new.clone()),
                None => store.challenges.remove(host),
            });
            self.state.tables.endpoints_version = self.index;
        }
    }

    fn edit_issuers(&mut self, edit: impl FnOnce(&mut CertificateIssuers)) {
        self.state.edit_certificates(|store| edit(Arc::make_mut(&mut store.issuers)));
    }
}
