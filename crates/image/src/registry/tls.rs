//! TLS client configuration: trusts the system's certificates and Docker's `certs.d`, or skips verification.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WantsClientCert, WebPkiServerVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, ClientConfig, ConfigBuilder, DigitallySignedStruct, RootCertStore,
    SignatureScheme,
};
use x509_parser::prelude::{ASN1Time, FromDer, X509Certificate};

/// The certificates in one registry's `certs.d` directory.
#[derive(Default)]
struct RegistryCerts {
    /// The `*.crt` files: CAs for the registry's certificate, or that certificate itself.
    trusted: Vec<CertificateDer<'static>>,
    /// The client certificate and its key, from `*.cert` and `*.key`.
    identity: Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>,
}

/// Builds the TLS configuration for a registry. `host` is its `HOST[:PORT]`, which names its directory in `certs.d`.
/// Blocking.
pub(super) fn client_config(
    host: &str,
    cert_dirs: &[PathBuf],
    skip_verify: bool,
) -> io::Result<ClientConfig> {
    let certs = match cert_dirs.iter().map(|dir| dir.join(host)).find(|path| path.is_dir()) {
        Some(dir) => RegistryCerts::read(&dir)
            .map_err(|e| io::Error::new(e.kind(), format!("{}: {e}", dir.display())))?,
        None => RegistryCerts::default(),
    };
    let provider = crypto_provider();
    let verifier = if skip_verify {
        RegistryCertVerifier { webpki: None, trusted: Vec::new(), provider: Arc::clone(&provider) }
    } else {
        let mut trusted = rustls_native_certs::load_native_certs().certs;
        trusted.extend(certs.trusted);
        RegistryCertVerifier::new(trusted, &provider)?
    };
    let builder = config_builder(verifier)?;
    match certs.identity {
        Some((chain, key)) => builder.with_client_auth_cert(chain, key).map_err(io::Error::other),
        None => Ok(builder.with_no_client_auth()),
    }
}

/// Builds a TLS configuration for servers other than registries, with the same verification rules. Trusts only the
/// certificates in `pem`, or the system's certificates if `pem` is empty. Blocking.
pub fn tls_config_from_pem(pem: &str) -> io::Result<ClientConfig> {
    let trusted = match pem {
        "" => rustls_native_certs::load_native_certs().certs,
        _ => CertificateDer::pem_slice_iter(pem.as_bytes()).map_while(Result::ok).collect(),
    };
    let provider = crypto_provider();
    Ok(config_builder(RegistryCertVerifier::new(trusted, &provider)?)?.with_no_client_auth())
}

#[expect(deprecated, reason = "ring has no post-quantum algorithms; see deny.toml")]
fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

fn config_builder(
    verifier: RegistryCertVerifier,
) -> io::Result<ConfigBuilder<ClientConfig, WantsClientCert>> {
    let builder = ClientConfig::builder_with_provider(Arc::clone(&verifier.provider));
    let builder = builder.with_safe_default_protocol_versions().map_err(io::Error::other)?;
    Ok(builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier)))
}

impl RegistryCerts {
    fn read(dir: &Path) -> io::Result<Self> {
        let mut certs = Self::default();
        let mut files: Vec<PathBuf> =
            fs::read_dir(dir)?.map(|entry| entry.map(|e| e.path())).collect::<Result<_, _>>()?;
        files.sort();
        for file in files {
            match file.extension().and_then(|extension| extension.to_str()) {
                Some("crt") => certs.trusted.extend(read_certificates(&file)?),
                Some("cert") => {
                    let key_path = file.with_extension("key");
                    let pem = read_pem(&key_path)?;
                    let key = PrivateKeyDer::from_pem_slice(&pem)
                        .map_err(|e| invalid_pem_error(&key_path, &e))?;
                    certs.identity = Some((read_certificates(&file)?, key));
                }
                _ => {}
            }
        }
        Ok(certs)
    }
}

fn read_certificates(file: &Path) -> io::Result<Vec<CertificateDer<'static>>> {
    let pem = read_pem(file)?;
    let sections = CertificateDer::pem_slice_iter(&pem);
    sections.collect::<Result<_, _>>().map_err(|e| invalid_pem_error(file, &e))
}

/// Reads a PEM file. Comments around the certificates may be in any encoding.
fn read_pem(file: &Path) -> io::Result<Vec<u8>> {
    let with_path =
        |error: io::Error| io::Error::new(error.kind(), format!("`{}`: {error}", file.display()));
    let bytes = fs::read(file).map_err(with_path)?;
    Ok(cluster_input::text::decode(&bytes).map(String::into_bytes).unwrap_or(bytes))
}

fn invalid_pem_error(file: &Path, error: &rustls::pki_types::pem::Error) -> io::Error {
    io::Error::other(format!("`{}` cannot be used: {error}", file.display()))
}

/// Standard WebPKI verification, plus a rule that other clients also have: a server certificate that is itself in the
/// trust store is accepted even if it is marked as a CA. `openssl req -x509` creates such certificates.
#[derive(Debug)]
struct RegistryCertVerifier {
    /// The standard verifier. `None` accepts every certificate.
    webpki: Option<Arc<WebPkiServerVerifier>>,
    trusted: Vec<CertificateDer<'static>>,
    provider: Arc<CryptoProvider>,
}

