//! The sheet, which is the same dialog for every action: its effects, its command and one button.

use std::time::{Duration, Instant};

use cluster_client::{Client, Error};
use cluster_model::alerts::AlertKind;
use cluster_pb::control::v1::ForecastResponse;
use maud::{Html, html};

use super::inputs::{heading, render_input, with_stored_value};
use super::{Action, ActionKind, ActionPlan, forecast};
use crate::context::PageContext;
use crate::format;
use crate::html::{self, Icon};
use crate::permissions::Offer;
use crate::snapshot::Connection;

/// Values of the parameter `again`, which is the reason why a submitted sheet is shown again.
pub const CHANGED: &str = "changed";
pub const WRONG_NAME: &str = "name";
pub const FAILED: &str = "failed";
const PREVIEW_LIFETIME: Duration = Duration::from_secs(5);

/// Renders the button that opens an action's sheet, if the user may carry the action out or propose it. It is disabled
/// while the cluster has no leader.
pub fn button(context: &PageContext, label: &str, action: &Action, is_primary: bool) -> Html {
    let label = match context.objects.offer(action) {
        Offer::Direct => label.to_owned(),
        Offer::Proposal => format!("Propose to {}", label.to_lowercase()),
        Offer::Nothing => return html! {},
    };
    html! {
        @if context.has_leader() {
            a.button.first[is_primary] href=(action.sheet_url(context)) data-dialog { (label) "…" }
        } @else {
            button.button disabled { (label) "…" }
        }
    }
}

struct Preview {
    plan: ActionPlan,
    forecast: Option<ForecastResponse>,
}

/// The last preview of a live page, with its action, its service's version and its time. Such a page is rendered after
/// every change in the cluster, and a forecast is expensive.
#[derive(Default)]
pub struct PreviewCache(tokio::sync::Mutex<Option<(Action, u64, Instant, Preview)>>);

async fn preview(action: &Action, mut client: Client) -> Result<Preview, Error> {
    let plan = action.plan(&mut client).await?;
    let forecast = forecast::fetch(&plan.request, &mut client).await?;
    Ok(Preview { plan, forecast })
}

/// Renders a sheet as part of a live page, or nothing while actions are off.
pub async fn render_inline_sheet(context: &PageContext, heading: &str, action: &Action) -> Html {
    if !context.has_leader() || context.objects.offer(action) == Offer::Nothing {
        return html! {};
    }
    let version = context.objects.service(&action.target).map_or(0, |service| service.version);
    let mut cache = context.cluster.actions.inline_preview.0.lock().await;
    let cached = cache.take().filter(|cached| {
        (&cached.0, cached.1) == (action, version) && cached.2.elapsed() < PREVIEW_LIFETIME
    });
    let (made_at, preview) = match cached {
        Some((_, _, made_at, preview)) => (made_at, Ok(preview)),
        None => (Instant::now(), context.request(|client| preview(action, client)).await),
    };
    let form = render_form(context, action, &preview);
    *cache = preview.ok().map(|preview| (action.clone(), version, made_at, preview));
    html! {
        section.card.sheet {
            header { h2 { (heading) } small { "Forecast" } }
            (form)
        }
    }
}

/// Renders the page of a sheet. The script shows the element `dialog-content` of such a page in a dialog.
pub async fn render_sheet(context: &PageContext, action: &Action) -> Html {
    let draft = context.cluster.actions.draft(context.url.get("draft"));
    let draft = draft.filter(|draft| (draft.kind, &draft.target) == (action.kind, &action.target));
    let action = &draft.unwrap_or_else(|| with_stored_value(context, action));
    let preview = match (context.client(), &context.snapshot.connection) {
        _ if context.objects.offer(action) == Offer::Nothing => Err(Error::refused(format!(
            "the rights of {} do not allow this",
            context.objects.caller.name
        ))),
        (Ok(client), Connection::Live) => Box::pin(preview(action, client)).await,
        (_, Connection::NoLeader { .. }) => Err(Error::unreachable(format!(
            "{}, so actions are off for now",
            context.no_leader_heading()
        ))),
        _ => Err(Error::unreachable("no manager has answered in time, so actions are off for now")),
    };
    let reason = match context.url.get("again") {
        CHANGED => {
            "Nothing was done, because something changed after this was shown. This is the new forecast."
        }
        WRONG_NAME => "Nothing was done, because the name did not match.",
        FAILED => "Nothing was done, because the current state could not be read.",
        _ => "",
    };
    html! {
        section.card.sheet.single #dialog-content {
            header {
                h1 { (heading(action)) }
                a href=(action.object_url(context)) data-close { "Cancel" }
            }
            @if !reason.is_empty() { p.banner.warn { (reason) } }
            (render_input(context, action))
            (render_form(context, action, &preview))
        }
    }
}

fn render_form(context: &PageContext, action: &Action, preview: &Result<Preview, Error>) -> Html {
    let Preview { plan, forecast } = match preview {
        Ok(preview) => preview,
        Err(error) => return html! { div.body { p.soft { (html::error_text(error)) } } },
    };
    // A forecast leaves out the tasks that already wait for a node.
    let is_about_service = context.objects.service(&action.target).is_some();
    let mut waiting =
        context.objects.alerts.iter().filter(|alert| alert.kind == AlertKind::ServiceWaits.name());
    let has_waiting_tasks = action.kind != ActionKind::RemoveService
        && waiting.any(|alert| !is_about_service || alert.object == action.target);
    // The managers also know the allowances that the change needs.
    let refusal = forecast.as_ref().map_or("", |forecast| &forecast.refusal);
    let proposes = !refusal.is_empty() || context.objects.offer(action) == Offer::Proposal;
    if proposes && !action.kind.can_be_proposed() {
        return html! { div.body { p.soft { (html::prose(&format::capitalize(&format::sentence(refusal)))) } } };
    }
    let proposal_flags = proposes.then(|| ["--propose".to_owned(), "REASON".to_owned()]);
    let arguments =
        Vec::from_iter(plan.arguments.iter().cloned().chain(proposal_flags.into_iter().flatten()));
    let forecast =
        forecast.as_ref().map(|forecast| forecast::describe(forecast, has_waiting_tasks));
    let token = context.form_token.to_string();
    let fields = [
        ("do", action.kind.name()),
        ("target", &action.target),
        ("value", &action.value),
        ("extra", &action.extra),
        ("version", &plan.version),
        ("token", &token),
    ];
    html! {
        form.body method="post" action=(context.link(&["action"])) {
            ul.forecast {
                @for effect in forecast.iter().flatten().chain(&plan.effects) {
                    li.(effect.tone.class()) {
                        (effect.icon)
                        @if effect.heading.is_empty() {
                            span { (html::prose(&effect.details)) }
                        } @else {
                            span { b { (effect.heading) } small { (html::prose(&effect.details)) } }
                        }
                    }
                }
                @if proposes {
                    li.info { (Icon::User) span {
                        b { "Another user has to approve this" }
                        small { @if !refusal.is_empty() { (html::prose(&format::capitalize(&format::sentence(refusal)))) } }
                    } }
                }
            }
            (html::command(&context.command_line(&arguments)))
            @for (name, value) in fields { input type="hidden" name=(name) value=(value); }
            @if proposes {
                input type="hidden" name="propose" value="1";
                label { "Reason, for the approver" input name="reason" required maxlength="500" autocomplete="off"; }
            } @else if plan.needs_name {
                label { span { "Type " b { (action.target) } " to confirm" } input name="name" required autocomplete="off"; }
            }
            button.button.first { @if proposes { "Propose: " } (plan.label) }
        }
    }
}
