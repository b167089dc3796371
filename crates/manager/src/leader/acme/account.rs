//! The cluster's ACME account. It is created with the first order, and recreated if the server has lost it.

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use cluster_daemon::run_blocking;
use cluster_model::cluster::Secret;
use cluster_model::ingress::AcmeBinding;
use cluster_model::ingress::certificates::{AcmeAccount as StoredAccount, CertificateChange};
use cluster_planner::acme::AcmeJobOutcome;
use instant_acme::{Account, ExternalAccountKey, NewAccount};
use tokio::sync::Mutex;

use super::error::AcmeError;
use super::host::{HostJob, JobInterrupted};
use super::http::{self, AcmeHttpClient};

const MAX_BINDING_KEY_BYTES: usize = 1024;

/// The HTTP client and the account creation lock that the jobs of one leader share.
#[derive(Default)]
pub struct AccountManager {
    /// The cached client, with the `ca_pem` setting that it was built for.
    client: Mutex<Option<(String, reqwest::Client)>>,
    /// Ensures that concurrent orders create only one account.
    creation_lock: Mutex<()>,
}

impl AccountManager {
    pub async fn http_client(&self, host: &HostJob) -> Result<AcmeHttpClient, AcmeError> {
        let ca_pem = &host.settings().ca_pem;
        let mut cached = self.client.lock().await;
        if let Some((_, client)) = cached.as_ref().filter(|(built_for, _)| built_for == ca_pem) {
            return Ok(AcmeHttpClient::new(client.clone()));
        }
        let trusted = ca_pem.clone();
        let client =
            run_blocking(move || http::build_client(&trusted)).await.map_err(|_| JobInterrupted)?;
        let client =
            client.map_err(|error| AcmeError::InvalidSettings(format!("--acme-ca: {error:#}")))?;
        *cached = Some((ca_pem.clone(), client.clone()));
        Ok(AcmeHttpClient::new(client))
    }

    /// Loads the account, or creates it if needed. Fetches the ACME directory each time, because its URLs and profiles
    /// change.
    pub async fn open(&self, host: &HostJob, http: &AcmeHttpClient) -> Result<Account, AcmeError> {
        let guard = self.creation_lock.lock().await;
        let stored = stored_account(host);
        let binding = host.settings().binding.as_ref();
        // The settings may have no external account binding because the user removed it after its use. Only a different
        // binding therefore requires a new account.
        let matches_binding = |account: &&StoredAccount| {
            binding.is_none_or(|configured| {
                Some(&configured.key_id) == account.binding_key_id.as_ref()
            })
        };
        let Some(existing) = stored.as_ref().filter(matches_binding) else {
            return create(host, http, stored.map(|before| before.url)).await;
        };
        drop(guard);
        load(existing, http).await
    }

    pub async fn discard_account(&self, host: &HostJob, url: &str) {
        let directory = host.settings().directory_url().to_owned();
        tracing::info!(directory, "the ACME server no longer accepts the account");
        let previous_url = Some(url.to_owned());
        // The proposal is refused if another job has already discarded the account.
        let _ = host
            .propose(CertificateChange::SetAccount {
                directory,
                before: previous_url,
                account: None,
            })
            .await;
    }

