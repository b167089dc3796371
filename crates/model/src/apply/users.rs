//! Users and the certificate that nobody owns.

use super::Step;
use crate::command::{Refusal, Reply};
use crate::id::NodeId;
use crate::security::{CERT_VALIDITY_MAX_S, CERT_VALIDITY_MIN_S};
use crate::user::{SHARED, Shared, USERS_MAX, User, UserChange};
use crate::validate::{self, Invalid};

impl Step<'_> {
    pub(super) fn change_users(&mut self, change: &UserChange) -> Result<Reply, Refusal> {
        if self.state.cluster().is_none() {
            return Err(Refusal::NotBootstrapped);
        }
        match change {
            UserChange::Create { name, user } => self.create_user(name, user),
            UserChange::Renew { name, id, not_after } => self.renew_user(name, *id, *not_after),
            UserChange::Revoke { name } => self.revoke_user(name),
            UserChange::ReplaceShared { id, at_ms } => {
                let shared = Shared { id: *id, since_ms: *at_ms };
                self.state.edit_users(self.index, |users| users.shared = Some(shared));
                // Managers look at the files that they keep.
                self.trust_changed();
                Ok(Reply::Done)
            }
        }
    }

    fn create_user(&mut self, name: &str, user: &User) -> Result<Reply, Refusal> {
        check(name, user.cert_validity_s).map_err(Refusal::Invalid)?;
        if self.state.user(name).is_some() {
            return Err(Refusal::NameTaken { kind: "user".into(), name: name.to_owned() });
        }
        if self.state.users().count() >= USERS_MAX {
            let message = format!("the cluster has {USERS_MAX} users already; revoke one first");
            return Err(Refusal::NotNow(message));
        }
        self.state.put_user(self.index, name, user.clone());
        Ok(Reply::Done)
    }

    fn renew_user(&mut self, name: &str, id: NodeId, not_after: u64) -> Result<Reply, Refusal> {
        let user = self.state.user(name).filter(|user| user.id == id).cloned();
        let mut user = user.ok_or_else(|| missing(name))?;
        // Responses may overtake each other.
        user.not_after = user.not_after.max(not_after);
        self.state.put_user(self.index, name, user);
        Ok(Reply::Done)
    }

    fn revoke_user(&mut self, name: &str) -> Result<Reply, Refusal> {
        self.state.user(name).ok_or_else(|| missing(name))?;
        self.state.edit_users(self.index, |users| users.users.remove(name));
        Ok(Reply::Done)
    }
}

fn missing(name: &str) -> Refusal {
    Refusal::NotFound { kind: "user".into(), id: name.to_owned() }
}

/// What a new user may be like.
pub fn check(name: &str, cert_validity_s: Option<u64>) -> Result<(), Invalid> {
    let invalid =
        |field: &str, problem: &str| Err(Invalid { field: field.into(), problem: problem.into() });
    validate::name("name", name)?;
    if name == SHARED {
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

    fn create(name: &str, id: u64) -> UserChange {
        let user = User {
            id: NodeId(id),
            created_at_ms: 5,
            created_by: SHARED.into(),
            not_after: 100,
            cert_validity_s: None,
        };
        UserChange::Create { name: name.into(), user }
    }

    fn change(state: &mut State, index: u64, change: UserChange) -> Result<Reply, Refusal> {
        apply(state, index, &Command::ChangeUsers(change)).reply
    }

    fn admits(state: &State, user: Option<&str>, id: u64) -> bool {
        state.admits(user, &NodeId(id).to_string())
    }

    #[test]
    fn a_certificate_counts_for_as_long_as_its_user_is_there() {
        let mut state = bootstrapped();
        assert!(!admits(&state, Some("anna"), 7), "of a state that never knew her");
        change(&mut state, 10, create("anna", 7)).unwrap();
        assert!(admits(&state, Some("anna"), 7));
        assert!(!admits(&state, Some("anna"), 8) && !admits(&state, Some("ben"), 7));
        let taken = change(&mut state, 11, create("anna", 8)).unwrap_err();
        assert!(matches!(taken, Refusal::NameTaken { .. }), "{taken}");

        let renew = |id| UserChange::Renew { name: "anna".into(), id: NodeId(id), not_after: 200 };
        change(&mut state, 12, renew(7)).unwrap();
        assert_eq!(state.user("anna").unwrap().not_after, 200);
        let revoke = || UserChange::Revoke { name: "anna".into() };
        change(&mut state, 13, revoke()).unwrap();
        assert_eq!((admits(&state, Some("anna"), 7), state.users_version()), (false, 13));
        assert!(change(&mut state, 14, revoke()).is_err());

        // The next user of the name has nothing to do with the old certificates.
        change(&mut state, 15, create("anna", 9)).unwrap();
        assert!(!admits(&state, Some("anna"), 7) && admits(&state, Some("anna"), 9));
        assert!(change(&mut state, 16, renew(7)).is_err(), "revoked while it was renewed");
    }

    #[test]
    fn certificates_without_a_name_count_until_they_are_replaced() {
        let mut state = bootstrapped();
        assert!(admits(&state, None, 1) && admits(&state, None, 2));
        let trust = state.security().map_or(0, |security| security.trust_version);
        let replace = UserChange::ReplaceShared { id: NodeId(3), at_ms: 9 };
        change(&mut state, 20, replace).unwrap();
        assert!(!admits(&state, None, 1) && admits(&state, None, 3));
        assert!(state.security().unwrap().trust_version > trust, "managers have files to write");
    }

    #[test]
    fn users_are_named_and_bounded() {
        let mut state = bootstrapped();
        for name in ["", "a b", SHARED] {
            assert!(matches!(change(&mut state, 9, create(name, 1)), Err(Refusal::Invalid(_))));
        }
        for number in 0..1024u64 {
            change(&mut state, 10 + number, create(&format!("u{number}"), number)).unwrap();
        }
        let full = change(&mut state, 2000, create("more", 1)).unwrap_err();
        assert!(full.to_string().contains("revoke one first"), "{full}");
    }
}
