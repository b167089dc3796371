//! Gives up a certificate. Unless it is withdrawn, it serves until its successor has been issued.

use std::sync::Arc;

use super::ISSUANCES_MAX;
use crate::apply::Step;
use crate::command::Refusal;
use crate::event::{Happened, Kind};
use crate::ingress::certificates::{Issuance, Revocation, RevocationOutcome, Source};
use crate::ingress::{ROUTES_MAX, Tls};

const REVOCATIONS_MAX: usize = ROUTES_MAX;

impl Step<'_> {
    pub(super) fn retire_upload(&mut self, name: &str, date_ms: u64) -> Result<(), Refusal> {
        let all = self.state.certificates();
        let Some(upload) = all.uploaded.get(name) else { return Ok(()) };
        let upload = upload.clone();
        let uses_upload = |host: &&String| all.uploaded_for(host).is_some_and(|it| it.0 == name);
        let hosts = self.state.routes().map(|(route, _)| &route.host);
        let mut hosts: Vec<String> = hosts.filter(uses_upload).cloned().collect();
        hosts.dedup();
        self.upload(name, None)?;
        if upload.not_after_ms <= date_ms {
            return Ok(());
        }
        for host in hosts {
            let (all, issuer) = (self.state.certificates(), self.issuer_of(&host));
            let issuance = all.issuance(&host).cloned().unwrap_or_default();
            let gets_successor =
                issuer == Tls::Internal || issuer == Tls::Auto && !host.starts_with('*');
            let has_room = all.issuances.len() < ISSUANCES_MAX;
            if gets_successor && has_room && !has_usable_certificate(&issuance, issuer, date_ms) {
                let certificate = Some(upload.clone());
                self.write_issuance(&host, Issuance { certificate, window_ms: None, ..issuance });
            }
        }
        Ok(())
    }

    pub(super) fn withdraw_upload(&mut self, name: &str) -> Result<(), Refusal> {
        self.upload(name, None)?;
        for host in self.state.certificates().hosts_with_retired_upload(name) {
            let issuance = self.state.certificates().issuance(&host).cloned().unwrap_or_default();
            self.write_issuance(&host, Issuance { certificate: None, ..issuance });
            self.state.tables.endpoints_version = self.index;
        }
        Ok(())
    }

    pub(super) fn replace_route_key(&mut self, host: &str) -> Result<(), Refusal> {
        if self.state.certificates().revocations().len() >= REVOCATIONS_MAX {
            let reason = format!("{REVOCATIONS_MAX} certificates already wait to be revoked");
            return Err(Refusal::NotNow(reason));
        }
        self.retry_issuance(host, true)?;
        let all = self.state.certificates();
        if let Some((_, certificate)) = all.serving(host)
            && let Source::Acme { directory } = &certificate.source
            && all.revocations_of(host).iter().all(|it| it.chain_pem != certificate.chain_pem)
        {
            let revocation = Arc::new(Revocation {
                id: self.index,
                host: host.to_owned(),
                directory: directory.clone(),
                chain_pem: certificate.chain_pem.clone(),
                not_after_ms: certificate.not_after_ms,
                problem: None,
            });
            let position = all.revocations().partition_point(|it| it.host.as_str() <= host);
            self.edit_issuers(|issuers| issuers.revocations.insert(position, revocation));
        }
        Ok(())
    }

    pub(super) fn record_revocation(&mut self, id: u64, outcome: &RevocationOutcome) {
        let pending = self.state.certificates().revocations();
        let Some(position) = pending.iter().position(|it| it.id == id) else { return };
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
        self.record_of(Kind::Certificate, &host, Happened::Noted { text });
    }
}

fn has_usable_certificate(issuance: &Issuance, issuer: Tls, date_ms: u64) -> bool {
    let Some(certificate) = &issuance.certificate else { return false };
    let is_from_issuer = matches!(
        (&certificate.source, issuer),
        (Source::Internal, Tls::Internal) | (Source::Acme { .. }, Tls::Auto)
    );
    is_from_issuer && certificate.not_after_ms > date_ms && !issuance.needs_new_key
}
