//! Samples of user commands.

use cluster_model::command::Command;
use cluster_model::proposal::{Proposal, ProposalChange, ProposalStep};
use cluster_model::rights::{Rights, UserRole};
use cluster_model::user::{ConsoleKey, SHARED_ADMIN_NAME, User, UserChange};
use cluster_model::{NodeId, State};

use super::AT_MS;

const USER_ID: NodeId = NodeId(500);

pub fn commands() -> Vec<(&'static str, Command)> {
    let name = || String::from("anna");
    let user = User {
        not_after: 1_700_000_100,
        cert_validity_s: Some(86_400),
        ..User::new(USER_ID, AT_MS, SHARED_ADMIN_NAME)
    };
    let changes = [
        ("create-user", UserChange::Create { name: name(), user }),
        ("renew-user", UserChange::Renew { name: name(), id: USER_ID, not_after: 1_700_000_200 }),
        ("replace-shared", UserChange::ReplaceShared { id: NodeId(501), at_ms: AT_MS }),
        ("revoke-user", UserChange::Revoke { name: name() }),
    ];
    changes.map(|(name, change)| (name, Command::ChangeUsers(change))).into()
}

/// Returns the commands for rights, console sessions and proposals.
pub fn team_commands() -> Vec<(&'static str, Command)> {
    let (name, id) = (|| String::from("pipeline"), USER_ID);
    let allowed = "route=shop.example.com/api port=80 network=default secret=key config=conf volume=data bind=/srv \
                   cap=NET_ADMIN device=/dev/fuse priority=70";
    let rights = Rights {
        role: UserRole::Deployer,
        stacks: ["shop".to_owned()].into(),
        allowed: allowed.split(' ').map(|text| text.parse().unwrap()).collect(),
        branches_of: [].into(),
    };
    let user = User::new(id, AT_MS, SHARED_ADMIN_NAME).with_rights(rights.clone());
    let (before, after) = (Box::new(rights), Box::new(Rights::unlimited(UserRole::Viewer)));
    let invitation =
        ConsoleKey { digest: "aa".into(), expires_at_ms: AT_MS, parent: Some("bb".into()) };
    let (session, address) = ("cc".into(), "192.0.2.7".into());
    let users = [
        ("create-limited-user", UserChange::Create { name: name(), user }),
        ("set-rights", UserChange::SetRights { name: name(), id, before, after }),
        ("invite", UserChange::Invite { name: name(), id, invitation }),
        (
            "sign-in",
            UserChange::SignIn {
                name: name(),
                invitation: "aa".into(),
                session,
                address,
                at_ms: AT_MS,
            },
        ),
        ("sign-out", UserChange::SignOut { name: name(), session: Some("cc".into()) }),
    ];
    let remove = Command::RemoveService { id: super::SERVICE, at_ms: AT_MS, version: None };
    let proposal = Proposal {
        id: 7,
        author: name(),
        author_id: Some(id),
        reason: "unused".into(),
        created_at_ms: AT_MS,
        stacks: [None, Some("shop".to_owned())].into(),
        summary: vec!["remove service web".into()],
        steps: vec![ProposalStep::new(&super::state(), remove.clone())],
        ..Proposal::default()
    };
    let proposals = [
        ("create-proposal", ProposalChange::Create(Box::new(proposal))),
        ("approve-proposal", ProposalChange::Approve { number: 1, commands: vec![remove] }),
        ("close-proposal", ProposalChange::Close { number: 1 }),
    ];
    let proposals =
        proposals.map(|(name, change)| (name, Command::ChangeProposals { change, at_ms: AT_MS }));
    users
        .map(|(name, change)| (name, Command::ChangeUsers(change)))
        .into_iter()
        .chain(proposals)
        .collect()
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

pub(super) fn job_logins() -> [(&'static str, Command); 2] {
    use cluster_model::token_trust::{GithubEvents, TokenLogin, TokenTrust};
    let trust = TokenTrust {
        issuer: "https://issuer.test".into(),
        issuer_ca_pem: "ca".into(),
        claims: [("repository".into(), "me/shop".into())].into(),
        github: Some(GithubEvents::PullRequests),
        repository_id: None,
        spent_tokens: [].into(),
    };
    let (branches_of, allowed) = (["shop".to_owned()].into(), ["copy=db".parse().unwrap()].into());
    let rights = Rights { branches_of, allowed, ..Rights::unlimited(UserRole::Deployer) };
    let user = User {
        trust: Some(trust.into()),
        ..User::new(NodeId(5), AT_MS, SHARED_ADMIN_NAME).with_rights(rights)
    };
    let login = TokenLogin {
        user: "ci".into(),
        user_id: NodeId(5),
        token_digest: "aa".into(),
        token_expiry_s: 2,
        now_s: 1,
        repository_id: Some("7".into()),
        job: "run_id=9".into(),
    };
    [
        ("create-user-for-jobs", UserChange::Create { name: "ci".into(), user }),
        ("log-in", UserChange::LogIn(login)),
    ]
    .map(|(name, change)| (name, Command::ChangeUsers(change)))
}
