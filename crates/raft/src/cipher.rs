//! Encryption at rest for a manager's files: data keys, per-file keys and authenticated encryption.
//!
//! Every file has its own key, derived with HKDF-SHA256 from a data key and 32 random bytes in the file's header, so no
//! nonce is ever shared between files. Each ciphertext is bound to its location (segment and offset, or block number),
//! so it cannot be moved.
//!
//! In a log segment each record gets a random 96-bit nonce: a truncated tail is rewritten at the same offset, so a
//! nonce derived from the offset would be reused. A segment has far fewer than 2^20 records, so the probability of a
//! collision is below 2^-56. In a snapshot, which is written once, the nonce is the block number.
//!
//! This module does no file I/O. `cluster_manager` stores the data keys.
//!
//! Rejected alternatives for the log: a nonce counter could repeat unless it survived torn writes, and AES-GCM-SIV,
//! which tolerates repeated nonces, would need a second crypto provider.

use std::sync::{Arc, PoisonError, RwLock};

use rand::Rng as _;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, KeyType, Salt};

/// Length of a data key in bytes.
pub const DATA_KEY_LEN: usize = 32;
pub(crate) const NONCE_LEN: usize = 12;
pub(crate) const TAG_LEN: usize = 16;
/// Number of bytes that encryption with a random nonce adds.
pub(crate) const ENCRYPTION_OVERHEAD: usize = NONCE_LEN + TAG_LEN;
const SALT_LEN: usize = 32;
/// Identifier of AES-256-GCM, the only cipher suite so far.
const CIPHER_SUITE: u8 = 1;
/// Length of the key block in an encrypted file's header. The block contains the suite, the data key's id, the salt,
/// and a nonce and tag that authenticate the header. The tag also distinguishes a wrong key from corruption.
pub(crate) const KEY_BLOCK_LEN: usize = 1 + 8 + SALT_LEN + ENCRYPTION_OVERHEAD;

/// A secret from which per-file keys are derived. It has no `Debug` implementation.
#[derive(Clone)]
pub struct DataKey {
    id: u64,
    secret: [u8; DATA_KEY_LEN],
}

impl DataKey {
    /// Generates a random key.
    pub fn generate() -> Self {
        let mut rng = rand::rng();
        let mut secret = [0; DATA_KEY_LEN];
        rng.fill_bytes(&mut secret);
        // The id zero is reserved for "no key".
        Self { id: rng.next_u64().max(1), secret }
    }

    /// Restores a key from its stored id and secret.
    pub fn new(id: u64, secret: [u8; DATA_KEY_LEN]) -> Self {
        Self { id, secret }
    }

    /// Returns the id by which file headers refer to this key.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Returns the secret bytes. The caller is responsible for protecting them.
    pub fn expose_secret(&self) -> &[u8; DATA_KEY_LEN] {
        &self.secret
    }
}

struct KeyringInner {
    current: DataKey,
    older: Vec<DataKey>,
}

/// A manager's data keys: the current key for new files, and older keys for existing files. Clones share the keys.
#[derive(Clone)]
pub struct Keyring(Arc<RwLock<KeyringInner>>);

impl std::fmt::Debug for Keyring {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Keyring(current {:016x})", self.current().id)
    }
}

impl Keyring {
    /// Creates a keyring with the given keys.
    pub fn new(current: DataKey, older: Vec<DataKey>) -> Self {
        Self(Arc::new(RwLock::new(KeyringInner { current, older })))
    }

    /// Returns the key for new files.
    pub fn current(&self) -> DataKey {
        self.0.read().unwrap_or_else(PoisonError::into_inner).current.clone()
    }

    /// Returns all keys, starting with the current key.
    pub fn all(&self) -> Vec<DataKey> {
        let keys = self.0.read().unwrap_or_else(PoisonError::into_inner);
        std::iter::once(&keys.current).chain(&keys.older).cloned().collect()
    }

    /// Replaces all keys. Open files keep the key that they were opened with.
    pub fn replace(&self, current: DataKey, older: Vec<DataKey>) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = KeyringInner { current, older };
    }

    fn find(&self, id: u64) -> Option<DataKey> {
        self.all().into_iter().find(|key| key.id == id)
    }
}

/// Encrypts and decrypts one file with that file's derived key.
pub(crate) struct FileCipher {
    key_id: u64,
    salt: [u8; SALT_LEN],
    key: LessSafeKey,
}

struct KeyLen;

impl KeyType for KeyLen {
    fn len(&self) -> usize {
        DATA_KEY_LEN
    }
}

fn derive_key(
    data_key: &DataKey,
    salt: &[u8; SALT_LEN],
    key_context: &[&[u8]],
) -> Option<LessSafeKey> {
    let mut secret = [0; DATA_KEY_LEN];
    let prk = Salt::new(HKDF_SHA256, salt).extract(&data_key.secret);
    prk.expand(key_context, KeyLen).and_then(|okm| okm.fill(&mut secret)).ok()?;
    UnboundKey::new(&AES_256_GCM, &secret).ok().map(LessSafeKey::new)
}

