//! Tests against a real registry: Debian's `docker-registry`, on loopback.

use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use cluster_image::{
    Digest, ImageError, Platform, PullPolicy, RegistryCredentials, RegistryOptions,
};
use oci_client::client::{Certificate, CertificateEncoding, ClientConfig, ClientProtocol};
use oci_client::secrets::RegistryAuth;
use oci_client::{Client, RegistryOperation};

use crate::fixture::{TarBuilder, TestImage, TestStore, gzip, reference, zstd};

const REGISTRY_BINARY: &str = "docker-registry";
/// An htpasswd entry with the password `open sesame`.
const HTPASSWD: &str = "ali:$2y$05$abcdefghijklmnopqrstuupx2xBUC4954936wVIjyyPHmUBFu0wCW\n";

struct RegistryProcess {
    child: Child,
    address: String,
    /// The CA certificate in PEM form, for a registry that uses TLS.
    ca: Vec<u8>,
    _dir: tempfile::TempDir,
}

#[derive(Clone, Copy, Default)]
struct RegistryFeatures {
    auth: bool,
    tls: bool,
}

impl Drop for RegistryProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl RegistryProcess {
    /// Starts a registry. Returns `None` if the binary is not installed.
    async fn start(features: RegistryFeatures) -> Option<Self> {
        cluster_test_programs::find_or_skip(REGISTRY_BINARY)?;
        for _ in 0..5 {
            if let Some(registry) = Self::try_start(features).await {
                return Some(registry);
            }
        }
        panic!("{REGISTRY_BINARY} failed to start");
    }

