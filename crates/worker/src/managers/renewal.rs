//! Renews the node certificate without a restart. Open connections are unaffected, and new connections use the new
//! identity.
//!
//! A renewal is due when the certificate reaches a certain age, when the managers change the set of CAs, or when they
//! require a shorter validity.
//!
//! A certificate is unusable if it expired while the host was off or suspended, or if the signing manager's clock was
//! ahead. Its key still identifies the node, so a manager readmits the node (`Recover`), and the node keeps its id and
//! its containers. A new certificate that is not currently valid is rejected.
//!
//! A certificate must be valid by both the managers' clock and the local clock, which may lag by more than the
//! certificate's lifetime. The managers' time, as received in a session, is therefore checked too. Before any session
//! has delivered that time, the node relies on a manager's refusal of the certificate to learn that it is invalid.

mod rpc;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::Backoff;
use cluster_identity::{CaDigest, Identity, LeafCertificate, TlsIdentity, now_unix, renew_at};
use tokio::sync::watch;

use crate::managers::ManagerAddresses;
use crate::managers::trust::{CertificateRequirements, ManagerClock, TrustState};

/// How often the wall clock is checked, because it may be stepped.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum random delay before a renewal after a trust change, which all nodes receive at the same time.
const MAX_JITTER: Duration = Duration::from_secs(2);
const INITIAL_RETRY_DELAY: Duration = Duration::from_millis(500);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(300);

/// The next action of the renewal loop, given the certificate and the current time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RenewalAction {
    /// No renewal is due for this many seconds.
    Wait(u64),
    Renew,
    /// The certificate has expired or is not yet valid, so it cannot authenticate a normal renewal.
    Recover,
}

/// The current Unix time in seconds, by the local clock and by the managers' clock.
#[derive(Clone, Copy, Debug)]
struct ClockReadings {
    local: u64,
    manager: u64,
}

fn next_action(
    leaf: &LeafCertificate,
    clocks: ClockReadings,
    jitter: f64,
    is_compliant: bool,
) -> RenewalAction {
    let ClockReadings { local, manager } = clocks;
    // The clock that is ahead decides when the certificate expires. If the local clock is ahead, it was ahead by the
    // same skew when the certificate was issued, so `not_before` is shifted by the skew to convert it to local time.
    let (now, skew) = (local.max(manager), local.saturating_sub(manager));
    let due = renew_at(leaf.not_before.saturating_add(skew), leaf.not_after, jitter);
    if !(leaf.is_valid_at(local) && leaf.is_valid_at(manager)) {
        RenewalAction::Recover
    } else if now >= due || !is_compliant {
        RenewalAction::Renew
    } else {
        RenewalAction::Wait(due - now)
    }
}

/// Returns whether a certificate meets the managers' requirements, regardless of its age.
fn meets_requirements(
    identity: &Identity,
    leaf: &LeafCertificate,
    now: u64,
    required: Option<&CertificateRequirements>,
) -> bool {
    required.is_none_or(|required| {
        identity.ca_pem == required.ca_bundle
            && identity.is_issued_by(&required.ca_bundle)
            && leaf.expires_within(required.cert_validity_s, now)
    })
}

/// Runs the renewal loop. Never returns.
pub async fn run(
    tls: TlsIdentity,
    dir: PathBuf,
    managers: Arc<ManagerAddresses>,
    mut trust: watch::Receiver<TrustState>,
) {
    let jitter = rand::random();
    let mut backoff = Backoff::new(INITIAL_RETRY_DELAY, MAX_RETRY_DELAY);
    let mut failures = 0u32;
    // The CAs that were last confirmed to the managers during a CA rotation.
    let mut confirmed_cas: Option<Vec<CaDigest>> = None;
    // The clock of the manager that signed the newest certificate, derived from its issue time. The managers' time that
    // a session delivered may be stale and wrong.
    let mut signer_clock: Option<ManagerClock> = None;
    let mut just_renewed = false;
    loop {
        let state = trust.borrow_and_update().clone();
        let (identity, leaf, now) = (tls.identity(), tls.leaf(), now_unix());
        let is_compliant = meets_requirements(&identity, &leaf, now, state.requirements.as_ref());
        let clocks = ClockReadings {
            local: now,
            manager: signer_clock.max(state.manager_clock).map_or(now, ManagerClock::now),
        };
        let action = if state.refused_not_after == Some(leaf.not_after) {
            RenewalAction::Recover
        } else {
            next_action(&leaf, clocks, jitter, is_compliant)
        };
        if just_renewed && !matches!(action, RenewalAction::Wait(_)) {
            // The new certificate already needs replacing. Back off, because the next one may be no better.
            just_renewed = false;
            tokio::time::sleep(backoff.next_delay()).await;
            continue;
        }
        let trusted_cas = identity.ca_digests();
        let must_confirm =
            is_compliant && state.requirements.is_some_and(|required| required.needs_confirmation);
        let manager = managers.for_request(failures);
        let result = match action {
            RenewalAction::Wait(_)
                if must_confirm && confirmed_cas.as_ref() != Some(&trusted_cas) =>
            {
                let sent = rpc::confirm_trust(&tls, &manager).await;
                sent.map(|()| confirmed_cas = Some(trusted_cas))
            }
            RenewalAction::Wait(seconds) => {
                backoff.reset();
                (failures, just_renewed) = (0, false);
                let delay = CHECK_INTERVAL.min(Duration::from_secs(seconds));
                tokio::select! {
                    () = tokio::time::sleep(delay) => {}
                    changed = trust.changed() => match changed {
                        Ok(()) => tokio::time::sleep(MAX_JITTER.mul_f64(rand::random())).await,
                        // The session loop has ended permanently, but the certificate still ages.
                        Err(_) => tokio::time::sleep(delay).await,
                    },
                }
                continue;
            }
            RenewalAction::Renew => rpc::renew(&tls, &dir, &manager).await,
            RenewalAction::Recover => rpc::recover(&tls, &dir, &manager).await,
        };
        match result {
            Ok(()) => {
                failures = 0;
                if !matches!(action, RenewalAction::Wait(_)) {
                    just_renewed = true;
                    signer_clock = Some(ManagerClock::new(tls.leaf().issued_at()));
                }
            }
            Err(error) => {
                failures += 1;
                let error = format!("{error:#}");
                let (not_after, expired) = (leaf.not_after, now > leaf.not_after);
                if failures.is_power_of_two() {
                    tracing::warn!(
                        error,
                        not_after,
                        expired,
                        failures,
                        "failed to renew the certificate; retrying"
                    );
                }
                tokio::time::sleep(backoff.next_delay()).await;
            }
        }
    }
}

#[cfg(test)]
mod tests;