/// Encrypts a small value under a reusable secret. The output is `salt | nonce | ciphertext | tag`.
pub fn seal_small(secret: &[u8; DATA_KEY_LEN], key_context: &[u8], bytes: &[u8]) -> Vec<u8> {
    let keys = Keyring::new(DataKey::new(1, *secret), Vec::new());
    let mut out = Vec::new();
    // Key derivation cannot fail for this length. If it did, the empty output would fail to decrypt.
    if let Some(cipher) = FileCipher::create(&keys, &[key_context]) {
        out.extend_from_slice(&cipher.salt);
        cipher.seal(key_context, &mut out, |out| out.extend_from_slice(bytes));
    }
    out
}

/// Decrypts the output of `seal_small`. Returns `None` if the secret or the HKDF context differs.
pub fn unseal_small(
    secret: &[u8; DATA_KEY_LEN],
    key_context: &[u8],
    sealed: &[u8],
) -> Option<Vec<u8>> {
    let (salt, rest) = sealed.split_first_chunk::<SALT_LEN>()?;
    let key = derive_key(&DataKey::new(1, *secret), salt, &[key_context])?;
    FileCipher { key_id: 1, salt: *salt, key }.unseal(key_context, rest)
}

/// The reason why a file's key cannot be derived from its key block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyBlockError {
    /// The keyring has no data key with this id.
    MissingKey(u64),
    /// A newer release used a cipher suite that this release does not support.
    UnknownSuite(u8),
    /// The header fails authentication under the data key.
    HeaderMismatch,
}

impl FileCipher {
    /// Derives the key for a new file. `key_context` is the HKDF context, which separates the keys of different file
    /// types and owners.
    pub(crate) fn create(keys: &Keyring, key_context: &[&[u8]]) -> Option<Self> {
        let data_key = keys.current();
        let mut salt = [0; SALT_LEN];
        rand::rng().fill_bytes(&mut salt);
        let key = derive_key(&data_key, &salt, key_context)?;
        Some(Self { key_id: data_key.id, salt, key })
    }

    /// Returns the id of the data key that this file's key was derived from.
    pub(crate) fn key_id(&self) -> u64 {
        self.key_id
    }

    /// Builds the key block, which also authenticates `header`.
    pub(crate) fn key_block(&self, header: &[u8]) -> [u8; KEY_BLOCK_LEN] {
        let mut block = Vec::with_capacity(KEY_BLOCK_LEN);
        block.push(CIPHER_SUITE);
        block.extend_from_slice(&self.key_id.to_le_bytes());
        block.extend_from_slice(&self.salt);
        let aad = [header, &block[..]].concat();
        self.seal(&aad, &mut block, |_| {});
        let mut out = [0; KEY_BLOCK_LEN];
        out.copy_from_slice(&block);
        out
    }

    /// Derives the file's key from the key block and verifies that the block authenticates `header`.
    pub(crate) fn open(
        keys: Option<&Keyring>,
        key_context: &[&[u8]],
        header: &[u8],
        block: &[u8; KEY_BLOCK_LEN],
    ) -> Result<Self, KeyBlockError> {
        if block[0] != CIPHER_SUITE {
            return Err(KeyBlockError::UnknownSuite(block[0]));
        }
        let (mut id_bytes, mut salt) = ([0; 8], [0; SALT_LEN]);
        id_bytes.copy_from_slice(&block[1..9]);
        salt.copy_from_slice(&block[9..9 + SALT_LEN]);
        let key_id = u64::from_le_bytes(id_bytes);
        let data_key =
            keys.and_then(|keys| keys.find(key_id)).ok_or(KeyBlockError::MissingKey(key_id))?;
        let key = derive_key(&data_key, &salt, key_context).ok_or(KeyBlockError::HeaderMismatch)?;
        let cipher = Self { key_id, salt, key };
        let aad = [header, &block[..9 + SALT_LEN]].concat();
        match cipher.unseal(&aad, &block[9 + SALT_LEN..]) {
            Some(_) => Ok(cipher),
            None => Err(KeyBlockError::HeaderMismatch),
        }
    }

    /// Appends `nonce | ciphertext | tag` to `out`. `write_plaintext` appends the bytes to encrypt.
    pub(crate) fn seal(
        &self,
        aad: &[u8],
        out: &mut Vec<u8>,
        write_plaintext: impl FnOnce(&mut Vec<u8>),
    ) {
        let mut nonce = [0; NONCE_LEN];
        rand::rng().fill_bytes(&mut nonce);
        out.extend_from_slice(&nonce);
        let start = out.len();
        write_plaintext(out);
        self.seal_in_place(nonce, aad, out, start);
    }

    /// Decrypts the output of `seal`. Returns `None` if authentication fails.
    pub(crate) fn unseal(&self, aad: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
        let (nonce, rest) = sealed.split_first_chunk::<NONCE_LEN>()?;
        let mut bytes = rest.to_vec();
        self.unseal_in_place(*nonce, aad, &mut bytes)?;
        Some(bytes)
    }

