//! Replaces the keys of the cluster's ACME accounts (RFC 8555, section 7.3.5). Any manager can run it.
//!
//! The accounts keep their URLs, bindings and authorizations, and no certificate changes. `instant_acme` reveals the
//! new key only after the CA has accepted it, so a crash before the key is stored leaves an account that the cluster
//! cannot use. The same happens if an attacker with a stolen key changes it first. In both cases the user can discard
//! the account, and the next order creates a new one.

use std::time::Duration;

use cluster_model::State;
use cluster_model::cluster::Secret;
use cluster_model::ingress::certificates::{AcmeAccount, CertificateChange};
use cluster_pb::control::v1::AcmeKeyRotation;

use super::account::{self, AccountManager};
use super::error::AcmeError;
use super::host::{HostJob, JobInterrupted};
use crate::context::ManagerContext;

/// The only copy of a new key is in memory, so storing it is retried for longer than an election takes.
const STORE_ATTEMPTS: u32 = 10;
const STORE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Rotates the keys of all accounts. With `force`, an account whose key cannot be replaced is discarded. The caller
/// must not cancel this future.
pub async fn rotate_account_keys(
    context: ManagerContext,
    state: State,
    force: bool,
) -> Vec<AcmeKeyRotation> {
    // A `HostJob` provides the settings and proposes changes. Its host name is not needed here.
    let (host, accounts) =
        (HostJob::new(&context, &state, String::new()), AccountManager::default());
    let mut results = Vec::new();
    // Storing an account moves it to the front of the list, so iterating in reverse preserves the order of the
    // accounts.
    for old in state.certificates().accounts().iter().rev() {
        let result = Box::pin(rotate(&host, &accounts, old, force)).await;
        tracing::info!(
            directory = old.directory,
            error = result.error,
            discarded = result.discarded,
            "attempted to rotate the key of an ACME account"
        );
        results.push(result);
    }
    results
}

async fn rotate(
    host: &HostJob,
    accounts: &AccountManager,
    old: &AcmeAccount,
    force: bool,
) -> AcmeKeyRotation {
    let mut result = AcmeKeyRotation { directory: old.directory.clone(), ..Default::default() };
    match change_key(host, accounts, old).await {
        Ok(key) => {
            if store_account(host, old, Some(AcmeAccount { key, ..old.clone() })).await.is_err() {
                result.error = "the CA accepted a new key, but storing it failed".to_owned();
            }
        }
        Err(failure) => {
            result.error = match failure {
                // The library returns this error if the CA does not support key changes.
                AcmeError::Request(instant_acme::Error::Str(reason)) => reason.to_owned(),
                other => other.user_message(&old.directory),
            };
            if force {
                if !deactivate(host, accounts, old).await.unwrap_or(false) {
                    result.error.push_str("; the account could not be deactivated either, so a stolen key may still work");
                }
                result.discarded = store_account(host, old, None).await.is_ok();
            }
        }
    }
    result
}

async fn change_key(
    host: &HostJob,
    accounts: &AccountManager,
    old: &AcmeAccount,
) -> Result<Secret, AcmeError> {
    let http = accounts.http_client(host).await?;
    let mut loaded = account::load(old, &http).await?;
    let credentials = loaded.update_key().await?;
    Ok(Secret::new(hex::encode(credentials.private_key().secret_pkcs8_der())))
}

/// Returns whether the CA deactivated the account.
async fn deactivate(
    host: &HostJob,
    accounts: &AccountManager,
    old: &AcmeAccount,
) -> Result<bool, AcmeError> {
    let http = accounts.http_client(host).await?;
    let loaded = account::load(old, &http).await?;
    loaded.deactivate().await?;
    // The library ignores the status of this response, so a refusal would count as success.
    Ok(http.last_response().status.is_success())
}

/// Replaces the stored account, or removes it.
async fn store_account(
    host: &HostJob,
    old: &AcmeAccount,
    new: Option<AcmeAccount>,
) -> Result<(), JobInterrupted> {
    let (directory, before) = (old.directory.clone(), Some(old.url.clone()));
    let change = CertificateChange::SetAccount { directory, before, account: new };
    for _ in 1..STORE_ATTEMPTS {
        if host.propose(change.clone()).await.is_ok() {
            return Ok(());
        }
        tokio::time::sleep(STORE_RETRY_DELAY).await;
    }
    host.propose(change).await.map(drop)
}
