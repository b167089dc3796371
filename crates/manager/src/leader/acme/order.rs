//! Starts or resumes one ACME order, and drives it to a certificate or a failure (RFC 8555, section 7.4).
//!
//! The order's status at the CA decides each step, so steps are safe to repeat. The order and its key are stored before
//! they are used, and a challenge is stored before the CA is asked to validate it.

use std::time::Duration;

use cluster_identity::SecretPem;
use cluster_identity::routes::{CertificateChain, new_key, signing_request};
use cluster_model::cluster::Secret;
use cluster_model::ingress::certificates::{
    AcmeChallenge, AcmeOrder as StoredOrder, CertificateSource, IssuanceStep,
};
use cluster_planner::acme::{AcmeJobOutcome, failed_order};
use instant_acme::{
    Account, AuthorizationStatus, ChallengeHandle, ChallengeStatus, ChallengeType, Error,
    Identifier, NewOrder, Order, OrderStatus, Problem,
};
use tokio::time::{Instant, sleep};

use super::account::AccountManager;
use super::error::{AcmeError, problem_detail};
use super::host::{HostJob, JobInterrupted};
use super::http::{AcmeHttpClient, ResponseInfo};
use super::{dns_challenge, dns_check, renewal};
use crate::route_ca;

/// After this time the order is left for the next attempt, so that another host's job can run.
const ORDER_TIMEOUT: Duration = Duration::from_secs(180);
const INITIAL_POLL_INTERVAL: Duration = Duration::from_millis(250);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Upper limit for the CA's `Retry-After` while an order is polled. A long delay could leave the host name without a
/// certificate for that time.
const MAX_POLL_RETRY_AFTER: Duration = Duration::from_secs(30);
/// Maximum number of retries after `badNonce`. A CA may reject any nonce.
const MAX_BAD_NONCES: u32 = 20;
/// An order is abandoned after this many failures, even if each seemed temporary. An order that is only slow is kept
/// until the CA ends it.
const MAX_ORDER_ATTEMPTS: u32 = 4;
const MAX_TOKEN_BYTES: usize = 256;
const MAX_URL_BYTES: usize = 2048;

pub async fn run(
    host: &mut HostJob,
    accounts: &AccountManager,
) -> Result<AcmeJobOutcome, JobInterrupted> {
    let (result, response) = match accounts.http_client(host).await {
        Ok(http) => (obtain_certificate(host, accounts, &http).await, http.last_response()),
        Err(failure) => (Err(failure), ResponseInfo::default()),
    };
    let failure = match result {
        Ok(()) => return Ok(AcmeJobOutcome::Done),
        Err(AcmeError::AwaitsUser) => {
            return Ok(AcmeJobOutcome::DnsChecked { points_to_cluster: false });
        }
        Err(AcmeError::Interrupted) => {
            if host.context.raft.view().state.routes_of_host(&host.name).next().is_none() {
                dns_challenge::remove_record(host).await;
            }
            return Err(JobInterrupted);
        }
        Err(failure) => failure,
    };
    let mut problem = failure.user_message(host.settings().directory_url());
    if let AcmeError::Validation(message) = &failure
        && !host.state.uses_dns_challenge(&host.name)
    {
        let dns_problem = dns_check::check_host(host).await?.possible_problem();
        // Let's Encrypt uses this phrase when its primary validation passed and validation from other locations failed.
        let advice =
            dns_problem.as_deref().unwrap_or(if message.contains("secondary validation") {
                "the CA checks from several countries: DNS and port 80 must answer all of them"
            } else {
                "port 80 of the workers must be open to the CA"
            });
        problem = format!("{problem}; {advice}");
    }
    let (is_temporary, timed_out) =
        (failure.is_temporary(response), matches!(failure, AcmeError::Timeout));
    let retry_after = response.retry_after.filter(|_| is_temporary && !timed_out);
    let retry_after_ms = retry_after.and_then(|wait| u64::try_from(wait.as_millis()).ok());
    let failure_record =
        failed_order(&host.state, &host.name, &problem, retry_after_ms, host.wall_clock_ms());
    let (keeps_order, reason) = (
        timed_out
            || matches!(failure, AcmeError::TxtRecord(_))
            || is_temporary && failure_record.count < MAX_ORDER_ATTEMPTS,
        failure_record.problem.clone(),
    );
    if !keeps_order {
        dns_challenge::remove_record(host).await;
    }
    host.commit_step(IssuanceStep::Failed { failure: failure_record, keeps_order }).await?;
    tracing::warn!(host = host.name, reason, "failed to obtain a certificate");
    Ok(if failure.affects_all_hosts(response) {
        AcmeJobOutcome::CaFailed
    } else {
        AcmeJobOutcome::Done
    })
}

