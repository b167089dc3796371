//! These tests use the host's `openssl` to create input files and to verify results.

use std::process::Command;

use tempfile::TempDir;

use super::*;
use crate::{ClusterCa, now_unix};

const HOST: &str = "app.example.com";
const GENERATE_P256_KEY: &str = "ecparam -name prime256v1 -genkey -out key";

struct PkiFixture(TempDir);

impl PkiFixture {
    /// Creates a root CA and an intermediate CA that the root signed.
    fn new() -> Self {
        let pki = Self(tempfile::tempdir().unwrap());
        let request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 90";
        pki.openssl(&format!("{request} -keyout root.key -out root -subj /CN=Root"));
        let issuer_args = "-CA root -CAkey root.key -subj /O=Company/CN=Issuing";
        pki.openssl(&format!("{request} -keyout ca.key -out ca {issuer_args}"));
        pki
    }

    fn openssl(&self, args: &str) {
        let mut command = Command::new("openssl");
        let output = command.args(args.split_whitespace()).current_dir(&self.0).output().unwrap();
        assert!(output.status.success(), "{args}: {}", String::from_utf8_lossy(&output.stderr));
    }

    /// Creates the file `key` with the openssl command `key_command`, and the certificate `leaf` with `options`.
    fn create_leaf(&self, key_command: &str, options: &str) {
        self.openssl(key_command);
        let request = "req -x509 -key key -out leaf -subj /CN=leaf -days 30 -CA ca -CAkey ca.key";
        self.openssl(&format!("{request} -addext basicConstraints=CA:FALSE {options}"));
    }

    /// Concatenates the files in `names`, a space-separated list.
    fn read_files(&self, names: &str) -> String {
        let read = |name| std::fs::read_to_string(self.0.path().join(name)).unwrap();
        names.split(' ').map(read).collect()
    }

    fn parse(
        &self,
        host: &str,
        chain_files: &str,
        key_files: &str,
    ) -> Result<CertificateChain, RouteCertError> {
        CertificateChain::parse(
            host,
            &self.read_files(chain_files),
            &self.read_files(key_files),
            now_unix(),
        )
    }

    fn parse_error(&self, host: &str, chain_files: &str, key_files: &str) -> String {
        self.parse(host, chain_files, key_files).err().expect("parsing should fail").to_string()
    }
}

fn host_san_option() -> String {
    format!("-addext subjectAltName=DNS:{HOST}")
}

#[test]
fn openssl_and_certbot_key_formats_are_accepted() {
    let pki = PkiFixture::new();
    for (command, label) in [
        ("genrsa -traditional -out key 2048", "RSA PRIVATE KEY"),
        ("genrsa -out key 2048", "PRIVATE KEY"),
        (GENERATE_P256_KEY, "EC PRIVATE KEY"),
        ("ecparam -name secp384r1 -genkey -noout -out key", "EC PRIVATE KEY"),
        ("genpkey -algorithm ec -pkeyopt ec_paramgen_curve:P-256 -out key", "PRIVATE KEY"),
    ] {
        pki.create_leaf(command, &host_san_option());
        let chain = pki.parse(HOST, "leaf ca", "key").unwrap();
        assert!(chain.key_pem.expose().starts_with(&format!("-----BEGIN {label}-----\n")));
        assert_eq!(chain.chain_pem, pki.read_files("leaf ca"));
        assert_eq!((chain.issuer.as_str(), &chain.warnings[..]), ("Company", &[][..]));
        assert_eq!((chain.not_after - chain.not_before + 60) / 86_400, 30);
    }
}

#[test]
fn unusable_keys_are_rejected_with_a_hint() {
    let pki = PkiFixture::new();
    for command in ["genrsa -out key 1024", "ecparam -name secp521r1 -genkey -out key"] {
        pki.create_leaf(command, &host_san_option());
        assert!(pki.parse_error(HOST, "leaf", "key").contains("use RSA of 2048 to 4096 bits"));
    }
    pki.create_leaf(GENERATE_P256_KEY, &host_san_option());
    for command in ["pkey", "ec"] {
        pki.openssl(&format!("{command} -in key -aes128 -passout pass:secret -out locked"));
        assert!(pki.parse_error(HOST, "leaf", "locked").contains("is encrypted"), "{command}");
    }
    let mismatch = pki.parse_error(HOST, "ca leaf", "root.key");
    assert_eq!(mismatch, "the key does not belong to the certificate for `app.example.com`");
    assert!(pki.parse_error(HOST, "leaf", "leaf").contains("no private key"));
    assert!(pki.parse_error(HOST, "key", "leaf").contains("no `BEGIN CERTIFICATE`"));
    pki.create_leaf("genpkey -algorithm ed25519 -out key", &host_san_option());
    assert_eq!(pki.parse(HOST, "leaf ca", "key").unwrap().warnings, [ChainWarning::Ed25519]);
}

