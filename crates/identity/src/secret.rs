//! Key material that cannot be printed by accident.

/// A private key in PEM. It implements neither `Debug` nor `Display`, and only [`SecretPem::expose`] reveals it.
#[derive(Clone)]
pub struct SecretPem(String);

impl SecretPem {
    pub fn new(pem: impl Into<String>) -> Self {
        Self(pem.into())
    }

    /// Returns the key. Callers may write it only to a file with mode 0600 or to encrypted storage.
    pub fn expose(&self) -> &str {
        &self.0
    }
}
