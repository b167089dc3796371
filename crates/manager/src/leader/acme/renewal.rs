//! Fetches the CA's suggested renewal window for a certificate (RFC 9773). Before a CA revokes a certificate, it moves
//! the window to an earlier time, so that the certificate is replaced first.

use cluster_identity::routes::acme_renewal_id;
use cluster_model::ingress::certificates::IssuanceStep;
use cluster_planner::acme::AcmeJobOutcome;
use instant_acme::{CertificateIdentifier, Error, SuggestedWindow};

use super::account::{self, AccountManager};
use super::error::AcmeError;
use super::host::{HostJob, JobInterrupted};

const RETRY_DELAY_MS: u64 = 6 * 3_600_000;

/// Returns the identifier of the host's certificate, if the configured CA issued it and it has not expired.
pub fn certificate_id(host: &HostJob) -> Option<CertificateIdentifier<'static>> {
    let certificate = host.issuance.certificate.as_ref()?;
    let is_known_to_ca = certificate.is_issued_by(host.settings().directory_url())
        && certificate.not_after_ms > host.wall_clock_ms();
    let (issuer, serial) = acme_renewal_id(&certificate.chain_pem).filter(|_| is_known_to_ca)?;
    Some(CertificateIdentifier::new(issuer.into(), serial.into()))
}

pub async fn fetch_renewal_info(
    host: &mut HostJob,
    accounts: &AccountManager,
) -> Result<AcmeJobOutcome, JobInterrupted> {
    // The time at which the certificate was obtained identifies it in the outcome (`subject`).
    let obtained_ms = host.issuance.obtained_ms;
    let (Some(id), Some(stored)) = (certificate_id(host), account::stored_account(host)) else {
        return Ok(AcmeJobOutcome::RenewalQueried { subject: obtained_ms, retry_after_ms: None });
    };
    let request = async {
        let account = account::load(&stored, &accounts.http_client(host).await?).await?;
        Ok::<_, AcmeError>(account.renewal_info(&id).await?)
    };
    let retry_after_ms = match request.await {
        Ok((info, retry_after)) => {
            let window = window_to_ms(&info.suggested_window);
            if let Some((start_ms, end_ms)) = window.filter(|_| window != host.issuance.window_ms) {
                host.commit_step(IssuanceStep::Window { start_ms, end_ms }).await?;
                if let Some(reason) = info.explanation_url {
                    tracing::info!(host = host.name, reason, "the CA moved the renewal");
                }
            }
            u64::try_from(retry_after.as_millis()).ok()
        }
        Err(AcmeError::Request(Error::Unsupported(_))) => None,
        Err(failure) => {
            let reason = failure.user_message(&stored.directory);
            tracing::debug!(host = host.name, reason, "no renewal information");
            Some(RETRY_DELAY_MS)
        }
    };
    Ok(AcmeJobOutcome::RenewalQueried { subject: obtained_ms, retry_after_ms })
}

/// Returns the window in Unix milliseconds. A window that does not end after its start must be treated as no response.
fn window_to_ms(window: &SuggestedWindow) -> Option<(u64, u64)> {
    let [start, end] =
        [window.start, window.end].map(|time| u64::try_from(time.unix_timestamp()).unwrap_or(0));
    (start < end).then_some((start * 1000, end * 1000))
}
