//! Applies changes to users and to the shared admin certificate, which belongs to no user.

use std::sync::Arc;

use super::ApplyContext;
use crate::command::{ApplyError, ApplyReply};
use crate::id::NodeId;
use crate::security::{CERT_VALIDITY_MAX_S, CERT_VALIDITY_MIN_S};
use crate::token_trust::{SPENT_TOKENS_MAX, TokenLogin};
use crate::user::{
    ConsoleKey, SESSION_LIFETIME_MS, SESSIONS_MAX, SHARED_ADMIN_NAME, SharedAdmin, USERS_MAX, User,
    UserChange,
};
use crate::validate::{self, ValidationError};

impl ApplyContext<'_> {
    pub(super) fn change_users(&mut self, change: &UserChange) -> Result<ApplyReply, ApplyError> {
        if self.state.cluster().is_none() {
            return Err(ApplyError::NotBootstrapped);
        }
        match change {
            UserChange::Create { name, user } => self.create_user(name, user),
            UserChange::Renew { name, id, not_after } => self.renew_user(name, *id, *not_after),
            UserChange::Revoke { name } => self.revoke_user(name),
            UserChange::SetRights { name, id, before, after } => {
                let user = self.existing_user(name, Some(*id))?;
                after.validate().map_err(ApplyError::Invalid)?;
                user.trust
                    .iter()
                    .try_for_each(|trust| trust.validate(after))
                    .map_err(ApplyError::Invalid)?;
                if user.rights() != &**before {
                    return Err(ApplyError::NotNow(format!(
                        "the rights of {name} have just changed; repeat the command"
                    )));
                }
                self.store_user(name, user.with_rights((**after).clone()))
            }
            UserChange::Invite { name, id, invitation } => {
                let mut user = User {
                    invitation: Some(invitation.clone()),
                    ..self.existing_user(name, Some(*id))?
                };
                // The session that made the link may have ended in the meantime.
                user.end_sessions(|_| false);
                self.store_user(name, user)
            }
            UserChange::SignIn { name, invitation, session, address: _, at_ms } => {
                self.sign_in(name, invitation, session, *at_ms)
            }
            UserChange::SignOut { name, session } => {
                let mut user = self.existing_user(name, None)?;
                user.invitation.take_if(|_| session.is_none());
                user.end_sessions(|key| {
                    session.as_ref().is_none_or(|digest| key.digest == *digest)
                });
                self.store_user(name, user)
            }
            UserChange::LogIn(login) => self.log_in(login),
            UserChange::ReplaceShared { id, at_ms } => {
                let shared = SharedAdmin { id: *id, since_ms: *at_ms };
                self.state.edit_users(self.index, |users| users.shared = Some(shared));
                // Each manager keeps the shared certificate in a file, and rewrites that file when the trust version
                // changes.
                self.mark_trust_changed();
                Ok(ApplyReply::Done)
            }
        }
    }

    fn existing_user(&self, name: &str, id: Option<NodeId>) -> Result<User, ApplyError> {
        let user = self.state.user(name).filter(|user| id.is_none_or(|id| user.id == id));
        user.cloned().ok_or_else(|| user_not_found(name))
    }

    #[expect(clippy::unnecessary_wraps, reason = "this is the last step of each change")]
    fn store_user(&mut self, name: &str, user: User) -> Result<ApplyReply, ApplyError> {
        self.state.put_user(self.index, name, user);
        Ok(ApplyReply::Done)
    }

    fn sign_in(
        &mut self,
        name: &str,
        invitation: &str,
        session: &str,
        at_ms: u64,
    ) -> Result<ApplyReply, ApplyError> {
        let mut user = self.existing_user(name, None)?;
        if !user.is_invited_with(invitation, at_ms) {
            return Err(ApplyError::NotNow("the link was already used, or has expired".into()));
        }
        let parent = user.invitation.take().and_then(|invitation| invitation.parent);
        let parent_expiry_ms = parent
            .as_ref()
            .and_then(|parent| user.session(parent, at_ms))
            .map(|parent| parent.expires_at_ms);
        let expires_at_ms = parent_expiry_ms.unwrap_or(at_ms.saturating_add(SESSION_LIFETIME_MS));
        user.sessions.push(ConsoleKey { digest: session.to_owned(), expires_at_ms, parent });
        user.end_sessions(|key| key.expires_at_ms <= at_ms);
        if user.sessions.len() > SESSIONS_MAX {
            // Ending a parent would end its children too. If each older session is a parent, the new one ends.
            let is_parent = |key: &ConsoleKey| {
                user.sessions.iter().any(|other| other.parent.as_ref() == Some(&key.digest))
            };
            let oldest = user.sessions.iter().find(|key| !is_parent(key)).cloned();
            user.end_sessions(|key| Some(key) == oldest.as_ref());
        }
        self.store_user(name, user)
    }

    fn log_in(&mut self, login: &TokenLogin) -> Result<ApplyReply, ApplyError> {
        let refuse = |reason: &str| Err(ApplyError::NotNow(reason.to_owned()));
        let mut trusts = self.state.users().flat_map(|(_, user)| &user.trust);
        if trusts.any(|trust| trust.spent_tokens.contains_key(&login.token_digest)) {
            return refuse("the token was used before; request a new one");
        }
        drop(trusts);
        let mut user = self.existing_user(&login.user, Some(login.user_id))?;
        let trust = Arc::make_mut(user.trust.as_mut().ok_or_else(|| user_not_found(&login.user))?);
        if trust.repository_id.is_some() && trust.repository_id != login.repository_id {
            return refuse("the token is of another repository with this name");
        }
        trust.repository_id.clone_from(&login.repository_id);
        trust.spent_tokens.retain(|_, expiry_s| *expiry_s >= login.now_s);
        if trust.spent_tokens.len() >= SPENT_TOKENS_MAX {
            return refuse(
                "too many jobs have logged in as this user; retry when their tokens have expired",
            );
        }
        trust.spent_tokens.insert(login.token_digest.clone(), login.token_expiry_s);
        self.store_user(&login.user, user)
    }

    /// Ends all sign-ins after a recovery, because the recovered state may have sessions that ended since.
    pub(super) fn sign_out_all_users(&mut self) {
        let signed_in = self
            .state
            .users()
            .filter(|(_, user)| user.invitation.is_some() || !user.sessions.is_empty());
        let signed_in: Vec<(String, User)> =
            signed_in.map(|(name, user)| (name.to_owned(), user.clone())).collect();
        for (name, user) in signed_in {
            self.state.put_user(
                self.index,
                &name,
                User { invitation: None, sessions: Vec::new(), ..user },
            );
        }
    }

    fn create_user(&mut self, name: &str, user: &User) -> Result<ApplyReply, ApplyError> {
        check_new_user(name, user.cert_validity_s).map_err(ApplyError::Invalid)?;
        user.rights().validate().map_err(ApplyError::Invalid)?;
        if self.state.user(name).is_some() {
            return Err(ApplyError::NameTaken { kind: "user".into(), name: name.to_owned() });
        }
        if self.state.users().count() >= USERS_MAX {
            let message = format!("the cluster has {USERS_MAX} users already; revoke one first");
            return Err(ApplyError::NotNow(message));
        }
        self.state.put_user(self.index, name, user.clone());
        Ok(ApplyReply::Done)
    }

    fn renew_user(
        &mut self,
        name: &str,
        id: NodeId,
        not_after: u64,
    ) -> Result<ApplyReply, ApplyError> {
        let mut user = self.existing_user(name, Some(id))?;
        // Renewals may be applied out of order.
        user.not_after = user.not_after.max(not_after);
        self.state.put_user(self.index, name, user);
        Ok(ApplyReply::Done)
    }

    fn revoke_user(&mut self, name: &str) -> Result<ApplyReply, ApplyError> {
        self.state.user(name).ok_or_else(|| user_not_found(name))?;
        self.state.edit_users(self.index, |users| users.users.remove(name));
        Ok(ApplyReply::Done)
    }
}

