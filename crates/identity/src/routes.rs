//! Server certificates for routes, the host names that the cluster's HTTP proxy serves: uploaded certificates, requests
//! to a public CA, and a private CA for internal host names.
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
