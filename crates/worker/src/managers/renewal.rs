//! A fresh certificate in time, without a restart: connections that are open go on, the next ones
//! use the new identity.
//!
//! A renewal is due at an age, when the managers want other CAs, or when they want certificates that end sooner. A
//! certificate cannot be used if it expired while the machine was off or asleep, or if the clock of the manager that
//! signed it was ahead. Its key still identifies the node, so a manager takes the node back (`Recover`), with its id
//! and its containers. A new certificate that is not valid now is not accepted in the first place.
//!
//! A certificate has to be valid by the managers' clock and by this machine's, which may be behind by more than its
//! lifetime. So the managers' date counts as well, as a session receives it; and before there is one, a manager's
//! refusal of the certificate is trusted.

mod calls;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::Backoff;
use cluster_identity::{CaDigest, Identity, Leaf, TlsIdentity, now_unix, renew_at};
use tokio::sync::watch;

use crate::managers::Managers;
use crate::managers::trust::{Date, TrustState, WantedCertificate};

/// The clock is checked this often, because it may be set.
const CHECK_PERIOD: Duration = Duration::from_secs(10);
/// All nodes receive a change at once; their renewals are spread over this time.
const SPREAD: Duration = Duration::from_secs(2);
const RETRY_FIRST: Duration = Duration::from_millis(500);
const RETRY_MAX: Duration = Duration::from_secs(300);

/// What to do, given certificate and clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Next {
    /// Nothing for so many seconds.
    Wait(u64),
    Renew,
    /// It expired, or is not valid yet: it cannot be used.
    Recover,
}

/// The date as it is here, and as the managers have it.
#[derive(Clone, Copy, Debug)]
struct Dates {
    here: u64,
    there: u64,
}

fn next_step(leaf: &Leaf, dates: Dates, jitter: f64, is_wanted: bool) -> Next {
    let Dates { here, there } = dates;
    // The clock that is ahead is the first to show the end. It had its lead when the certificate was made, too.
    let (now, lead) = (here.max(there), here.saturating_sub(there));
    let due = renew_at(leaf.not_before.saturating_add(lead), leaf.not_after, jitter);
    if !(leaf.is_valid_at(here) && leaf.is_valid_at(there)) {
        Next::Recover
    } else if now >= due || !is_wanted {
        Next::Renew
    } else {
        Next::Wait(due - now)
    }
}

/// Whether a certificate is as the managers want it, its age apart.
fn is_wanted(
    identity: &Identity,
    leaf: &Leaf,
    now: u64,
    wanted: Option<&WantedCertificate>,
) -> bool {
    wanted.is_none_or(|wanted| {
        identity.ca_pem == wanted.cas
            && identity.is_issued_by(&wanted.cas)
            && leaf.ends_in_time(wanted.cert_validity_s, now)
    })
}

/// Renews for ever.
pub async fn run(
    tls: TlsIdentity,
    dir: PathBuf,
    managers: Arc<Managers>,
    mut trust: watch::Receiver<TrustState>,
) {
    let jitter = rand::random();
    let mut backoff = Backoff::new(RETRY_FIRST, RETRY_MAX);
    let mut failures = 0u32;
    // The CAs that were last confirmed to the managers during a CA rotation.
    let mut confirmed: Option<Vec<CaDigest>> = None;
    // A new certificate shows its signer's date too: the one that a session received may be old and wrong.
    let mut signed: Option<Date> = None;
    let mut is_fresh = false;
    loop {
        let state = trust.borrow_and_update().clone();
        let (identity, leaf, now) = (tls.identity(), tls.leaf(), now_unix());
        let fits = is_wanted(&identity, &leaf, now, state.wanted.as_ref());
        let dates = Dates { here: now, there: signed.max(state.date).map_or(now, Date::now) };
        let next = match state.refused == Some(leaf.not_after) {
            true => Next::Recover,
            false => next_step(&leaf, dates, jitter, fits),
        };
        if is_fresh && !matches!(next, Next::Wait(_)) {
            // The next one may be no better.
            is_fresh = false;
            tokio::time::sleep(backoff.next_delay()).await;
            continue;
        }
        let trusted = identity.ca_digests();
        let owes = fits && state.wanted.is_some_and(|wanted| wanted.confirm);
        let done = match next {
            Next::Wait(_) if owes && confirmed.as_ref() != Some(&trusted) => {
                let sent = calls::confirm(&tls, &managers).await;
                sent.map(|()| confirmed = Some(trusted))
            }
            Next::Wait(seconds) => {
                backoff.reset();
                is_fresh = false;
                let left = CHECK_PERIOD.min(Duration::from_secs(seconds));
                tokio::select! {
                    () = tokio::time::sleep(left) => {}
                    changed = trust.changed() => match changed {
                        Ok(()) => tokio::time::sleep(SPREAD.mul_f64(rand::random())).await,
                        // The session is over for good; certificates age nevertheless.
                        Err(_) => tokio::time::sleep(left).await,
                    },
                }
                continue;
            }
            Next::Renew => calls::renew(&tls, &dir, &managers).await,
            Next::Recover => calls::recover(&tls, &dir, &managers).await,
        };
        match done {
            Ok(()) => {
                failures = 0;
                if !matches!(next, Next::Wait(_)) {
                    is_fresh = true;
                    signed = Some(Date::new(tls.leaf().made()));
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
                        "the certificate could not be renewed; trying again"
                    );
                }
                tokio::time::sleep(backoff.next_delay()).await;
            }
        }
    }
}

#[cfg(test)]
mod tests;
