//! The cluster's account with the ACME server: made with the first order, and again if the server has lost it.

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use cluster_daemon::blocking;
use cluster_model::cluster::Secret;
use cluster_model::ingress::AcmeBinding;
use cluster_model::ingress::certificates::{Account as Stored, CertificateChange};
use cluster_planner::acme::Outcome;
use instant_acme::{Account, ExternalAccountKey, NewAccount};
use tokio::sync::Mutex;

use super::failure::Failure;
use super::host::{Host, Interrupted};
use super::http::{self, Http};

const KEY_BYTES_MAX: usize = 1024;

/// What the jobs of one leader share.
#[derive(Default)]
pub struct Accounts {
    /// With the setting `ca_pem` that it was made for.
    client: Mutex<Option<(String, reqwest::Client)>>,
    /// Orders that begin together make one account.
    creating: Mutex<()>,
}

impl Accounts {
    pub async fn http(&self, host: &Host) -> Result<Http, Failure> {
        let ca_pem = &host.settings().ca_pem;
        let mut known = self.client.lock().await;
        if let Some((_, client)) = known.as_ref().filter(|(made_for, _)| made_for == ca_pem) {
            return Ok(Http::new(client.clone()));
        }
        let trusted = ca_pem.clone();
        let client = blocking(move || http::client(&trusted)).await.map_err(|_| Interrupted)?;
        let client = client.map_err(|error| Failure::Settings(format!("--acme-ca: {error:#}")))?;
        *known = Some((ca_pem.clone(), client.clone()));
        Ok(Http::new(client))
    }

    /// Reads the directory each time: its URLs and profiles change.
    pub async fn open(&self, host: &Host, http: &Http) -> Result<Account, Failure> {
        let creating = self.creating.lock().await;
        let stored = stored(host);
        let binding = host.settings().binding.as_ref();
        // Users remove a binding that has been used; only another one means another account.
        let fits = |it: &&Stored| {
            binding.is_none_or(|new| Some(&new.key_id) == it.binding_key_id.as_ref())
        };
        let Some(known) = stored.as_ref().filter(fits) else {
            return create(host, http, stored.map(|before| before.url)).await;
        };
        drop(creating);
        load(known, http).await
    }

    pub async fn forget(&self, host: &Host, url: &str) {
        let directory = host.settings().directory_url().to_owned();
        tracing::info!(directory, "the ACME server no longer accepts the account");
        let before = Some(url.to_owned());
        // Refused when another job has noticed it first.
        let _ =
            host.propose(CertificateChange::SetAccount { directory, before, account: None }).await;
    }

    pub async fn update_contact(&self, host: &Host) -> Result<Outcome, Interrupted> {
        let known = stored(host).ok_or(Interrupted)?;
        let email = host.settings().email.clone();
        let update = async {
            let account = load(&known, &self.http(host).await?).await?;
            let contact = contact(&email);
            Ok::<_, Failure>(account.update_contacts(contact.as_deref().as_slice()).await?)
        };
        match update.await {
            Ok(()) => {
                let (directory, before) = (known.directory.clone(), Some(known.url.clone()));
                // A user may have rotated the key meanwhile.
                let latest = stored(host).filter(|it| it.url == known.url).ok_or(Interrupted)?;
                let account = Some(Stored { email, ..latest });
                host.propose(CertificateChange::SetAccount { directory, before, account }).await?;
            }
            Err(failure) if failure.is_bad_nonce() => return Err(Interrupted),
            Err(failure) if failure.is_account_gone() => self.forget(host, &known.url).await,
            Err(failure) => {
                let reason = failure.text(&known.directory);
                tracing::warn!(reason, "the ACME server does not have the new mail address");
                return Ok(Outcome::CaRefuses);
            }
        }
        Ok(Outcome::Done)
    }
}

/// As of now: another job may have made it.
pub fn stored(host: &Host) -> Option<Stored> {
    let state = host.context.raft.view().state;
    state.certificates().account(host.settings().directory_url()).cloned()
}

pub async fn load(stored: &Stored, http: &Http) -> Result<Account, Failure> {
    let key = hex::decode(stored.key.expose()).map_err(|_| instant_acme::Error::KeyRejected)?;
    let builder = Account::builder_with_http(Box::new(http.clone()));
    Ok(builder.from_parts(stored.url.clone(), key.into(), stored.directory.clone()).await?)
}

fn contact(email: &str) -> Option<String> {
    (!email.is_empty()).then(|| format!("mailto:{email}"))
}

async fn create(host: &Host, http: &Http, before: Option<String>) -> Result<Account, Failure> {
    host.check()?;
    let settings = host.settings();
    let directory = settings.directory_url().to_owned();
    let contact = contact(&settings.email);
    let contact = contact.as_deref();
    let new = NewAccount {
        contact: contact.as_slice(),
        terms_of_service_agreed: true,
        only_return_existing: false,
    };
    let binding = settings.binding.as_ref().map(external_key).transpose()?;
    let builder = Account::builder_with_http(Box::new(http.clone()));
    let created = builder.create(&new, directory.clone(), binding.as_ref()).await;
    let (account, credentials) = created.map_err(|error| match Failure::from(error) {
        failure if failure.is_temporary(http.last()) => failure,
        failure => Failure::Settings(format!("no account: {}", failure.text(&directory))),
    })?;
    let stored = Stored {
        directory: directory.clone(),
        url: account.id().to_owned(),
        key: Secret::new(hex::encode(credentials.private_key().secret_pkcs8_der())),
        email: settings.email.clone(),
        binding_key_id: settings.binding.as_ref().map(|binding| binding.key_id.clone()),
    };
    host.propose(CertificateChange::SetAccount { directory, before, account: Some(stored) })
        .await?;
    tracing::info!(account = account.id(), "ACME account created");
    Ok(account)
}

fn external_key(binding: &AcmeBinding) -> Result<ExternalAccountKey, Failure> {
    let key = binding_key(binding.hmac_key.expose());
    let key =
        key.ok_or_else(|| Failure::Settings("the key of --acme-eab is damaged".to_owned()))?;
    Ok(ExternalAccountKey::new(binding.key_id.clone(), &key))
}

/// The bytes of an HMAC key. Some CAs hand it out with padding, or in the other alphabet.
pub fn binding_key(text: &str) -> Option<Vec<u8>> {
    let text = text.trim().trim_end_matches('=').replace('+', "-").replace('/', "_");
    BASE64_URL_SAFE_NO_PAD.decode(text).ok().filter(|key| (1..=KEY_BYTES_MAX).contains(&key.len()))
}
