//! Identifies the node that owns a data directory, without loading the node's private key. The key may be sealed
//! (encrypted), and the caller may only need to know whether the directory is in use.

use std::io;
use std::path::Path;

use super::{Identity, IdentityError, StoredIdentity};
use crate::certificate::{self, CaDigest};
use crate::file;
use crate::role::Role;

/// The node that a data directory belongs to, according to its identity file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataDirOwner {
    pub cluster_id: String,
    pub node_id: String,
    pub role: Role,
    /// Digests of the current and former trusted CAs.
    ca_digests: Vec<String>,
}

impl DataDirOwner {
    /// Reads the owner of `dir`. Returns `None` if there is no identity file.
    pub fn load(dir: &Path) -> Result<Option<Self>, IdentityError> {
        let path = Identity::path(dir);
        let text = match file::read(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(IdentityError::Read { path, source }),
        };
        let stored: StoredIdentity = serde_json::from_str(&text)
            .map_err(|source| IdentityError::Damaged { path, source })?;
        let current = certificate::pem_to_der_chain(&stored.ca).unwrap_or_default();
        let current = current.iter().map(|der| CaDigest::from_der(der).to_string());
        let ca_digests = current.chain(stored.former_cas).collect();
        let StoredIdentity { cluster_id, node_id, role, .. } = stored;
        Ok(Some(Self { cluster_id, node_id, role, ca_digests }))
    }

    /// Returns whether the owner has ever trusted this CA, that is, whether a join token that pins it belongs to the
    /// owner's cluster.
    pub fn has_trusted_ca(&self, digest: &CaDigest) -> bool {
        self.ca_digests.contains(&digest.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;

    #[test]
    fn owner_is_read_without_unsealing_the_key() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(DataDirOwner::load(dir.path()).unwrap(), None);
        let ca = testing::ca("c1");
        let identity = testing::member(&ca, Role::Worker, "n1");
        identity.store_sealed(dir.path(), |_| "sealed".into()).unwrap();
        let owner = DataDirOwner::load(dir.path()).unwrap().expect("an owner");
        assert_eq!((owner.node_id.as_str(), owner.role), ("n1", Role::Worker));
        assert!(owner.has_trusted_ca(&CaDigest::from_pem(&identity.ca_pem).unwrap()));
        let other = testing::member(&testing::ca("c2"), Role::Worker, "n1");
        assert!(!owner.has_trusted_ca(&CaDigest::from_pem(&other.ca_pem).unwrap()));
        std::fs::write(Identity::path(dir.path()), "{").unwrap();
        assert!(DataDirOwner::load(dir.path()).is_err());
    }
}
