//! Samples of user commands.

use cluster_model::command::Command;
use cluster_model::user::{SHARED_ADMIN_NAME, User, UserChange};
use cluster_model::{NodeId, State};

use super::AT_MS;

const USER_ID: NodeId = NodeId(500);

pub fn commands() -> Vec<(&'static str, Command)> {
    let name = || String::from("anna");
    let user = User {
        id: USER_ID,
        created_at_ms: AT_MS,
        created_by: SHARED_ADMIN_NAME.into(),
        not_after: 1_700_000_100,
        cert_validity_s: Some(86_400),
    };
    let changes = [
        ("create-user", UserChange::Create { name: name(), user }),
        ("renew-user", UserChange::Renew { name: name(), id: USER_ID, not_after: 1_700_000_200 }),
        ("replace-shared", UserChange::ReplaceShared { id: NodeId(501), at_ms: AT_MS }),
        ("revoke-user", UserChange::Revoke { name: name() }),
    ];
    changes.map(|(name, change)| (name, Command::ChangeUsers(change))).into()
}

/// Extends the state of the volume samples (snapshot format 4) with a user, and replaces the certificate that
/// administrators share.
pub fn state() -> State {
    let mut state = super::volumes::state();
    for (index, (name, command)) in (400..).zip(commands()).take(3) {
        let outcome = cluster_model::apply(&mut state, index, &command);
        outcome.reply.unwrap_or_else(|refusal| panic!("{name}: {refusal}"));
    }
    assert_eq!(state.users().count(), 1);
    state
}
