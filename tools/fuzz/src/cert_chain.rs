//! Fuzz target for route certificates, which users upload and ACME servers return.

use cluster_identity::routes::{CertificateChain, MAX_PEM_BYTES, acme_renewal_id, trusted_roots};

const HOST: &str = "app.example.com";
const NOW_UNIX: u64 = 1_700_000_000;

/// Parses the input as one PEM file with a chain and a key. The stored chain must not contain the key, and the stored
/// values must round-trip.
pub fn uploaded_chain(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    let _ = (trusted_roots(&text), acme_renewal_id(&text));
    let parsed = match CertificateChain::parse(HOST, &text, &text, NOW_UNIX) {
        Ok(parsed) => parsed,
        Err(error) => return assert!(!error.to_string().contains(char::is_control)),
    };
    assert!(parsed.chain_pem.len() <= MAX_PEM_BYTES && !parsed.chain_pem.contains("PRIVATE KEY"));
    let reparsed =
        CertificateChain::parse(HOST, &parsed.chain_pem, parsed.key_pem.expose(), NOW_UNIX);
    let reparsed = reparsed.expect("the stored chain parses");
    assert_eq!(
        (reparsed.chain_pem, reparsed.key_pem.expose()),
        (parsed.chain_pem, parsed.key_pem.expose())
    );
}