async fn obtain_certificate(
    host: &mut HostJob,
    accounts: &AccountManager,
    http: &AcmeHttpClient,
) -> Result<(), AcmeError> {
    let (mut bad_nonces, mut recreated_account) = (0, false);
    let deadline = Instant::now() + ORDER_TIMEOUT;
    loop {
        let mut account_url = None;
        let attempt = async {
            let account = accounts.open(host, http).await?;
            account_url = Some(account.id().to_owned());
            let order = match resume_order(host, &account, http).await? {
                Some(order) => order,
                None => create_order(host, &account, http).await?,
            };
            complete_order(host, &account, order, http, deadline).await
        };
        match (attempt.await, account_url) {
            (Err(failure), _) if failure.is_bad_nonce() && bad_nonces < MAX_BAD_NONCES => {
                bad_nonces += 1;
            }
            (Err(failure), Some(url)) if failure.is_account_gone() && !recreated_account => {
                accounts.discard_account(host, &url).await;
                recreated_account = true;
            }
            (result, _) => return result,
        }
    }
}

/// Fetches the stored order. Returns `None` if the settings require a new order or the CA no longer knows it.
async fn resume_order(
    host: &HostJob,
    account: &Account,
    http: &AcmeHttpClient,
) -> Result<Option<Order>, AcmeError> {
    let is_reusable = |order: &&StoredOrder| {
        order.account_url == account.id() && order.profile == host.settings().profile
    };
    let Some(stored) = host.issuance.order.as_ref().filter(is_reusable) else { return Ok(None) };
    match account.order(stored.url.clone()).await.map_err(AcmeError::from) {
        Ok(order) => Ok(Some(order)),
        Err(failure) if failure.is_temporary(http.last_response()) => Err(failure),
        Err(_) => Ok(None),
    }
}

async fn create_order(
    host: &mut HostJob,
    account: &Account,
    http: &AcmeHttpClient,
) -> Result<Order, AcmeError> {
    host.ensure_current()?;
    let profile = host.settings().profile.clone();
    check_profile(account, &profile)?;
    let names = [Identifier::Dns(host.name.clone())];
    let new_order = || match profile.as_str() {
        "" => NewOrder::new(&names),
        profile => NewOrder::new(&names).profile(profile),
    };
    let mut order = None;
    if let Some(old_certificate) = renewal::certificate_id(host) {
        match account
            .new_order(&new_order().replaces(old_certificate))
            .await
            .map_err(AcmeError::from)
        {
            Ok(replacing) => order = Some(replacing),
            Err(failure) if failure.is_temporary(http.last_response()) => return Err(failure),
            // The CA does not support `replaces`, or the certificate belongs to another order or account. Omitting the
            // field only makes the order count against more rate limits.
            Err(_) => {}
        }
    }
    let order = match order {
        Some(order) => order,
        None => account.new_order(&new_order()).await?,
    };
    if order.url().len() > MAX_URL_BYTES {
        return Err(AcmeError::OrderFailed("the CA's URL of the order is too long".to_owned()));
    }
    let stored = StoredOrder {
        url: order.url().to_owned(),
        account_url: account.id().to_owned(),
        profile,
        key_pem: Secret::new(new_key()?.expose().to_owned()),
        txt_value: None,
        txt_alias: None,
    };
    dns_challenge::remove_record(host).await;
    host.commit_step(IssuanceStep::Ordered(stored)).await?;
    Ok(order)
}

