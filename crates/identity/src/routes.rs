//! Server certificates for routes, the host names that the cluster's HTTP proxy serves. A certificate is uploaded by a
//! user, requested from a public CA, or issued by a private CA for internal host names.
//!
//! These certificates are only presented to the clients of routes. They do not authenticate cluster members, and no
//! node trusts them.

mod ca;
mod chain;
mod key;
#[cfg(test)]
mod tests;

pub use ca::RouteCa;
pub use chain::{
    CertificateChain, ChainWarning, MAX_PEM_BYTES, RouteCertError, acme_renewal_id, trusted_roots,
};
pub use key::{new_key, signing_request};