    /// Makes one attempt to start. Another process may take the chosen ephemeral port before the registry binds it.
    async fn try_start(features: RegistryFeatures) -> Option<Self> {
        let dir = tempfile::tempdir().unwrap();
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        drop(listener);
        let root = dir.path().display();
        let htpasswd = dir.path().join("htpasswd");
        std::fs::write(&htpasswd, HTPASSWD).unwrap();
        let mut config = format!(
            "version: 0.1\nlog:\n  level: error\nstorage:\n  filesystem:\n    \
             rootdirectory: {root}/data\nhttp:\n  addr: {address}\n"
        );
        if features.tls {
            config += &format!("  tls:\n    certificate: {root}/cert\n    key: {root}/key\n");
        }
        if features.auth {
            config += &format!("auth:\n  htpasswd:\n    realm: test\n    path: {root}/htpasswd\n");
        }
        let self_signed = rcgen::generate_simple_self_signed(vec!["127.0.0.1".to_owned()]).unwrap();
        let ca = self_signed.cert.pem().into_bytes();
        std::fs::write(dir.path().join("cert"), &ca).unwrap();
        std::fs::write(dir.path().join("key"), self_signed.signing_key.serialize_pem()).unwrap();
        let config_path = dir.path().join("config.yml");
        std::fs::write(&config_path, config).unwrap();
        let child = Command::new(cluster_test_programs::require(REGISTRY_BINARY))
            .arg("serve")
            .arg(&config_path)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let mut registry = Self { child, address, ca, _dir: dir };
        let deadline = Instant::now() + Duration::from_secs(20);
        while Instant::now() < deadline {
            if registry.child.try_wait().unwrap().is_some() {
                return None;
            }
            if tokio::net::TcpStream::connect(&registry.address).await.is_ok() {
                return Some(registry);
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        None
    }

    async fn push(&self, image: &TestImage, auth: RegistryAuth, tls: bool) {
        let ca_cert = Certificate { encoding: CertificateEncoding::Pem, data: self.ca.clone() };
        let client = Client::new(ClientConfig {
            protocol: if tls { ClientProtocol::Https } else { ClientProtocol::Http },
            extra_root_certificates: vec![ca_cert],
            ..ClientConfig::default()
        });
        let name: oci_client::Reference = format!("{}/web:1", self.address).parse().unwrap();
        client.auth(&name, &auth, RegistryOperation::Push).await.unwrap();
        for blob in image.blobs() {
            let digest = Digest::sha256(blob).to_string();
            client.push_blob(&name, blob.clone(), &digest).await.unwrap();
        }
        let media_type = "application/vnd.oci.image.manifest.v1+json".parse().unwrap();
        client.push_manifest_raw(&name, image.manifest.clone(), media_type).await.unwrap();
    }
}

#[expect(deprecated, reason = "ring has no post-quantum algorithms; see deny.toml")]
fn install_crypto_provider() {
    let _ = rustls::crypto::ring::default_provider().install_default();
}

fn sample_image(compress: fn(&[u8]) -> Vec<u8>) -> TestImage {
    let layers = (0..5).map(|i: u8| TarBuilder::new().file(&format!("f{i}"), &[i]).bytes());
    TestImage::build(layers.collect(), compress, &Platform::host())
}

#[tokio::test]
async fn pull_honors_policy_and_pinned_digest() {
    install_crypto_provider();
    let Some(registry) = RegistryProcess::start(RegistryFeatures::default()).await else { return };
    for (i, compress) in [gzip, zstd].into_iter().enumerate() {
        let image = sample_image(compress);
        registry.push(&image, RegistryAuth::Anonymous, false).await;
        let fixture = TestStore::new();
        let name = reference(&format!("{}/web:1", registry.address));
        let options = RegistryOptions::default();
        let ensure = |policy| fixture.store.ensure_image(&name, policy, &options, None, None);
        let pulled = ensure(PullPolicy::Missing).await.unwrap();
        assert_eq!(pulled.manifest_digest, image.digest());
        for (n, layer) in pulled.layers.iter().enumerate() {
            assert_eq!(std::fs::read(layer.join(format!("f{n}"))).unwrap(), [n as u8]);
        }
        // The tag now moves to a newer image. `Always` pulls that image, while `Missing` keeps the local one.
        let newer = TestImage::new(vec![TarBuilder::new().file("new", &[i as u8]).bytes()]);
        registry.push(&newer, RegistryAuth::Anonymous, false).await;
        let cached = ensure(PullPolicy::Missing).await.unwrap();
        assert_eq!(cached.manifest_digest, image.digest());
        let updated = ensure(PullPolicy::Always).await.unwrap();
        assert_eq!(updated.manifest_digest, newer.digest());
        let pinned_name = reference(&format!("{}/web@{}", registry.address, image.digest()));
        let empty_store = TestStore::new();
        let pinned_pull =
            empty_store.store.ensure_image(&pinned_name, PullPolicy::Missing, &options, None, None);
        assert_eq!(pinned_pull.await.unwrap().manifest_digest, image.digest());
        let missing_name = reference(&format!("{}/web:none", registry.address));
        let missing_pull = empty_store.store.ensure_image(
            &missing_name,
            PullPolicy::Missing,
            &options,
            None,
            None,
        );
        assert!(matches!(missing_pull.await, Err(ImageError::NotInRegistry { .. })));
    }
}

#[tokio::test]
async fn private_registry_requires_valid_credentials() {
    install_crypto_provider();
    let Some(registry) =
        RegistryProcess::start(RegistryFeatures { auth: true, ..RegistryFeatures::default() })
            .await
    else {
        return;
    };
    let image = sample_image(gzip);
    let credentials = |password: &str| RegistryCredentials::Basic {
        username: "ali".to_owned(),
        password: password.to_owned(),
    };
    let push_auth = RegistryAuth::Basic("ali".to_owned(), "open sesame".to_owned());
    registry.push(&image, push_auth, false).await;
    let fixture = TestStore::new();
    let name = reference(&format!("{}/web:1", registry.address));
    let options = RegistryOptions::default();
    for auth in [None, Some(credentials("wrong"))] {
        let attempt = fixture.store.ensure_image(&name, PullPolicy::Missing, &options, auth, None);
        let error = attempt.await.unwrap_err();
        assert!(matches!(error, ImageError::Unauthorized { .. }), "{error}");
        assert!(!format!("{error:?}").contains("wrong"), "{error:?}");
    }
    let pulled = fixture.store.ensure_image(
        &name,
        PullPolicy::Missing,
        &options,
        Some(credentials("open sesame")),
        None,
    );
    assert_eq!(pulled.await.unwrap().manifest_digest, image.digest());
}

/// As in Docker, any certificate is accepted on loopback.
#[tokio::test]
async fn loopback_registry_may_use_self_signed_certificate() {
    install_crypto_provider();
    let features = RegistryFeatures { tls: true, ..RegistryFeatures::default() };
    let Some(registry) = RegistryProcess::start(features).await else { return };
    let image = sample_image(gzip);
    registry.push(&image, RegistryAuth::Anonymous, true).await;
    let fixture = TestStore::new();
    let name = reference(&format!("{}/web:1", registry.address));
    let options = RegistryOptions::default();
    let pulled = fixture.store.ensure_image(&name, PullPolicy::Missing, &options, None, None).await;
    assert_eq!(pulled.unwrap().manifest_digest, image.digest());
}