/// Fails if the CA does not offer the profile. A CA without profile support would silently ignore it.
fn check_profile(account: &Account, profile: &str) -> Result<(), AcmeError> {
    let mut offered: Vec<&str> = account.profiles().map(|offered| offered.name).collect();
    if profile.is_empty() || offered.contains(&profile) {
        return Ok(());
    }
    offered.sort_unstable();
    let offered = if offered.is_empty() { "none".to_owned() } else { offered.join(", ") };
    Err(AcmeError::InvalidSettings(format!(
        "the CA has no profile `{profile}` (it offers {offered}); change `cluster update \
         --acme-profile`"
    )))
}

async fn complete_order(
    host: &mut HostJob,
    account: &Account,
    mut order: Order,
    http: &AcmeHttpClient,
    mut deadline: Instant,
) -> Result<(), AcmeError> {
    let key = host.issuance.order.as_ref().ok_or(JobInterrupted)?.key_pem.expose();
    let key = SecretPem::new(key);
    let (mut has_responded, mut is_finalized, mut interval) = (false, false, INITIAL_POLL_INTERVAL);
    loop {
        match order.state().status {
            OrderStatus::Pending if !has_responded => {
                let started = Instant::now();
                respond_to_challenge(host, account, &mut order, http).await?;
                // The wait for a TXT record has a timeout of its own.
                deadline += started.elapsed();
                has_responded = true;
            }
            OrderStatus::Ready if !is_finalized => {
                host.ensure_current()?;
                order.finalize_csr(&signing_request(&host.name, &key)?).await?;
                (is_finalized, interval) = (true, INITIAL_POLL_INTERVAL);
                continue;
            }
            OrderStatus::Pending | OrderStatus::Ready | OrderStatus::Processing => {}
            OrderStatus::Valid => break,
            OrderStatus::Invalid => return Err(fetch_order_error(&mut order).await?),
        }
        let wait = http
            .last_response()
            .retry_after
            .unwrap_or(interval)
            .clamp(interval, MAX_POLL_RETRY_AFTER);
        if Instant::now() + wait > deadline {
            return Err(AcmeError::Timeout);
        }
        sleep(wait).await;
        interval = (interval * 2).min(MAX_POLL_INTERVAL);
        host.ensure_current()?;
        order.refresh().await?;
    }
    let chain_pem = order.certificate().await?.ok_or(AcmeError::Timeout)?;
    let at_ms = host.wall_clock_ms();
    let chain = CertificateChain::parse(&host.name, &chain_pem, key.expose(), at_ms / 1000)?;
    let until = cluster_identity::format_date(chain.not_after);
    let source = CertificateSource::Acme { directory: host.settings().directory_url().to_owned() };
    let certificate = route_ca::to_stored_certificate(chain, source).into();
    dns_challenge::remove_record(host).await;
    host.commit_step(IssuanceStep::Issued { certificate, at_ms }).await?;
    tracing::info!(host = host.name, until, "certificate obtained");
    Ok(())
}

