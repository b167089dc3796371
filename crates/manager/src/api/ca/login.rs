//! `LogIn`: exchanges the OpenID Connect token of a CI job for a certificate.
//!
//! A refusal reveals nothing until the token's signature is verified. After that, it names the claim that differs, but not
//! the value that is expected.

use cluster_identity::{Role, Subject, now_unix};
use cluster_model::Command;
use cluster_model::token_trust::{Claims, LOGIN_VALIDITY_S, TokenLogin, TokenTrust};
use cluster_model::user::UserChange;
use cluster_pb::ca::v1::{LogInRequest, LogInResponse};
use cluster_wire::{ApiError, Code};
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Algorithm, Validation};
use serde_json::Value;

use super::issuer_keys::IssuerKeys;
use crate::api::control::hooks::key_digest;
use crate::context::ManagerContext;
use crate::credentials::certificates::sign_with_validity;
use crate::lookup;

const TOKEN_BYTES_MAX: usize = 16 << 10;
/// The tolerated difference between the clocks of the issuer and a manager, and between those of two managers.
const CLOCK_SKEW_S: u64 = 60;
/// The claims of GitHub and GitLab that identify a job in the audit trail.
const JOB_CLAIMS: [&str; 7] =
    ["repository", "project_path", "ref", "run_id", "pipeline_id", "actor", "user_login"];
const JOB_CLAIM_CHARS_MAX: usize = 100;

pub async fn log_in(
    context: &ManagerContext,
    keys: &IssuerKeys,
    request: LogInRequest,
) -> Result<LogInResponse, ApiError> {
    let state = context.read(false).await?.state;
    let cluster = lookup::cluster(&state)?;
    let user = state.user(&request.user).ok_or_else(unverified)?;
    let trust = user.trust.as_ref().ok_or_else(unverified)?;
    let claims = verify(keys, trust, &request.token, &cluster.id.to_string()).await?;
    if let Some(claim) = trust.differing_claim(&claims) {
        tracing::info!(
            user = request.user,
            claim,
            job = describe_job(&claims),
            "rejected the token of a job"
        );
        return Err(differs(claim));
    }
    let token_id = claims.get("jti").ok_or_else(|| differs("jti"))?;
    let expiry_s: u64 =
        claims.get("exp").and_then(|exp| exp.parse().ok()).ok_or_else(|| differs("exp"))?;
    let subject = Subject {
        role: Role::Admin,
        node_id: user.id.to_string(),
        cluster_id: cluster.id.to_string(),
    };
    let chain = sign_with_validity(
        &state,
        &request.csr_der,
        &subject,
        Some(&request.user),
        LOGIN_VALIDITY_S,
    )?;
    let login = TokenLogin {
        user: request.user.clone(),
        user_id: user.id,
        token_digest: key_digest(&format!("{} {token_id}", trust.issuer)),
        token_expiry_s: expiry_s.saturating_add(2 * CLOCK_SKEW_S),
        now_s: now_unix(),
        repository_id: trust.repository_id_of(&claims),
        job: describe_job(&claims),
    };
    context
        .with_user(&request.user)
        .propose(Command::ChangeUsers(UserChange::LogIn(login)))
        .await?;
    Ok(LogInResponse { chain, ca: state.trusted_cas(), cluster_name: cluster.name.clone() })
}

/// Checks the signature, the issuer, the audience and the times of a token.
async fn verify(
    keys: &IssuerKeys,
    trust: &TokenTrust,
    token: &str,
    audience: &str,
) -> Result<Claims, ApiError> {
    let header =
        (token.len() <= TOKEN_BYTES_MAX).then(|| jsonwebtoken::decode_header(token).ok()).flatten();
    let key_id = header.and_then(|header| header.kid).ok_or_else(unverified)?;
    let key = keys.find(trust, &key_id).await.ok_or_else(unverified)?;
    let mut validation = Validation::new(Algorithm::RS256);
    validation.set_required_spec_claims(&["iss", "aud", "exp"]);
    validation.set_issuer(&[&trust.issuer]);
    validation.set_audience(&[audience]);
    (validation.validate_nbf, validation.leeway) = (true, CLOCK_SKEW_S);
    let decoded = jsonwebtoken::decode::<serde_json::Map<String, Value>>(token, &key, &validation);
    let decoded = decoded.map_err(|error| match error.kind() {
        ErrorKind::InvalidIssuer => differs("iss"),
        ErrorKind::InvalidAudience => differs("aud"),
        ErrorKind::ExpiredSignature => differs("exp"),
        ErrorKind::ImmatureSignature => differs("nbf"),
        ErrorKind::MissingRequiredClaim(claim) => differs(claim),
        _ => unverified(),
    })?;
    let to_text = |(name, value)| match value {
        Value::String(text) => Some((name, text)),
        Value::Number(_) | Value::Bool(_) => Some((name, value.to_string())),
        _ => None,
    };
    Ok(decoded.claims.into_iter().filter_map(to_text).collect())
}

fn unverified() -> ApiError {
    ApiError::new(Code::NotPermitted, "the token was not accepted for this user")
}

fn differs(claim: &str) -> ApiError {
    let message = match claim {
        "exp" => "the token has expired (claim `exp`)".to_owned(),
        "aud" => "the token's claim `aud` is not the cluster's id".to_owned(),
        _ => format!("the token's claim `{claim}` differs from the one that this user trusts"),
    };
    ApiError::new(Code::NotPermitted, message)
}

fn describe_job(claims: &Claims) -> String {
    let has_known_claim = JOB_CLAIMS.iter().any(|name| claims.contains_key(*name));
    let names = if has_known_claim { &JOB_CLAIMS[..] } else { &["sub"] };
    let pairs = names.iter().filter_map(|name| {
        let value = claims.get(*name)?.escape_debug().take(JOB_CLAIM_CHARS_MAX);
        Some(format!("{name}={}", String::from_iter(value)))
    });
    Vec::from_iter(pairs).join(" ")
}
