//! Revokes certificates whose keys are compromised (RFC 8555, section 7.6).
//!
//! A revocation stays in the state until the CA has accepted it or the certificate has expired. A new leader therefore
//! continues it, and a refusal remains a warning for as long as the key can be abused.

use std::time::Duration;

use cluster_model::ingress::certificates::{CertificateChange, Revocation, RevocationOutcome};
use cluster_planner::acme::due_revocations;
use instant_acme::{RevocationReason, RevocationRequest};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

use super::account::{self, Accounts};
use super::failure::Failure;
use super::host::Host;
use super::http::Http;
use crate::context::Context;

const FIRST_BACK_OFF: Duration = Duration::from_secs(1);
const BACK_OFF_MAX: Duration = Duration::from_secs(600);

pub async fn run(context: &Context, accounts: &Accounts) -> anyhow::Result<()> {
    let mut feed = context.raft.feed();
    let mut back_off = FIRST_BACK_OFF;
    loop {
        feed.mark_unchanged();
        if revoke_due(context, accounts).await {
            back_off = FIRST_BACK_OFF;
            feed.changed().await?;
        } else {
            tokio::time::sleep(back_off).await;
            back_off = (back_off * 2).min(BACK_OFF_MAX);
        }
    }
}

/// Returns false if an attempt has to be repeated.
async fn revoke_due(context: &Context, accounts: &Accounts) -> bool {
    let state = context.raft.view().state;
    let due: Vec<&Revocation> = due_revocations(&state).collect();
    let mut is_complete = true;
    for revocation in due {
        let host = Host::new(context, &state, revocation.host.clone());
        let outcome = attempt(&host, accounts, revocation).await;
        if let RevocationOutcome::Postponed(reason) = &outcome {
            tracing::warn!(host = host.name, reason, "failed to revoke a certificate");
            is_complete = false;
            if revocation.problem.as_ref() == Some(reason) {
                continue;
            }
        }
        let change = CertificateChange::RecordRevocation { id: revocation.id, outcome };
        is_complete &= host.propose(change).await.is_ok();
    }
    is_complete
}

async fn attempt(host: &Host, accounts: &Accounts, revocation: &Revocation) -> RevocationOutcome {
    if revocation.not_after_ms <= host.date_ms() {
        return RevocationOutcome::Expired;
    }
    // The CA wrote part of the text, which is shown on terminals.
    let text = |it: Failure| it.text(&revocation.directory).replace(char::is_control, " ");
    let http = match accounts.http(host).await {
        Ok(http) => http,
        Err(failure) => return RevocationOutcome::Postponed(text(failure)),
    };
    host.wait_for_workers().await;
    let mut result = request(host, &http, revocation, Some(RevocationReason::KeyCompromise)).await;
    // A CA may restrict the reasons that an account can give.
    if result.as_ref().is_err_and(|failure| !failure.is_temporary(http.last())) {
        result = request(host, &http, revocation, None).await;
    }
    match result {
        Ok(()) => RevocationOutcome::Revoked,
        Err(failure) => RevocationOutcome::Postponed(text(failure)),
    }
}

async fn request(
    host: &Host,
    http: &Http,
    revocation: &Revocation,
    reason: Option<RevocationReason>,
) -> Result<(), Failure> {
    // The account's key may have been rotated since this pass began.
    let state = host.context.raft.view().state;
    let stored = state.certificates().account(&revocation.directory);
    let stored =
        stored.ok_or_else(|| Failure::Settings("the cluster has no account with its CA".into()))?;
    let certificate = CertificateDer::from_pem_slice(revocation.chain_pem.as_bytes())
        .map_err(|error| Failure::Order(format!("failed to read the certificate: {error}")))?;
    let request = RevocationRequest { certificate: &certificate, reason };
    match account::load(stored, http).await?.revoke(&request).await.map_err(Failure::from) {
        Err(failure) if failure.is_already_revoked() => Ok(()),
        result => result,
    }
}
