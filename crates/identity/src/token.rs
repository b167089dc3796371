//! Join tokens: `CLUSTER-1-<role>-<digest of the CA>-<secret>`.
//!
//! The digest lets a joining node authenticate the cluster before it sends anything. The secret lets the cluster
//! authenticate the node. Only the token's `Display` implementation prints the secret, in order to show the token to
//! its owner.

use std::fmt;
use std::str::FromStr;

use cluster_input::text;
use rand::TryRng;
use rand::rngs::SysRng;
use subtle::ConstantTimeEq;

use crate::base32;
use crate::certificate::CaDigest;
use crate::role::Role;

const PREFIX: &str = "CLUSTER";
const VERSION: &str = "1";
const SECRET_BYTES: usize = 16;
const DIGEST_CHARS: usize = base32::encoded_len(32);
const SECRET_CHARS: usize = base32::encoded_len(SECRET_BYTES);

#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum TokenError {
    #[error(
        "this is not a join token: one looks like CLUSTER-1-<worker|manager>-<digest>-<secret>; \
         `clusterctl cluster token --role worker` prints it"
    )]
    NotAToken,
    #[error("the join token is of version {version:?}; this program reads version 1")]
    UnknownVersion { version: String },
    #[error("the join token names the role {role:?}; expected worker or manager")]
    UnknownRole { role: String },
    #[error("the join token is truncated: its {part} has {found} of {expected} characters")]
    Truncated { part: &'static str, found: usize, expected: usize },
    #[error("the join token is too long: its {part} has {found} characters, expected {expected}")]
    TooLong { part: &'static str, found: usize, expected: usize },
    #[error("the join token is damaged: its {part} has characters that a token never has")]
    Damaged { part: &'static str },
    #[error("generating a join secret: the system's random number generator failed")]
    NoRandomness,
}

/// The secret part of a join token, which authorizes a node to join. It implements neither `Debug` nor `Display`.
#[derive(Clone)]
pub struct JoinSecret([u8; SECRET_BYTES]);

impl JoinSecret {
    pub fn generate() -> Result<Self, TokenError> {
        let mut bytes = [0; SECRET_BYTES];
        SysRng.try_fill_bytes(&mut bytes).map_err(|_| TokenError::NoRandomness)?;
        Ok(Self(bytes))
    }

    pub fn parse(text: &str) -> Result<Self, TokenError> {
        decode_part(text, "secret", SECRET_CHARS).map(Self)
    }

    /// Returns the secret as 26 base32 characters, for the replicated state and the join request.
    pub fn expose(&self) -> String {
        base32::encode(&self.0)
    }

    /// Compares two secrets in constant time.
    pub fn matches(&self, other: &Self) -> bool {
        self.0.ct_eq(&other.0).into()
    }
}

#[derive(Clone)]
pub struct JoinToken {
    pub role: Role,
    pub ca_digest: CaDigest,
    pub secret: JoinSecret,
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { role, ca_digest, secret } = self;
        write!(f, "{PREFIX}-{VERSION}-{role}-{ca_digest}-{}", secret.expose())
    }
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JoinToken")
            .field("role", &self.role)
            .field("ca_digest", &self.ca_digest)
            .finish_non_exhaustive()
    }
}

impl FromStr for JoinToken {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        // Users may paste the whole command line, or the token with its quotes.
        let mut parts = text::find_prefixed_word(text, &format!("{PREFIX}-{VERSION}-")).split('-');
        if !parts.next().is_some_and(|prefix| prefix.eq_ignore_ascii_case(PREFIX)) {
            return Err(TokenError::NotAToken);
        }
        match parts.next() {
            Some(VERSION) => {}
            // The error repeats the version only if it is a short number. Other text may be a secret that was pasted in
            // the wrong position.
            Some(other) if is_safe_to_echo(other, |c| c.is_ascii_digit()) => {
                return Err(TokenError::UnknownVersion { version: other.into() });
            }
            _ => return Err(TokenError::NotAToken),
        }
        let role = match parts.next().map(str::to_ascii_lowercase).as_deref() {
            Some("worker") => Role::Worker,
            Some("manager") => Role::Manager,
            Some(other) if is_safe_to_echo(other, |c| c.is_ascii_alphabetic()) => {
                return Err(TokenError::UnknownRole { role: other.into() });
            }
            _ => return Err(TokenError::NotAToken),
        };
        let ca_digest = decode_part(parts.next().unwrap_or_default(), "CA digest", DIGEST_CHARS)?;
        let secret = decode_part(parts.next().unwrap_or_default(), "secret", SECRET_CHARS)?;
        if parts.next().is_some() {
            return Err(TokenError::NotAToken);
        }
        Ok(Self { role, ca_digest: CaDigest(ca_digest), secret: JoinSecret(secret) })
    }
}

