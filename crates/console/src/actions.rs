//! Actions: the changes that buttons make.
//!
//! *Flow.* An [`Action`] is planned against the cluster's current state. The [`ActionPlan`] has the request, and the
//! command that makes the same request. The *sheet* shows it with its forecast. A submitted sheet is planned again.
//!
//! *Guarantees.* A request is sent only if its object is unchanged since the sheet was shown. Each sheet carries a
//! random token, so a form that is submitted twice is executed once. A request is never sent again.

mod forecast;
mod node_and_host;
mod proposal;
mod service;
mod sheet;
mod volume;

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use cluster_client::{Client, Error, Exit};
use cluster_model::ingress::WAKE_TIMEOUT;
use cluster_pb::control::v1 as pb;
use cluster_pb::control::v1::forecast_request::Change;
use maud::{Markup, html};
use tokio::sync::OnceCell;

pub(crate) use self::sheet::{button, render_inline_sheet, render_sheet};
pub(crate) use self::volume::HOME_IS_OFF;
use crate::context::PageContext;
use crate::format;
use crate::html::{self, Icon, Tone};
use crate::location::Url;

/// Number of submitted forms that are remembered.
const MAX_SUBMISSIONS: usize = 256;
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
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Action {
    pub kind: ActionKind,
    /// The name of a service, node, host or volume, `VOLUME/PART`, or the number of a proposal.
    pub target: String,
    /// The argument, such as a number of replicas, a tag, a revision, a node or a backup's id.
    pub value: String,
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
        Self { kind, target: target.to_owned(), value: value.to_string() }
    }

    /// Reads the action from the query of a sheet's address, or from its form.
    pub(crate) fn from_query(query: &Url) -> Option<Self> {
        let kind = ActionKind::ALL.iter().find(|kind| kind.name() == query.get("do"))?;
        Some(Self::new(*kind, query.get("target"), query.get("value").trim()))
    }

    fn sheet_url(&self, context: &PageContext) -> Url {
        context
            .link(&["action"])
            .with("do", self.kind.name())
            .with("target", &self.target)
            .with("value", &self.value)
    }

    /// Returns the page that shows the effect of the action.
    fn object_url(&self, context: &PageContext) -> Url {
        match self.kind {
            ActionKind::RemoveService => context.link(&["services"]),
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
            Self::PauseHost(_)
            | Self::UpdateVolume(_)
            | Self::BackUp(_)
            | Self::Restore(_)
            | Self::Decide(_)
            | Self::TakeOver(_) => return None,
        })
    }

    /// Sends the request once, and returns the managers' warnings.
    pub async fn send(self, client: &mut Client) -> Result<Vec<String>, Error> {
        match self {
            Self::UpdateService(request) => {
                return Ok(client.update_service(*request).await?.warnings);
            }
            Self::RollBack(request) => client.roll_back_service(request).await.map(drop),
            Self::Steer(request) => client.steer_rollout(request).await.map(drop),
            Self::RemoveService(request) => client.remove_service(request).await.map(drop),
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
        .map(|()| Vec::new())
    }
}

/// The forms that were submitted for one cluster, and the last forecast of a live page.
#[derive(Default)]
pub(crate) struct ActionLog {
    submissions: Mutex<VecDeque<Arc<Submission>>>,
    inline_preview: sheet::PreviewCache,
}

struct Submission {
    token: String,
    action: Action,
    /// Set once the request was sent. A repeated form waits for it.
    outcome: OnceCell<Outcome>,
}

struct Outcome {
    label: String,
    result: Result<Vec<String>, Error>,
}

impl ActionLog {
    fn submissions(&self) -> MutexGuard<'_, VecDeque<Arc<Submission>>> {
        self.submissions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn find_or_add(&self, token: &str, action: &Action) -> Arc<Submission> {
        let mut all = self.submissions();
        if let Some(known) =
            all.iter().find(|known| known.token == token && known.action == *action)
        {
            return known.clone();
        }
        if all.len() == MAX_SUBMISSIONS {
            all.pop_front();
        }
        let added = Arc::new(Submission {
            token: token.to_owned(),
            action: action.clone(),
            outcome: OnceCell::new(),
        });
        all.push_back(added.clone());
        added
    }
}

/// Executes a submitted sheet, and returns the page to show next.
pub(crate) async fn submit(context: PageContext, form: Url) -> Url {
    let Some(action) = Action::from_query(&form) else { return context.link(&["action"]) };
    let submission = context.cluster.actions.find_or_add(form.get("token"), &action);
    let execute = || async {
        let mut client = context.client().map_err(|_| sheet::FAILED)?;
        let plan = action.plan(&mut client).await.map_err(|_| sheet::FAILED)?;
        if plan.version != form.get("version") {
            return Err(sheet::CHANGED);
        }
        if plan.needs_name && form.get("name").trim() != action.target {
            return Err(sheet::WRONG_NAME);
        }
        Ok(Outcome { result: Box::pin(plan.request.send(&mut client)).await, label: plan.label })
    };
    match Box::pin(submission.outcome.get_or_try_init(execute)).await {
        Ok(_) => action.object_url(&context).with("sent", &submission.token),
        Err(reason) => action.sheet_url(&context).with("again", reason),
    }
}

/// Renders the outcome of the form whose token is the parameter `sent`.
pub(crate) fn outcome_message(context: &PageContext) -> Markup {
    let submissions = context.cluster.actions.submissions();
    let mut sent =
        submissions.iter().rev().filter(|submission| submission.token == context.url.get("sent"));
    let found =
        sent.find_map(|submission| Some((submission.action.kind, submission.outcome.get()?)));
    let Some((kind, Outcome { label, result })) = found else { return html! {} };
    let (tone, heading, text) = match result {
        Ok(warnings) => (
            if warnings.is_empty() { Tone::Good } else { Tone::Warn },
            "Accepted:",
            html! { (label) "." @for warning in warnings { " " (format::sentence(warning)) } },
        ),
        // Only a response of a manager proves that nothing was changed. A move consists of one change for each of the
        // task's volumes, so it can fail halfway.
        Err(error)
            if kind == ActionKind::MoveVolume
                || error.exit == Exit::TimedOut
                || error.exit == Exit::Unreachable && error.code.is_none() =>
        {
            (
                Tone::Warn,
                "This may have happened:",
                html! { (label) ". " (format::sentence(&error.message)) " It is not sent again. The present state is below." },
            )
        }
        Err(error) => (Tone::Bad, "Nothing was changed.", html::error_text(error)),
    };
    html! { p.banner.(tone.class()) #outcome role="status" { b { (heading) } " " (text) } }
}
