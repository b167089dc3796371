//! Executes submitted sheets at most once, and remembers their outcomes for the page that follows.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use cluster_client::{Error, Exit};
use maud::{Html, html};
use tokio::sync::OnceCell;

use super::{Action, ActionKind, ActionResponse, sheet};
use crate::context::PageContext;
use crate::format;
use crate::html::{self, Tone};
use crate::location::Url;

/// Number of submitted forms that are remembered.
const MAX_SUBMISSIONS: usize = 256;

/// The forms that were submitted for one cluster, and the last forecast of a live page.
#[derive(Default)]
pub(crate) struct ActionLog {
    submissions: Mutex<VecDeque<Arc<Submission>>>,
    pub(super) inline_preview: sheet::PreviewCache,
}

struct Submission {
    token: String,
    action: Action,
    /// Set once the request was sent. A repeated form waits for it.
    outcome: OnceCell<Outcome>,
}

struct Outcome {
    label: String,
    result: Result<ActionResponse, Error>,
}

impl ActionLog {
    fn submissions(&self) -> MutexGuard<'_, VecDeque<Arc<Submission>>> {
        self.submissions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the action of a form that was not executed, so that its sheet can be shown again with all its values.
    pub(super) fn draft(&self, token: &str) -> Option<Action> {
        self.submissions()
            .iter()
            .rfind(|known| known.token == token)
            .map(|known| known.action.clone())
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
        let (request, label) = match form.get("propose") {
            "" if plan.needs_name && form.get("name").trim() != action.target => {
                return Err(sheet::WRONG_NAME);
            }
            "" => (plan.request, plan.label),
            _ => (plan.request.into_proposal(&client, form.get("reason")), plan.label),
        };
        Ok(Outcome { result: Box::pin(request.send(&mut client)).await, label })
    };
    let page = match Box::pin(submission.outcome.get_or_try_init(execute)).await {
        Ok(Outcome { result: Ok(ActionResponse { proposal: Some(number), .. }), .. }) => {
            context.link(&["proposals", &number.to_string()])
        }
        Ok(_) => action.object_url(&context),
        Err(reason) => {
            return action
                .sheet_url(&context)
                .with("again", reason)
                .with("draft", &submission.token);
        }
    };
    page.with("sent", &submission.token)
}

/// Renders the outcome of the form whose token is the parameter `sent`.
pub(crate) fn outcome_message(context: &PageContext) -> Html {
    let submissions = context.cluster.actions.submissions();
    let mut sent =
        submissions.iter().rev().filter(|submission| submission.token == context.url.get("sent"));
    let found =
        sent.find_map(|submission| Some((submission.action.kind, submission.outcome.get()?)));
    let Some((kind, Outcome { label, result })) = found else { return html! {} };
    let (tone, heading, text) = match result {
        Ok(ActionResponse { warnings, proposal, link }) => (
            if warnings.is_empty() { Tone::Good } else { Tone::Warn },
            if proposal.is_some() { "Proposed:" } else { "Accepted:" },
            html! {
                (label) "."
                @if proposal.is_some() { " Nothing changes until another user approves it." }
                @for warning in warnings { " " (html::prose(&format::sentence(warning))) }
                @if let Some(link) = link {
                    " This link works once, within 24 hours. Hand it over secretly."
                    (html::command(std::slice::from_ref(link)))
                }
            },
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
    html! { div.banner.(tone.class()) #outcome role="status" { b { (heading) } " " (text) } }
}