impl FromStr for CaDigest {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let digest = decode_part(text, "CA digest", DIGEST_CHARS);
        digest.map(Self).map_err(|_| format!("a digest has {DIGEST_CHARS} letters and digits"))
    }
}

fn decode_part<const N: usize>(
    text: &str,
    part: &'static str,
    expected: usize,
) -> Result<[u8; N], TokenError> {
    let found = text.chars().count();
    if !text.chars().all(base32::is_valid_char) {
        return Err(TokenError::Damaged { part });
    }
    if found < expected {
        return Err(TokenError::Truncated { part, found, expected });
    }
    if found > expected {
        return Err(TokenError::TooLong { part, found, expected });
    }
    base32::decode(text).ok_or(TokenError::Damaged { part })
}

fn is_safe_to_echo(text: &str, allowed: impl Fn(char) -> bool) -> bool {
    (1..=12).contains(&text.len()) && text.chars().all(allowed)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token() -> JoinToken {
        JoinToken {
            role: Role::Worker,
            ca_digest: CaDigest::from_der(b"some root"),
            secret: JoinSecret::generate().unwrap(),
        }
    }

    #[test]
    fn token_round_trips_through_text() {
        let token = token();
        let text = token.to_string();
        let parsed: JoinToken = format!(" {text}\n").parse().unwrap();
        assert_eq!(parsed.role, Role::Worker);
        assert_eq!(parsed.ca_digest, token.ca_digest);
        assert!(parsed.secret.matches(&token.secret));
        assert!(!parsed.secret.matches(&JoinSecret::generate().unwrap()));
        assert!(JoinSecret::parse(&token.secret.expose()).unwrap().matches(&token.secret));
        let pasted = format!("cluster-worker join --token '{text}' 10.0.0.1:7100");
        assert!(pasted.parse::<JoinToken>().unwrap().secret.matches(&token.secret));
        assert_eq!(text.len(), "CLUSTER-1-worker-".len() + 52 + 1 + 26);
    }

    #[test]
    fn each_malformed_token_has_a_specific_error() {
        let text = token().to_string();
        let parse_error = |text: &str| text.parse::<JoinToken>().unwrap_err();
        assert_eq!(parse_error(""), TokenError::NotAToken);
        assert_eq!(parse_error("SWMTKN-1-abc-def"), TokenError::NotAToken);
        assert_eq!(parse_error(&format!("{text}-more")), TokenError::NotAToken);
        assert_eq!(
            parse_error(&text.replace("-1-", "-2-")),
            TokenError::UnknownVersion { version: "2".into() }
        );
        assert_eq!(
            parse_error(&text.replace("worker", "admin")),
            TokenError::UnknownRole { role: "admin".into() }
        );
        assert_eq!(
            parse_error(&text[..text.len() - 3]),
            TokenError::Truncated { part: "secret", found: 23, expected: 26 }
        );
        assert_eq!(
            parse_error(&text[..text.len() - 40]),
            TokenError::Truncated { part: "CA digest", found: 39, expected: 52 }
        );
        assert_eq!(
            parse_error(&format!("{text}a")),
            TokenError::TooLong { part: "secret", found: 27, expected: 26 }
        );
        let bad = format!("{}!", &text[..text.len() - 1]);
        assert_eq!(parse_error(&bad), TokenError::Damaged { part: "secret" });
    }

    #[test]
    fn neither_debug_nor_errors_show_the_secret() {
        let token = token();
        let secret = token.secret.expose();
        assert!(!format!("{token:?}").contains(&secret));
        for text in [
            format!("CLUSTER-{secret}"),
            format!("CLUSTER-1-{secret}"),
            format!("CLUSTER-1-worker-{secret}"),
            format!("CLUSTER-1-worker-{}-{secret}x", token.ca_digest),
        ] {
            let error = text.parse::<JoinToken>().unwrap_err();
            assert!(!format!("{error} {error:?}").contains(&secret), "{error}");
        }
    }
}