/// Responds to a challenge. An order for one name has one authorization, and the CA may reuse an authorization that is
/// valid or being validated.
async fn respond_to_challenge(
    host: &mut HostJob,
    account: &Account,
    order: &mut Order,
    http: &AcmeHttpClient,
) -> Result<(), AcmeError> {
    let mut authorizations = order.authorizations();
    let Some(mut authorization) = authorizations.next().await.transpose()? else { return Ok(()) };
    match authorization.status {
        AuthorizationStatus::Pending => {}
        AuthorizationStatus::Valid => return Ok(()),
        // ZeroSSL reports such an order as pending for three months, until it expires.
        _ => return Err(fetch_order_error(order).await?),
    }
    let (kind, problem) = match (
        host.state.uses_dns_challenge(&host.name),
        host.state.ingress_settings().can_write_challenge(&host.name),
    ) {
        (false, _) => {
            (ChallengeType::Http01, "no check by HTTP-01 for this name; upload a certificate")
        }
        (true, true) => {
            (ChallengeType::Dns01, "no check by DNS-01 for this name; upload a certificate")
        }
        (true, false) => (
            ChallengeType::Unknown(dns_challenge::PERSISTENT_TYPE.to_owned()),
            "no check by a permanent TXT record, so `tls=dns` needs a DNS hook; give `cluster update` its --acme-dns-url",
        ),
    };
    let Some(mut challenge) = authorization.challenge(kind.clone()) else {
        return Err(AcmeError::OrderFailed(format!("the CA offers {problem}")));
    };
    if kind == ChallengeType::Http01 {
        store_http_challenge(host, &challenge).await?;
    }
    if challenge.status != ChallengeStatus::Pending {
        return Ok(());
    }
    match kind {
        ChallengeType::Http01 => host.wait_for_workers().await,
        ChallengeType::Dns01 => {
            dns_challenge::create_record(host, challenge.key_authorization().dns_value()).await?
        }
        _ => {
            dns_challenge::require_persistent_record(host, account, &http.persistent_offer())
                .await?
        }
    }
    host.ensure_current()?;
    let response = challenge.set_ready().await;
    match response {
        // Some CAs validate synchronously, and respond with the challenge's error.
        Err(Error::Api(problem))
            if has_type(&problem, &["connection", "dns", "incorrectResponse", "tls"]) =>
        {
            Err(AcmeError::Validation(problem_detail(&problem)))
        }
        // A previous leader may have responded too. Let's Encrypt then reports a conflict, while the challenge stays pending.
        Err(Error::Api(problem)) if has_type(&problem, &["conflict"]) => Ok(()),
        // Pebble uses a general error for that case, so the authorization has to confirm it.
        Err(Error::Api(problem)) if has_type(&problem, &["malformed", "malformedRequest"]) => {
            if has_validation_begun(order).await? {
                Ok(())
            } else {
                Err(Error::Api(problem).into())
            }
        }
        other => Ok(other?),
    }
}

async fn has_validation_begun(order: &mut Order) -> Result<bool, AcmeError> {
    let mut authorizations = order.authorizations();
    let Some(mut authorization) = authorizations.next().await.transpose()? else {
        return Ok(false);
    };
    let state = authorization.refresh().await?;
    Ok(state.status != AuthorizationStatus::Pending
        || state.challenges.iter().any(|challenge| challenge.status != ChallengeStatus::Pending))
}

async fn store_http_challenge(
    host: &mut HostJob,
    offered: &ChallengeHandle<'_>,
) -> Result<(), AcmeError> {
    let token = offered.token.clone();
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_".contains(c);
    if !(1..=MAX_TOKEN_BYTES).contains(&token.len()) || !token.chars().all(is_allowed) {
        return Err(AcmeError::OrderFailed("the CA's token is not in base64url".to_owned()));
    }
    let challenge =
        AcmeChallenge { token, answer: offered.key_authorization().as_str().to_owned() };
    if host.context.raft.view().state.certificates().challenge(&host.name) != Some(&challenge) {
        host.commit_step(IssuanceStep::Challenged(challenge)).await?;
    }
    Ok(())
}

/// Returns whether the URN of the problem's type ends with one of these names.
fn has_type(problem: &Problem, names: &[&str]) -> bool {
    let name = problem.r#type.as_deref().and_then(|urn| urn.rsplit_once(':'));
    name.is_some_and(|(_, name)| names.contains(&name))
}

/// Fetches the reason why an order is invalid. The reason is on the challenge; the order itself has an error only if
/// finalization failed.
async fn fetch_order_error(order: &mut Order) -> Result<AcmeError, AcmeError> {
    let order_error = order.state().error.as_ref().map(problem_detail);
    let mut authorizations = order.authorizations();
    if let Some(mut authorization) = authorizations.next().await.transpose()? {
        let challenges = &authorization.refresh().await?.challenges;
        if let Some(problem) = challenges.iter().find_map(|challenge| challenge.error.as_ref()) {
            return Ok(match problem.r#type.as_deref() {
                Some(kind) if kind.ends_with(":caa") => Error::Api(problem.clone()).into(),
                _ => AcmeError::Validation(problem_detail(problem)),
            });
        }
    }
    let message = order_error.unwrap_or_else(|| "it gives no reason".to_owned());
    Ok(AcmeError::OrderFailed(format!("the CA gave the order up: {message}")))
}
