//! Certificates for the hosts of routes. Whatever workers have to follow raises the version of endpoints.

mod replacement;

use std::sync::Arc;

use super::Step;
use crate::command::{Refusal, Reply};
use crate::event::{Happened, Kind};
use crate::ingress::certificates::{
    Account, Certificate, CertificateChange, Challenge, HostStep, InternalCa, Issuance,
    IssuanceStep, Issuers, Source, UPLOADS_MAX,
};
use crate::ingress::{ROUTES_MAX, Tls};
use crate::validate::{self, Invalid};

const ACCOUNTS_MAX: usize = 4;
/// The leader keeps far below these: it drops certificates without a route, and has few orders at once.
const ISSUANCES_MAX: usize = 2 * ROUTES_MAX;
const CHALLENGES_MAX: usize = 64;

impl Step<'_> {
    pub(super) fn change_certificates(
        &mut self,
        change: &CertificateChange,
    ) -> Result<Reply, Refusal> {
        let known = self.state.certificates();
        match change {
            CertificateChange::Upload { host, certificate } => {
                self.upload(host, certificate.as_ref())?;
            }
            CertificateChange::Retry { host, new_key } => self.retry_issuance(host, *new_key)?,
            CertificateChange::CreateCa(ca) if known.ca().is_none() => {
                self.edit_issuers(|issuers| issuers.ca = Some(ca.clone()));
            }
            CertificateChange::CreateSelfCheck(check) if known.self_check().is_none() => {
                self.edit_issuers(|issuers| issuers.self_check = Some(check.clone()));
                self.state.tables.endpoints_version = self.index;
            }
            CertificateChange::CreateCa(_) | CertificateChange::CreateSelfCheck(_) => {}
            CertificateChange::SetAccount { directory, before, account } => {
                self.set_account(directory, before.as_ref(), account.as_ref())?;
            }
            CertificateChange::Advance(steps) => {
                let (mut taken, mut refused) = (0, 0);
                for step in steps {
                    match self.advance_issuance(step) {
                        Some(()) => taken += 1,
                        None => refused += 1,
                    }
                }
                return Ok(Reply::Counted { taken, refused });
            }
            CertificateChange::BeginCaRotation(next) => self.begin_route_ca_rotation(next)?,
            CertificateChange::FinishCaRotation { certificate_pem } => {
                self.finish_route_ca_rotation(certificate_pem)?;
            }
            CertificateChange::RetireUpload { host, date_ms } => {
                self.retire_upload(host, *date_ms)?
            }
            CertificateChange::WithdrawUpload { host } => self.withdraw_upload(host)?,
            CertificateChange::ReplaceKey { host } => self.replace_route_key(host)?,
            CertificateChange::RecordRevocation { id, outcome } => {
                self.record_revocation(*id, outcome)
            }
        }
        Ok(Reply::Done)
    }

    fn begin_route_ca_rotation(&mut self, next: &InternalCa) -> Result<(), Refusal> {
        let Some(current) = self.state.certificates().ca() else {
            return Err(Refusal::NotNow("the cluster has no CA for routes yet".to_owned()));
        };
        // The command may be repeated after its rotation has finished.
        if current != next {
            self.edit_issuers(|issuers| issuers.next_ca = Some(next.clone()));
        }
        Ok(())
    }

    fn finish_route_ca_rotation(&mut self, certificate_pem: &str) -> Result<(), Refusal> {
        let known = self.state.certificates();
        if known.ca().is_some_and(|ca| ca.certificate_pem == certificate_pem) {
            return Ok(());
        }
        if known.next_ca().is_none_or(|next| next.certificate_pem != certificate_pem) {
            let reason = "another rotation of the CA for routes has begun meanwhile";
            return Err(Refusal::NotNow(reason.to_owned()));
        }
        self.edit_issuers(|issuers| {
            issuers.ca = issuers.next_ca.take();
            issuers.ca_generation = issuers.ca_generation.saturating_add(1);
        });
        Ok(())
    }

    fn upload(&mut self, host: &str, certificate: Option<&Certificate>) -> Result<(), Refusal> {
        validate::host("host", host).map_err(Refusal::Invalid)?;
        let uploaded = &self.state.certificates().uploaded;
        let before = uploaded.get(host).map(Arc::as_ref);
        if before == certificate {
            return Ok(());
        }
        if before.is_none() && uploaded.len() >= UPLOADS_MAX {
            let problem = format!("a cluster has at most {UPLOADS_MAX} uploaded certificates");
            return Err(Refusal::Invalid(Invalid { field: "host".into(), problem }));
        }
        self.state.edit_certificates(|all| match certificate {
            Some(new) => all.uploaded.insert(host.to_owned(), Arc::new(new.clone())),
            None => all.uploaded.remove(host),
        });
        self.state.tables.endpoints_version = self.index;
        Ok(())
    }

    fn retry_issuance(&mut self, host: &str, new_key: bool) -> Result<(), Refusal> {
        if self.issuer_of(host) == Tls::Off {
            return Err(Refusal::NotNow(format!(
                "the cluster obtains no certificate for `{host}`"
            )));
        }
        let before = self.state.certificates().issuance(host).cloned().unwrap_or_default();
        let after = Issuance {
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

    fn set_account(
        &mut self,
        directory: &str,
        before: Option<&String>,
        account: Option<&Account>,
    ) -> Result<(), Refusal> {
        let known = self.state.certificates().account(directory).map(|known| &known.url);
        if known != before || account.is_some_and(|new| new.directory != directory) {
            return Err(Refusal::NotNow("the ACME account changed meanwhile".to_owned()));
        }
        self.edit_issuers(|issuers| {
            issuers.accounts.retain(|known| known.directory != directory);
            issuers.accounts.splice(..0, account.cloned());
            issuers.accounts.truncate(ACCOUNTS_MAX);
        });
        Ok(())
    }

    /// None: refused.
    fn advance_issuance(&mut self, HostStep { host, version, step }: &HostStep) -> Option<()> {
        let all = self.state.certificates();
        let known = all.issuance(host);
        let has_room = known.is_some() || all.issuances.len() < ISSUANCES_MAX;
        let mut it = known.cloned().unwrap_or_default();
        if it.version != *version || !has_room || !self.admits(host, &it, step) {
            return None;
        }
        let mut challenge = None;
        let ended =
            Issuance { is_forced: false, dns: None, order: None, failure: None, ..it.clone() };
        match step {
            IssuanceStep::LookedUp(dns) => it.dns.clone_from(dns),
            IssuanceStep::Ordered(order) => (it.order, it.dns) = (Some(order.clone()), None),
            IssuanceStep::Challenged(new) => challenge = Some(new),
            IssuanceStep::Failed { failure, keeps_order } => {
                let why = failure.problem.as_str().into();
                self.record_of(Kind::Certificate, host, Happened::NotIssued { why });
                let order = it.order.filter(|_| *keeps_order);
                it = Issuance { order, failure: Some(failure.clone()), ..ended };
            }
            IssuanceStep::Issued { certificate, at_ms } => {
                self.record_of(Kind::Certificate, host, Happened::Issued);
                let certificate = Some(certificate.clone());
                it = Issuance { certificate, obtained_ms: *at_ms, ..Issuance::default() };
                self.state.tables.endpoints_version = self.index;
            }
            IssuanceStep::Window { start_ms, end_ms } => it.window_ms = Some((*start_ms, *end_ms)),
            IssuanceStep::Abandon => it = ended,
            IssuanceStep::Forget => it = Issuance::default(),
        }
        self.set_challenge(host, challenge);
        self.write_issuance(host, it);
        Some(())
    }

    /// Routes, uploads and settings may have changed since the step was made.
    fn admits(&self, host: &str, issuance: &Issuance, step: &IssuanceStep) -> bool {
        let (all, issuer) = (self.state.certificates(), self.issuer_of(host));
        let directory = self.state.ingress_settings().acme.directory_url();
        match step {
            IssuanceStep::LookedUp(_) | IssuanceStep::Failed { .. } => issuer == Tls::Auto,
            IssuanceStep::Ordered(order) => {
                issuer == Tls::Auto
                    && all.account(directory).is_some_and(|it| it.url == order.account_url)
            }
            IssuanceStep::Challenged(_) => {
                let has_room = all.challenges.len() < CHALLENGES_MAX;
                issuer == Tls::Auto && issuance.order.is_some() && has_room
            }
            IssuanceStep::Issued { certificate, .. } => match certificate.source {
                Source::Uploaded => false,
                Source::Internal => issuer == Tls::Internal,
                // It counts against the CA's limits, so it is kept even if its route has just gone.
                Source::Acme { .. } => {
                    issuer != Tls::Internal
                        && issuance.order.is_some()
                        && certificate.is_from(directory)
                }
            },
            IssuanceStep::Window { start_ms, end_ms } => {
                issuance.certificate.is_some() && issuance.order.is_none() && start_ms < end_ms
            }
            IssuanceStep::Abandon => true,
            IssuanceStep::Forget => issuer == Tls::Off,
        }
    }

    /// [`Tls::Off`] also for a host without a route, or with an uploaded certificate.
    fn issuer_of(&self, host: &str) -> Tls {
        let route = self.state.routes_of_host(host).next();
        let route = route.filter(|_| self.state.certificates().uploaded_for(host).is_none());
        route.map_or(Tls::Off, |(route, _)| route.tls_in_force())
    }

    fn write_issuance(&mut self, host: &str, issuance: Issuance) {
        let is_empty = issuance.certificate.is_none() && !issuance.has_attempt();
        let stored = Arc::new(Issuance { version: self.index, ..issuance });
        self.state.edit_certificates(|all| match is_empty {
            true => all.issuances.remove(host),
            false => all.issuances.insert(host.to_owned(), stored),
        });
    }

    fn set_challenge(&mut self, host: &str, challenge: Option<&Challenge>) {
        if self.state.certificates().challenge(host) != challenge {
            self.state.edit_certificates(|all| match challenge {
                Some(new) => all.challenges.insert(host.to_owned(), new.clone()),
                None => all.challenges.remove(host),
            });
            self.state.tables.endpoints_version = self.index;
        }
    }

    fn edit_issuers(&mut self, edit: impl FnOnce(&mut Issuers)) {
        self.state.edit_certificates(|all| edit(Arc::make_mut(&mut all.issuers)));
    }
}
