//! Tests of invitations to the shared console, and of its sessions.

use super::fixture::ApplyFixture;
use crate::command::Command;
use crate::id::NodeId;
use crate::user::{ConsoleKey, SESSION_LIFETIME_MS, SESSIONS_MAX, User, UserChange};

const EXPIRY_MS: u64 = 1_000;

impl ApplyFixture {
    fn with_user() -> Self {
        let mut fixture = Self::bootstrapped();
        assert!(fixture.change_users(UserChange::Create {
            name: "anna".into(),
            user: User::new(NodeId(9), 1, "ben")
        }));
        fixture
    }

    fn change_users(&mut self, change: UserChange) -> bool {
        self.apply(Command::ChangeUsers(change)).is_ok()
    }

    fn invite(&mut self, parent: Option<&str>) {
        let invitation = ConsoleKey {
            digest: "link".into(),
            expires_at_ms: EXPIRY_MS,
            parent: parent.map(Into::into),
        };
        assert!(self.change_users(UserChange::Invite {
            name: "anna".into(),
            id: NodeId(9),
            invitation
        }));
    }

    fn sign_in(&mut self, session: &str, at_ms: u64) -> bool {
        let (name, invitation, address) = ("anna".into(), "link".into(), String::new());
        self.change_users(UserChange::SignIn {
            name,
            invitation,
            session: session.into(),
            address,
            at_ms,
        })
    }

    fn has_session(&self, session: &str, now_ms: u64) -> bool {
        self.state.user("anna").unwrap().session(session, now_ms).is_some()
    }
}

#[test]
fn invitation_works_once_and_only_until_it_expires() {
    let mut fixture = ApplyFixture::with_user();
    fixture.invite(None);
    assert!(!fixture.sign_in("late", EXPIRY_MS));
    assert!(fixture.sign_in("laptop", 10));
    assert!(!fixture.sign_in("second", 11));
    assert!(fixture.has_session("laptop", SESSION_LIFETIME_MS));
    assert!(!fixture.has_session("laptop", SESSION_LIFETIME_MS + 10));
}

/// A stolen cookie must not be able to extend its own life.
#[test]
fn session_from_a_link_of_another_session_ends_with_it() {
    let mut fixture = ApplyFixture::with_user();
    fixture.invite(None);
    assert!(fixture.sign_in("laptop", 10));
    fixture.invite(Some("laptop"));
    assert!(fixture.sign_in("phone", 500));
    assert!(!fixture.has_session("phone", SESSION_LIFETIME_MS + 10));
    fixture.invite(Some("phone"));
    assert!(
        fixture.change_users(UserChange::SignOut {
            name: "anna".into(),
            session: Some("laptop".into())
        })
    );
    assert!(!fixture.has_session("phone", 600));
    assert!(!fixture.sign_in("tablet", 600));
}

#[test]
fn sign_in_beyond_the_limit_ends_only_one_session() {
    let mut fixture = ApplyFixture::with_user();
    for number in 0..=SESSIONS_MAX {
        fixture.invite((number > 0).then_some("0"));
        assert!(fixture.sign_in(&number.to_string(), 10));
    }
    let ended: Vec<usize> =
        (0..=SESSIONS_MAX).filter(|number| !fixture.has_session(&number.to_string(), 20)).collect();
    assert_eq!(ended, [1]);
}