impl RegistryCertVerifier {
    fn new(
        trusted: Vec<CertificateDer<'static>>,
        provider: &Arc<CryptoProvider>,
    ) -> io::Result<Self> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(trusted.iter().cloned());
        if roots.is_empty() {
            let message = "no certificate is trusted; is `ca-certificates` installed?";
            return Err(io::Error::other(message));
        }
        let webpki =
            WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::clone(provider));
        let webpki = Some(webpki.build().map_err(io::Error::other)?);
        Ok(Self { webpki, trusted, provider: Arc::clone(provider) })
    }
}

/// Checks the name and validity period of a directly trusted certificate, which needs no signature check.
fn verify_directly_trusted(
    certificate: &CertificateDer<'_>,
    name: &ServerName<'_>,
    now: UnixTime,
) -> Result<(), rustls::Error> {
    let parsed = ParsedCertificate::try_from(certificate)?;
    rustls::client::verify_server_name(&parsed, name)?;
    let bad_encoding = |_| rustls::Error::from(CertificateError::BadEncoding);
    let (_, x509) =
        X509Certificate::from_der(certificate).map_err(|e| bad_encoding(e.to_string()))?;
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    let now = ASN1Time::from_timestamp(now).map_err(|e| bad_encoding(e.to_string()))?;
    match (x509.validity().not_before > now, x509.validity().not_after < now) {
        (true, _) => Err(CertificateError::NotValidYet.into()),
        (_, true) => Err(CertificateError::Expired.into()),
        _ => Ok(()),
    }
}

impl ServerCertVerifier for RegistryCertVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let Some(webpki) = &self.webpki else { return Ok(ServerCertVerified::assertion()) };
        let result = webpki.verify_server_cert(certificate, intermediates, name, ocsp, now);
        if result.is_err() && self.trusted.iter().any(|trusted| trusted == certificate) {
            verify_directly_trusted(certificate, name, now)?;
            return Ok(ServerCertVerified::assertion());
        }
        result
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls12_signature(message, certificate, signature, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
    use rustls::{ClientConnection, ServerConfig, ServerConnection};

    /// Creates a certificate like the output of `openssl req -x509 -addext subjectAltName=…`.
    fn self_signed(is_ca: bool) -> (CertificateDer<'static>, String, KeyPair) {
        let mut params = CertificateParams::new(vec!["r.example".to_owned()]).unwrap();
        if is_ca {
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        }
        let key = KeyPair::generate().unwrap();
        let certificate = params.self_signed(&key).unwrap();
        (certificate.der().clone(), certificate.pem(), key)
    }

    fn handshake(
        client_tls: ClientConfig,
        name: &str,
        (certificate, _, key): &(CertificateDer<'static>, String, KeyPair),
    ) -> Result<(), rustls::Error> {
        let key = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
        let provider = crypto_provider();
        let server_tls = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![certificate.clone()], key)
            .unwrap();
        let name = ServerName::try_from(name.to_owned()).unwrap();
        let mut client = ClientConnection::new(Arc::new(client_tls), name).unwrap();
        let mut server = ServerConnection::new(Arc::new(server_tls)).unwrap();
        while client.is_handshaking() {
            let mut wire = Vec::new();
            client.write_tls(&mut wire).unwrap();
            server.read_tls(&mut &wire[..]).unwrap();
            server.process_new_packets()?;
            let mut wire = Vec::new();
            server.write_tls(&mut wire).unwrap();
            client.read_tls(&mut &wire[..]).unwrap();
            client.process_new_packets()?;
        }
        Ok(())
    }

    #[test]
    fn custom_certificate_is_trusted_only_for_its_registry() {
        let dir = tempfile::tempdir().unwrap();
        let cert_dirs = [dir.path().join("none"), dir.path().to_path_buf()];
        for is_ca in [true, false] {
            let server_cert = self_signed(is_ca);
            let registry_dir = dir.path().join("r.example:5000");
            fs::create_dir_all(&registry_dir).unwrap();
            // Editors on Windows add a byte order mark.
            fs::write(registry_dir.join("ca.crt"), format!("\u{feff}{}", server_cert.1)).unwrap();
            let registry_config = || client_config("r.example:5000", &cert_dirs, false).unwrap();
            handshake(registry_config(), "r.example", &server_cert).unwrap();
            assert!(handshake(registry_config(), "other.example", &server_cert).is_err());
            let untrusted_cert = self_signed(is_ca);
            assert!(handshake(registry_config(), "r.example", &untrusted_cert).is_err());
            let insecure_config = client_config("other", &cert_dirs, true).unwrap();
            handshake(insecure_config, "r.example", &server_cert).unwrap();
        }
        fs::write(dir.path().join("r.example:5000/client.cert"), "").unwrap();
        let error = client_config("r.example:5000", &cert_dirs, false).unwrap_err();
        assert!(error.to_string().contains("client.key"), "{error}");
    }
}