fn user_not_found(name: &str) -> ApplyError {
    ApplyError::NotFound { kind: "user".into(), id: name.to_owned() }
}

/// Validates the name and the certificate lifetime of a new user.
pub fn check_new_user(name: &str, cert_validity_s: Option<u64>) -> Result<(), ValidationError> {
    let invalid = |field: &str, problem: &str| {
        Err(ValidationError { field: field.into(), problem: problem.into() })
    };
    validate::name("name", name)?;
    if name == SHARED_ADMIN_NAME {
        return invalid("name", "stands for the file that managers keep; choose another");
    }
    match cert_validity_s {
        Some(seconds) if !(CERT_VALIDITY_MIN_S..=CERT_VALIDITY_MAX_S).contains(&seconds) => {
            invalid("cert_validity", "is between 10s and 3650d, such as 24h or 90d")
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Command, State, apply};

    fn bootstrapped() -> State {
        let mut state = State::default();
        let cluster = Box::new(crate::testing::cluster(7));
        apply(&mut state, 1, &Command::Bootstrap(cluster)).reply.unwrap();
        state
    }

    fn create_user_change(name: &str, id: u64) -> UserChange {
        let user = User { not_after: 100, ..User::new(NodeId(id), 5, SHARED_ADMIN_NAME) };
        UserChange::Create { name: name.into(), user }
    }

    fn apply_change(
        state: &mut State,
        index: u64,
        change: UserChange,
    ) -> Result<ApplyReply, ApplyError> {
        apply(state, index, &Command::ChangeUsers(change)).reply
    }

    fn is_admin(state: &State, user: Option<&str>, id: u64) -> bool {
        state.is_valid_admin(user, &NodeId(id).to_string())
    }

    #[test]
    fn certificate_is_valid_while_its_user_exists() {
        let mut state = bootstrapped();
        assert!(!is_admin(&state, Some("anna"), 7), "the user does not exist yet");
        apply_change(&mut state, 10, create_user_change("anna", 7)).unwrap();
        assert!(is_admin(&state, Some("anna"), 7));
        assert!(!is_admin(&state, Some("anna"), 8) && !is_admin(&state, Some("ben"), 7));
        let taken = apply_change(&mut state, 11, create_user_change("anna", 8)).unwrap_err();
        assert!(matches!(taken, ApplyError::NameTaken { .. }), "{taken}");

        let renew = |id| UserChange::Renew { name: "anna".into(), id: NodeId(id), not_after: 200 };
        apply_change(&mut state, 12, renew(7)).unwrap();
        assert_eq!(state.user("anna").unwrap().not_after, 200);
        let revoke = || UserChange::Revoke { name: "anna".into() };
        apply_change(&mut state, 13, revoke()).unwrap();
        assert_eq!((is_admin(&state, Some("anna"), 7), state.users_version()), (false, 13));
        assert!(apply_change(&mut state, 14, revoke()).is_err());

        // A new user with the same name does not make the old certificates valid again.
        apply_change(&mut state, 15, create_user_change("anna", 9)).unwrap();
        assert!(!is_admin(&state, Some("anna"), 7) && is_admin(&state, Some("anna"), 9));
        assert!(
            apply_change(&mut state, 16, renew(7)).is_err(),
            "the user was revoked during the renewal"
        );
    }

    #[test]
    fn shared_certificates_are_valid_until_replaced() {
        let mut state = bootstrapped();
        assert!(is_admin(&state, None, 1) && is_admin(&state, None, 2));
        let old_trust_version = state.security().map_or(0, |security| security.trust_version);
        let replace = UserChange::ReplaceShared { id: NodeId(3), at_ms: 9 };
        apply_change(&mut state, 20, replace).unwrap();
        assert!(!is_admin(&state, None, 1) && is_admin(&state, None, 3));
        assert!(
            state.security().unwrap().trust_version > old_trust_version,
            "managers must rewrite files"
        );
    }

    #[test]
    fn user_names_are_validated_and_count_is_limited() {
        let mut state = bootstrapped();
        for name in ["", "a b", SHARED_ADMIN_NAME] {
            assert!(matches!(
                apply_change(&mut state, 9, create_user_change(name, 1)),
                Err(ApplyError::Invalid(_))
            ));
        }
        for number in 0..1024u64 {
            apply_change(
                &mut state,
                10 + number,
                create_user_change(&format!("u{number}"), number),
            )
            .unwrap();
        }
        let limit_error =
            apply_change(&mut state, 2000, create_user_change("more", 1)).unwrap_err();
        assert!(limit_error.to_string().contains("revoke one first"), "{limit_error}");
    }
}
