//! Actions: the changes that buttons make.
//!
//! *Flow.* An [`Action`] is planned against the cluster's current state. The [`ActionPlan`] has the request, and the
//! command that makes the same request. The *sheet* shows it with its forecast. A submitted sheet is planned again.
//!
//! *Guarantees.* A request is sent only if its object is unchanged since the sheet was shown. Each sheet carries a
//! random token, so a form that is submitted twice is executed once. A request is never sent again.

mod administration;
mod branch;
mod forecast;
mod inputs;
mod node_and_host;
mod proposal;
mod service;
mod settings;
mod sheet;
mod submissions;
mod volume;

use std::time::Duration;

use cluster_client::{Client, Error};
use cluster_model::ingress::WAKE_TIMEOUT;
use cluster_pb::control::v1 as pb;
use cluster_pb::control::v1::forecast_request::Change;

pub(crate) use self::sheet::{button, render_inline_sheet, render_sheet};
pub(crate) use self::submissions::{ActionLog, outcome_message, submit};
pub(crate) use self::volume::HOME_IS_OFF;
use crate::context::PageContext;
use crate::html::{Icon, Tone};
use crate::location::Url;

/// The managers may have to wake a sleeping service before they can start its backup.
const BACKUP_START_TIMEOUT: Duration = WAKE_TIMEOUT.saturating_add(Duration::from_secs(10));

macro_rules! action_kinds {
    ($($kind:ident: $name:literal,)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum ActionKind { $($kind,)* }

        impl ActionKind {
            pub const ALL: &[Self] = &[$(Self::$kind,)*];

            fn name(self) -> &'static str {
                match self { $(Self::$kind => $name,)* }
            }
        }
    };
}

action_kinds! {
    Scale: "scale",
    Restart: "restart",
    DeployTag: "deploy",
    RollBack: "rollback",
    PauseRollout: "pause",
    ResumeRollout: "resume",
    Promote: "promote",
    RemoveService: "remove",
    Drain: "drain",
    Undrain: "undrain",
    PauseHost: "pause-host",
    ResumeHost: "resume-host",
    Protect: "protect",
    BackUp: "backup",
    MoveVolume: "move",
    Restore: "restore",
    TakeOver: "takeover",
    Approve: "approve",
    Reject: "reject",
    SetVariable: "set-variable",
    RemoveVariable: "remove-variable",
    SetLimits: "set-limits",
    AddDomain: "add-domain",
    RemoveDomain: "remove-domain",
    RequireIsolation: "require",
    ExtendBranch: "extend-branch",
    RemoveBranch: "remove-branch",
    InviteUser: "invite",
    SignOutUser: "sign-out-user",
    RemoveUser: "remove-user",
}

impl ActionKind {
    /// Whether the action's command has `--propose`.
    pub fn can_be_proposed(self) -> bool {
        self.changes_settings()
            || matches!(
                self,
                Self::Scale
                    | Self::Restart
                    | Self::DeployTag
                    | Self::RollBack
                    | Self::RemoveService
                    | Self::Drain
            )
    }

