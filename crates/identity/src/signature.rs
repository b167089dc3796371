//! Signatures with which a node proves possession of its private key after its certificate has expired, when a TLS
//! handshake can no longer prove it.

use ring::rand::SystemRandom;
use ring::signature::{
    ECDSA_P256_SHA256_ASN1, ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, UnparsedPublicKey,
};

/// Signs `message` with ECDSA P-256 and SHA-256. Returns `None` if the key is not a P-256 key.
pub(crate) fn sign(key_pem: &str, message: &[u8]) -> Option<Vec<u8>> {
    let key = pem::parse(key_pem).ok()?;
    let random = SystemRandom::new();
    let algorithm = &ECDSA_P256_SHA256_ASN1_SIGNING;
    let pair = EcdsaKeyPair::from_pkcs8(algorithm, key.contents(), &random).ok()?;
    Some(pair.sign(&random, message).ok()?.as_ref().to_vec())
}

/// Verifies a signature. `key` is the public key as an uncompressed P-256 point.
pub(crate) fn verify(key: &[u8], message: &[u8], signature: &[u8]) -> bool {
    UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, key).verify(message, signature).is_ok()
}