#[test]
fn certificate_must_match_host_and_allow_server_auth() {
    let pki = PkiFixture::new();
    pki.create_leaf(
        GENERATE_P256_KEY,
        "-addext subjectAltName=DNS:*.Example.com,DNS:a.example.org",
    );
    for host in [HOST, "*.example.com", "a.example.org"] {
        assert!(pki.parse(host, "leaf", "key").is_ok(), "{host}");
    }
    for host in ["example.com", "a.b.example.com", "*.example.org"] {
        let expected = format!("is for `*.example.com`, `a.example.org`, not for `{host}`");
        assert!(pki.parse_error(host, "leaf", "key").ends_with(&expected));
    }
    let expired = CertificateChain::parse(
        HOST,
        &pki.read_files("leaf"),
        &pki.read_files("key"),
        now_unix() + 31 * 86_400,
    );
    assert!(matches!(expired, Err(RouteCertError::Expired(_))));
    pki.create_leaf(GENERATE_P256_KEY, "");
    assert!(pki.parse_error("leaf", "leaf", "key").contains("subjectAltName=DNS:leaf"));
    pki.create_leaf(
        GENERATE_P256_KEY,
        &format!("{} -addext extendedKeyUsage=clientAuth", host_san_option()),
    );
    assert!(pki.parse_error(HOST, "leaf", "key").contains("serverAuth"));
}

#[test]
fn chain_is_reordered_and_unrelated_blocks_dropped() {
    let pki = PkiFixture::new();
    pki.create_leaf(GENERATE_P256_KEY, &host_san_option());
    let mixed = pki.parse(HOST, "root key ca leaf ca", "leaf key").unwrap();
    assert_eq!(mixed.chain_pem, pki.read_files("leaf ca root"));
    assert!(!mixed.key_pem.expose().contains("CERTIFICATE"));
    assert_eq!(mixed.warnings, [ChainWarning::Reordered]);
    let incomplete = pki.parse(HOST, "leaf root", "key").unwrap();
    let issuer = "O=Company, CN=Issuing".to_owned();
    assert_eq!(
        incomplete.warnings,
        [
            ChainWarning::UnrelatedCertificate("CN=Root".into()),
            ChainWarning::NoIntermediate(issuer)
        ]
    );

    let parse =
        |chain: &str| CertificateChain::parse(HOST, chain, &pki.read_files("key"), now_unix());
    let full_chain = pki.read_files("leaf ca");
    let from_windows = format!("\u{feff}{}", full_chain.replace('\n', "\r\n"));
    let joined = format!("{}{}", pki.read_files("leaf").trim_end(), pki.read_files("ca"));
    for text in [from_windows, joined, format!("Bag Attributes\n  localKeyID: 01\n{full_chain}")] {
        assert_eq!(parse(&text).unwrap().chain_pem, full_chain);
    }
    assert!(matches!(
        parse(&full_chain[..full_chain.len() - 100]),
        Err(RouteCertError::Damaged(2))
    ));
    assert!(matches!(parse(&full_chain.repeat(100)), Err(RouteCertError::ChainTooLarge)));
}

#[test]
fn route_ca_certificates_pass_strict_verification() {
    let pki = PkiFixture(tempfile::tempdir().unwrap());
    let created = RouteCa::create("c1", now_unix()).unwrap();
    let ca = RouteCa::from_pem(created.cert_pem(), &created.key_pem()).unwrap();
    std::fs::write(pki.0.path().join("root"), ca.cert_pem()).unwrap();
    let long = format!("{0}.{0}.internal", "a".repeat(60));
    for (host, hostname) in [("nas", "nas"), ("*.lab.internal", "a.lab.internal"), (&long, &long)] {
        let chain = ca.issue(host, now_unix()).unwrap();
        assert_eq!(chain.not_after - chain.not_before, 90 * 86_400);
        assert!(acme_renewal_id(&chain.chain_pem).is_some());
        std::fs::write(pki.0.path().join("leaf"), chain.chain_pem).unwrap();
        let strict = "verify -x509_strict -purpose sslserver -auth_level 2 -CAfile root";
        pki.openssl(&format!("{strict} -verify_hostname {hostname} leaf"));
    }
    assert!(
        ClusterCa::from_pem(ca.cert_pem(), &ca.key_pem()).is_err(),
        "a route CA must not load as a cluster CA"
    );
    assert_eq!(trusted_roots(ca.cert_pem()).unwrap().len(), 1);
}