    fn changes_settings(self) -> bool {
        matches!(
            self,
            Self::SetVariable
                | Self::RemoveVariable
                | Self::SetLimits
                | Self::AddDomain
                | Self::RemoveDomain
        )
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Action {
    pub kind: ActionKind,
    /// The name of a service, stack, node, host, volume or user, `VOLUME/PART`, or the number of a proposal.
    pub target: String,
    /// The argument, such as a number of replicas, a tag, a revision, a node or a backup's id.
    pub value: String,
    /// The second argument, such as the value of a variable, a CPU limit, a port or a user's stacks.
    pub extra: String,
}

/// What an action would do, given the state that was read for it.
#[derive(Debug)]
pub struct ActionPlan {
    pub request: ActionRequest,
    /// The arguments with which `clusterctl` makes the same request.
    pub arguments: Vec<String>,
    /// The label of the button.
    label: String,
    /// Identifies the state of the object on which the plan depends.
    version: String,
    /// The effects that the forecast does not show.
    effects: Vec<Effect>,
    /// Whether the user must type the target's name, because a service is removed or data is replaced.
    needs_name: bool,
}

#[derive(Debug)]
pub enum ActionRequest {
    UpdateService(Box<pb::UpdateServiceRequest>),
    RollBack(pb::RollBackServiceRequest),
    Steer(pb::SteerRolloutRequest),
    RemoveService(pb::RemoveServiceRequest),
    UpdateNode(pb::UpdateNodeRequest),
    PauseHost(pb::PauseHostRequest),
    UpdateVolume(Box<pb::UpdateVolumeRequest>),
    BackUp(pb::BackUpVolumeRequest),
    MoveVolume(pb::MoveVolumeRequest),
    Restore(Box<pb::RestoreVolumeRequest>),
    TakeOver(pb::TakeOverVolumeRequest),
    Decide(pb::DecideProposalRequest),
    Propose(Box<pb::CreateProposalRequest>),
    RequireIsolation(pb::RequireIsolationRequest),
    DeployBranch(pb::DeployBranchRequest),
    RemoveBranch(pb::RemoveBranchRequest),
    InviteUser(pb::InviteUserRequest),
    UpdateUser(pb::UpdateUserRequest),
    RevokeUser(pb::RevokeUserRequest),
}

/// The managers' response to an action.
#[derive(Debug, Default)]
pub struct ActionResponse {
    warnings: Vec<String>,
    /// The number of the proposal that was made.
    proposal: Option<u64>,
    /// The link of an invitation.
    link: Option<String>,
}

/// One line of a sheet.
#[derive(Debug)]
struct Effect {
    tone: Tone,
    icon: Icon,
    heading: String,
    details: String,
}

impl Effect {
    fn new(tone: Tone, heading: impl Into<String>, details: impl Into<String>) -> Self {
        let icon = if tone == Tone::Info { Icon::Arrow } else { tone.icon() };
        Self { tone, icon, heading: heading.into(), details: details.into() }
    }
}

impl ActionPlan {
    fn new(
        request: ActionRequest,
        arguments: &[&str],
        label: String,
        version: impl ToString,
    ) -> Self {
        let arguments = arguments.iter().map(|&argument| argument.to_owned()).collect();
        Self {
            request,
            arguments,
            label,
            version: version.to_string(),
            effects: Vec::new(),
            needs_name: false,
        }
    }

    fn with_effect(
        mut self,
        tone: Tone,
        heading: impl Into<String>,
        details: impl Into<String>,
    ) -> Self {
        self.effects.push(Effect::new(tone, heading, details));
        self
    }
}

impl Action {
    pub fn new(kind: ActionKind, target: &str, value: impl ToString) -> Self {
        Self { kind, target: target.to_owned(), value: value.to_string(), extra: String::new() }
    }

    #[must_use]
    pub fn with_extra(self, extra: impl ToString) -> Self {
        Self { extra: extra.to_string(), ..self }
    }

    /// Reads the action from the query of a sheet's address, or from its form.
    pub(crate) fn from_query(query: &Url) -> Option<Self> {
        let kind = ActionKind::ALL.iter().find(|kind| kind.name() == query.get("do"))?;
        // Browsers send each line break of a form as CRLF.
        let extra = query.get("extra").replace("\r\n", "\n");
        Some(
            Self::new(*kind, query.get("target").trim(), query.get("value").trim())
                .with_extra(extra),
        )
    }

    /// The value of a variable stays out of the address, which histories and access logs keep.
    fn sheet_url(&self, context: &PageContext) -> Url {
        context
            .link(&["action"])
            .with("do", self.kind.name())
            .with("target", &self.target)
            .with("value", &self.value)
            .with("extra", if self.kind == ActionKind::SetVariable { "" } else { &self.extra })
    }

    /// Returns the page that shows the effect of the action.
    fn object_url(&self, context: &PageContext) -> Url {
        match self.kind {
            ActionKind::RemoveService | ActionKind::RemoveBranch => context.link(&["services"]),
            ActionKind::RequireIsolation | ActionKind::ExtendBranch => {
                context.link(&["stacks", &self.target])
            }
            ActionKind::InviteUser | ActionKind::SignOutUser | ActionKind::RemoveUser => {
                context.link(&["users"])
            }
            ActionKind::Approve | ActionKind::Reject => context.link(&["proposals", &self.target]),
            ActionKind::Drain | ActionKind::Undrain => context.link(&["nodes", &self.target]),
            ActionKind::PauseHost | ActionKind::ResumeHost => context.link(&["routes"]),
            ActionKind::Protect
            | ActionKind::BackUp
            | ActionKind::MoveVolume
            | ActionKind::Restore
            | ActionKind::TakeOver => {
                context.link(&["volumes", self.target.split('/').next().unwrap_or_default()])
            }
            _ => context.link(&["services", &self.target]),
        }
    }

    /// Reads the target, and builds the request. Nothing is changed.
    pub async fn plan(&self, client: &mut Client) -> Result<ActionPlan, Error> {
        match self.kind {
            ActionKind::Drain | ActionKind::Undrain => {
                Box::pin(node_and_host::plan_for_node(self, client)).await
            }
            ActionKind::PauseHost | ActionKind::ResumeHost => {
                Ok(node_and_host::plan_for_host(self))
            }
            ActionKind::Protect
            | ActionKind::BackUp
            | ActionKind::MoveVolume
            | ActionKind::Restore
            | ActionKind::TakeOver => Box::pin(volume::plan(self, client)).await,
            ActionKind::Approve | ActionKind::Reject => {
                Box::pin(proposal::plan(self, client)).await
            }
            ActionKind::RequireIsolation => Ok(administration::require_isolation(self)),
            ActionKind::ExtendBranch | ActionKind::RemoveBranch => {
                Box::pin(branch::plan(self, client)).await
            }
            ActionKind::InviteUser => administration::invite(self),
            ActionKind::SignOutUser | ActionKind::RemoveUser => {
                Ok(administration::end_access(self))
            }
            _ => Box::pin(service::plan(self, client)).await,
        }
    }
}

impl ActionRequest {
    /// Returns the change to forecast, if the request can move tasks and the manager can plan it.
    fn to_change(&self, client: &Client) -> Option<Change> {
        Some(match self {
            Self::UpdateService(request) => Change::Update((**request).clone()),
            Self::RemoveService(request) => Change::Remove(request.clone()),
            Self::UpdateNode(request) => Change::Node(request.clone()),
            _ if !client.supports_console() => return None,
            Self::RollBack(request) => Change::RollBack(request.clone()),
            Self::Steer(request) => Change::Steer(request.clone()),
            Self::MoveVolume(request) => Change::MoveVolume(request.clone()),
            _ => return None,
        })
    }

    /// Returns the request that proposes this change.
    pub fn into_proposal(self, client: &Client, reason: &str) -> Self {
        let changes =
            vec![pb::ForecastRequest { change: self.to_change(client), then: Vec::new() }];
        let changes = Some(pb::ChangeSet { changes, ..Default::default() });
        Self::Propose(Box::new(pb::CreateProposalRequest { changes, reason: reason.to_owned() }))
    }

    /// Sends the request once.
    pub async fn send(self, client: &mut Client) -> Result<ActionResponse, Error> {
        let mut response = ActionResponse::default();
        match self {
            Self::UpdateService(request) => client
                .update_service(*request)
                .await
                .map(|updated| response.warnings = updated.warnings),
            Self::Propose(request) => {
                let created = client.create_proposal(*request).await?;
                let proposal = created.proposal.ok_or_else(|| {
                    Error::refused("it would have no effect, so no proposal was made")
                })?;
                (response.warnings, response.proposal) = (created.warnings, Some(proposal.number));
                Ok(())
            }
            Self::InviteUser(request) => client.invite_user(request).await.map(|invited| {
                (response.warnings, response.link) = (invited.warnings, Some(invited.link));
            }),
            Self::UpdateUser(request) => client.update_user(request).await.map(drop),
            Self::RevokeUser(request) => client.revoke_user(request).await.map(drop),
            Self::RequireIsolation(request) => client.require_isolation(request).await.map(drop),
            Self::DeployBranch(request) => client.deploy_branch(request).await.map(drop),
            Self::RemoveBranch(request) => client.remove_branch(request).await.map(drop),
            Self::RollBack(request) => client.roll_back_service(request).await.map(drop),
            Self::Steer(request) => client.steer_rollout(request).await.map(drop),
            Self::RemoveService(request) => client
                .remove_service(request)
                .await
                .map(|removed| response.warnings = removed.warnings),
            Self::UpdateNode(request) => client.update_node(request).await.map(drop),
            Self::PauseHost(request) => client.pause_host(request).await.map(drop),
            Self::UpdateVolume(request) => client.update_volume(*request).await.map(drop),
            Self::BackUp(request) => client
                .clone()
                .with_timeout(BACKUP_START_TIMEOUT)
                .back_up_volume(request)
                .await
                .map(drop),
            Self::MoveVolume(request) => client.move_volume(request).await.map(drop),
            Self::Restore(request) => client.restore_volume(*request).await.map(drop),
            Self::Decide(request) => client.decide_proposal(request).await.map(drop),
            Self::TakeOver(request) => client.take_over_volume(request).await.map(drop),
        }
        .map(|()| response)
    }
}