    /// Encrypts `block[start..]` in place as block `number` of a write-once file, and appends the tag.
    pub(crate) fn seal_block(&self, number: u64, block: &mut Vec<u8>, start: usize) {
        self.seal_in_place(block_nonce(number), &[], block, start);
    }

    /// Decrypts a block in place and removes its tag. Returns `None` if it does not authenticate as block `number`.
    pub(crate) fn unseal_block(&self, number: u64, block: &mut Vec<u8>) -> Option<()> {
        self.unseal_in_place(block_nonce(number), &[], block)
    }

    fn seal_in_place(&self, nonce: [u8; NONCE_LEN], aad: &[u8], out: &mut Vec<u8>, start: usize) {
        let nonce = Nonce::assume_unique_for_key(nonce);
        let sealed = self.key.seal_in_place_separate_tag(nonce, Aad::from(aad), &mut out[start..]);
        match sealed {
            Ok(tag) => out.extend_from_slice(tag.as_ref()),
            // Only inputs above 64 GiB are rejected. Zero the data rather than leave plaintext.
            Err(_) => out[start..].fill(0),
        }
    }

    fn unseal_in_place(
        &self,
        nonce: [u8; NONCE_LEN],
        aad: &[u8],
        bytes: &mut Vec<u8>,
    ) -> Option<()> {
        let nonce = Nonce::assume_unique_for_key(nonce);
        let len = self.key.open_in_place(nonce, Aad::from(aad), bytes).ok()?.len();
        bytes.truncate(len);
        Some(())
    }
}

/// Returns the nonce of a block. The same key also authenticates the file's header, with a random nonce, which is very
/// unlikely to equal the nonce of a block.
fn block_nonce(number: u64) -> [u8; NONCE_LEN] {
    let mut nonce = [0; NONCE_LEN];
    nonce[..8].copy_from_slice(&number.to_le_bytes());
    nonce[8..].copy_from_slice(b"blck");
    nonce
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY_CONTEXT: &[&[u8]] = &[b"test"];

    #[test]
    fn header_authenticates_only_with_its_key_and_context() {
        let keys = Keyring::new(DataKey::generate(), Vec::new());
        let cipher = FileCipher::create(&keys, KEY_CONTEXT).unwrap();
        let block = cipher.key_block(b"header");
        let open =
            |keys: &Keyring, key_context: &[&[u8]], header: &[u8], block: &[u8; KEY_BLOCK_LEN]| {
                FileCipher::open(Some(keys), key_context, header, block).map(|_| ())
            };
        assert_eq!(open(&keys, KEY_CONTEXT, b"header", &block), Ok(()));
        assert_eq!(open(&keys, &[b"other"], b"header", &block), Err(KeyBlockError::HeaderMismatch));
        assert_eq!(open(&keys, KEY_CONTEXT, b"heades", &block), Err(KeyBlockError::HeaderMismatch));
        let other_keys = Keyring::new(DataKey::generate(), Vec::new());
        let missing_key = Err(KeyBlockError::MissingKey(cipher.key_id()));
        assert_eq!(open(&other_keys, KEY_CONTEXT, b"header", &block), missing_key);
        other_keys.replace(DataKey::generate(), keys.all());
        assert_eq!(
            open(&other_keys, KEY_CONTEXT, b"header", &block),
            Ok(()),
            "an older key still decrypts"
        );
        let wrong_secret =
            Keyring::new(DataKey::new(cipher.key_id(), [7; DATA_KEY_LEN]), Vec::new());
        assert_eq!(
            open(&wrong_secret, KEY_CONTEXT, b"header", &block),
            Err(KeyBlockError::HeaderMismatch)
        );
        for offset in 0..KEY_BLOCK_LEN {
            let mut corrupted = block;
            corrupted[offset] ^= 1;
            assert!(open(&keys, KEY_CONTEXT, b"header", &corrupted).is_err(), "byte {offset}");
        }
    }

    #[test]
    fn ciphertext_is_randomized_and_bound_to_its_location() {
        let keys = Keyring::new(DataKey::generate(), Vec::new());
        let cipher = FileCipher::create(&keys, KEY_CONTEXT).unwrap();
        let (mut first, mut second) = (Vec::new(), Vec::new());
        cipher.seal(b"here", &mut first, |out| out.extend_from_slice(b"secret"));
        cipher.seal(b"here", &mut second, |out| out.extend_from_slice(b"secret"));
        assert_ne!(first, second);
        assert_eq!(first.len(), 6 + ENCRYPTION_OVERHEAD);
        assert_eq!(cipher.unseal(b"here", &first).unwrap(), b"secret");
        assert!(cipher.unseal(b"there", &first).is_none());
        first[NONCE_LEN] ^= 1;
        assert!(cipher.unseal(b"here", &first).is_none());
        let mut block = b"headpayload".to_vec();
        cipher.seal_block(3, &mut block, 4);
        let mut body = block.split_off(4);
        assert!(cipher.unseal_block(4, &mut body.clone()).is_none());
        cipher.unseal_block(3, &mut body).unwrap();
        assert_eq!(body, b"payload");
    }
}