    pub async fn update_contact(&self, host: &HostJob) -> Result<AcmeJobOutcome, JobInterrupted> {
        let existing = stored_account(host).ok_or(JobInterrupted)?;
        let email = host.settings().email.clone();
        let update = async {
            let account = load(&existing, &self.http_client(host).await?).await?;
            let contact = mailto_url(&email);
            Ok::<_, AcmeError>(account.update_contacts(contact.as_deref().as_slice()).await?)
        };
        match update.await {
            Ok(()) => {
                let (directory, previous_url) =
                    (existing.directory.clone(), Some(existing.url.clone()));
                // A user may have rotated the key meanwhile.
                let latest = stored_account(host)
                    .filter(|current| current.url == existing.url)
                    .ok_or(JobInterrupted)?;
                let account = Some(StoredAccount { email, ..latest });
                host.propose(CertificateChange::SetAccount {
                    directory,
                    before: previous_url,
                    account,
                })
                .await?;
            }
            Err(failure) if failure.is_bad_nonce() => return Err(JobInterrupted),
            Err(failure) if failure.is_account_gone() => {
                self.discard_account(host, &existing.url).await
            }
            Err(failure) => {
                let reason = failure.user_message(&existing.directory);
                tracing::warn!(reason, "failed to update the ACME account's mail address");
                return Ok(AcmeJobOutcome::CaFailed);
            }
        }
        Ok(AcmeJobOutcome::Done)
    }
}

/// Returns the stored account from the latest state, because another job may have created it.
pub fn stored_account(host: &HostJob) -> Option<StoredAccount> {
    let state = host.context.raft.view().state;
    state.certificates().account(host.settings().directory_url()).cloned()
}

pub async fn load(stored: &StoredAccount, http: &AcmeHttpClient) -> Result<Account, AcmeError> {
    let key = hex::decode(stored.key.expose()).map_err(|_| instant_acme::Error::KeyRejected)?;
    let builder = Account::builder_with_http(Box::new(http.clone()));
    Ok(builder.from_parts(stored.url.clone(), key.into(), stored.directory.clone()).await?)
}

fn mailto_url(email: &str) -> Option<String> {
    (!email.is_empty()).then(|| format!("mailto:{email}"))
}

async fn create(
    host: &HostJob,
    http: &AcmeHttpClient,
    previous_url: Option<String>,
) -> Result<Account, AcmeError> {
    host.ensure_current()?;
    let settings = host.settings();
    let directory = settings.directory_url().to_owned();
    let contact = mailto_url(&settings.email);
    let contact = contact.as_deref();
    let new_account = NewAccount {
        contact: contact.as_slice(),
        terms_of_service_agreed: true,
        only_return_existing: false,
    };
    let binding = settings.binding.as_ref().map(external_key).transpose()?;
    let builder = Account::builder_with_http(Box::new(http.clone()));
    let created = builder.create(&new_account, directory.clone(), binding.as_ref()).await;
    let (account, credentials) = created.map_err(|error| match AcmeError::from(error) {
        failure if failure.is_temporary(http.last_response()) => failure,
        failure => {
            AcmeError::InvalidSettings(format!("no account: {}", failure.user_message(&directory)))
        }
    })?;
    let stored = StoredAccount {
        directory: directory.clone(),
        url: account.id().to_owned(),
        key: Secret::new(hex::encode(credentials.private_key().secret_pkcs8_der())),
        email: settings.email.clone(),
        binding_key_id: settings.binding.as_ref().map(|binding| binding.key_id.clone()),
    };
    host.propose(CertificateChange::SetAccount {
        directory,
        before: previous_url,
        account: Some(stored),
    })
    .await?;
    tracing::info!(account = account.id(), "ACME account created");
    Ok(account)
}

fn external_key(binding: &AcmeBinding) -> Result<ExternalAccountKey, AcmeError> {
    let key = decode_binding_key(binding.hmac_key.expose());
    let key = key
        .ok_or_else(|| AcmeError::InvalidSettings("the key of --acme-eab is damaged".to_owned()))?;
    Ok(ExternalAccountKey::new(binding.key_id.clone(), &key))
}

/// Decodes an HMAC key. Some CAs issue it with padding, or in the standard instead of the URL-safe base64 alphabet.
pub fn decode_binding_key(text: &str) -> Option<Vec<u8>> {
    let text = text.trim().trim_end_matches('=').replace('+', "-").replace('/', "_");
    BASE64_URL_SAFE_NO_PAD
        .decode(text)
        .ok()
        .filter(|key| (1..=MAX_BINDING_KEY_BYTES).contains(&key.len()))
}
