//! HTTP basic authentication with `htpasswd` hashes: bcrypt, `$apr1$` and `{SHA}`.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderMap, header};
use md5::{Digest, Md5};
use ring::digest;
use subtle::ConstantTimeEq;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::lock;

const CACHE_TTL: Duration = Duration::from_secs(60);
const MAX_CACHE_ENTRIES: usize = 4096;
const MAX_QUEUED_CHECKS: usize = 256;
/// Maximum size of the encoded credentials. The cost of `$apr1$` grows with the password length, and `htpasswd` accepts
/// at most 255 bytes.
const MAX_CREDENTIALS_BYTES: usize = 1024;

pub enum AuthOutcome {
    Accepted,
    Rejected,
    /// Too many password checks are queued.
    QueueFull,
}

pub struct BasicAuthenticator {
    /// Cached verification results. The key is a digest of hash, user and password, so a changed hash takes effect
    /// immediately.
    cache: Mutex<HashMap<[u8; 32], (bool, Instant)>>,
    queue_permits: Semaphore,
    /// Allows one hash computation at a time, so that brute-force attempts use at most one core.
    hash_permit: Arc<Semaphore>,
}

impl Default for BasicAuthenticator {
    fn default() -> Self {
        let hash_permit = Arc::new(Semaphore::new(1));
        Self {
            cache: Mutex::default(),
            queue_permits: Semaphore::new(MAX_QUEUED_CHECKS),
            hash_permit,
        }
    }
}

impl BasicAuthenticator {
    pub async fn check(&self, htpasswd_lines: &[String], headers: &HeaderMap) -> AuthOutcome {
        let Some((user, password)) = parse_credentials(headers) else {
            return AuthOutcome::Rejected;
        };
        let mut users = htpasswd_lines.iter().filter_map(|line| line.split_once(':'));
        let matching_user = users.clone().find(|(name, _)| name.as_bytes() == user);
        // Verify an unknown user against another user's hash, so that timing does not reveal which users exist.
        let Some((_, hash)) = matching_user.or_else(|| users.next()) else {
            return AuthOutcome::Rejected;
        };
        match self.verify(&user, password, hash).await {
            Some(true) if matching_user.is_some() => AuthOutcome::Accepted,
            Some(_) => AuthOutcome::Rejected,
            None => AuthOutcome::QueueFull,
        }
    }

    /// Returns whether the password matches `hash`, or `None` if the check could not run, as when the queue is full.
    async fn verify(&self, user: &[u8], password: Vec<u8>, hash: &str) -> Option<bool> {
        let key_material = [hash.as_bytes(), user, &password].join(&b':');
        let key: [u8; 32] =
            digest::digest(&digest::SHA256, &key_material).as_ref().try_into().ok()?;
        if let Some(result) = self.cached_result(&key) {
            return Some(result);
        }
        let _queued = self.queue_permits.try_acquire().ok()?;
        let permit = self.hash_permit.clone().acquire_owned().await.ok()?;
        // Check the cache again, because a browser sends many concurrent requests with the same password.
        if let Some(result) = self.cached_result(&key) {
            return Some(result);
        }
        let hash = hash.to_owned();
        // The permit moves into the blocking task, which keeps running if the client disconnects.
        let verification =
            tokio::task::spawn_blocking(move || (verify_password(&password, &hash), permit));
        let (result, _permit) = verification.await.ok()?;
        let mut cache = lock(&self.cache);
        if cache.len() >= MAX_CACHE_ENTRIES {
            // Evict failed and expired entries only, so that wrong guesses cannot push out authenticated users.
            cache.retain(|_, (is_valid, cached_at)| *is_valid && cached_at.elapsed() < CACHE_TTL);
        }
        if cache.len() < MAX_CACHE_ENTRIES {
            cache.insert(key, (result, Instant::now()));
        }
        Some(result)
    }

    fn cached_result(&self, key: &[u8; 32]) -> Option<bool> {
        let (result, cached_at) = *lock(&self.cache).get(key)?;
        (cached_at.elapsed() < CACHE_TTL).then_some(result)
    }
}

fn parse_credentials(headers: &HeaderMap) -> Option<(Vec<u8>, Vec<u8>)> {
    let mut values = headers.get_all(header::AUTHORIZATION).iter();
    // Reject a second `Authorization` header: the application might take its user from that unverified header.
    let value = values.next().filter(|_| values.next().is_none())?;
    let (scheme, encoded) = value.to_str().ok()?.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("basic") || encoded.len() > MAX_CREDENTIALS_BYTES {
        return None;
    }
    let decoded = STANDARD.decode(encoded.trim()).ok()?;
    let colon = decoded.iter().position(|byte| *byte == b':')?;
    Some((decoded[..colon].to_vec(), decoded[colon + 1..].to_vec()))
}

fn verify_password(password: &[u8], hash: &str) -> bool {
    let is_equal =
        |computed: String, stored: &str| computed.as_bytes().ct_eq(stored.as_bytes()).into();
    if let Some(stored) = hash.strip_prefix("{SHA}") {
        is_equal(
            STANDARD.encode(digest::digest(&digest::SHA1_FOR_LEGACY_USE_ONLY, password)),
            stored,
        )
    } else if let Some((salt, stored)) =
        hash.strip_prefix("$apr1$").and_then(|rest| rest.split_once('$'))
    {
        is_equal(apr1(password, salt.as_bytes()), stored)
    } else {
        bcrypt::verify(password, hash).unwrap_or(false)
    }
}

/// Computes Apache's variant of MD5-crypt.
fn apr1(password: &[u8], salt: &[u8]) -> String {
    const ALPHABET: &[u8] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    /// The order in which the digest's bytes are encoded.
    const ORDER: [usize; 16] = [12, 6, 0, 13, 7, 1, 14, 8, 2, 15, 9, 3, 5, 10, 4, 11];

    let alternate_sum = Md5::digest([password, salt, password].concat());
    let mut initial_input = [password, b"$apr1$", salt].concat();
    initial_input.extend(alternate_sum.iter().cycle().take(password.len()));
    let mut length_bits = password.len();
    while length_bits > 0 {
        initial_input.push(if length_bits & 1 == 1 { 0 } else { password[0] });
        length_bits >>= 1;
    }
    let mut sum = Md5::digest(initial_input);
    for round in 0..1000 {
        let (start, end) = if round % 2 == 1 { (password, &sum[..]) } else { (&sum[..], password) };
        let salt = if round % 3 == 0 { &[] } else { salt };
        let middle = if round % 7 == 0 { &[] } else { password };
        sum = Md5::digest([start, salt, middle, end].concat());
    }
    let number = u128::from_le_bytes(ORDER.map(|index| sum[index]));
    (0..22).map(|digit| char::from(ALPHABET[(number >> (6 * digit)) as usize & 63])).collect()
}
