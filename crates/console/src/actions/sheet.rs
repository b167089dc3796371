//! The sheet, which is the same dialog for every action: its effects, its command and one button.

use std::time::{Duration, Instant};

use cluster_client::{Client, Error};
use cluster_model::alerts::AlertKind;
use cluster_pb::control::v1::ForecastResponse;
use cluster_wire::states::{HasState as _, NodeState};
use maud::{Markup, html};

use super::{Action, ActionKind, ActionPlan, forecast, volume};
use crate::context::PageContext;
use crate::html;

/// Values of the parameter `again`, which is the reason why a submitted sheet is shown again.
pub const CHANGED: &str = "changed";
pub const WRONG_NAME: &str = "name";
pub const FAILED: &str = "failed";
/// Maximum number of nodes that are suggested as a destination. The user can type any other.
const MAX_SUGGESTED_NODES: usize = 100;
const PREVIEW_LIFETIME: Duration = Duration::from_secs(5);

/// Renders the button that opens an action's sheet. It is disabled while the cluster has no leader, and absent for
/// users who can change nothing. The managers decide the rest.
pub fn button(context: &PageContext, label: &str, action: &Action, is_primary: bool) -> Markup {
    html! {
        @if context.is_read_only() {
        } @else if context.has_leader() {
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
pub async fn render_inline_sheet(context: &PageContext, heading: &str, action: &Action) -> Markup {
    if !context.has_leader() || context.is_read_only() {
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
pub async fn render_sheet(context: &PageContext, action: &Action) -> Markup {
    let preview = match context.client() {
        Ok(client) if context.has_leader() => Box::pin(preview(action, client)).await,
        _ => Err(Error::unreachable("the cluster has no leader, so actions are off")),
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

fn heading(action: &Action) -> String {
    let verb = match action.kind {
        ActionKind::Scale => "Scale",
        ActionKind::Restart => "Restart",
        ActionKind::DeployTag => "Deploy another tag to",
        ActionKind::RollBack => "Roll back",
        ActionKind::PauseRollout => "Pause the update of",
        ActionKind::ResumeRollout => "Resume the update of",
        ActionKind::Promote => "Promote the update of",
        ActionKind::RemoveService => "Remove",
        ActionKind::Drain => "Drain",
        ActionKind::Undrain => "Undrain",
        ActionKind::PauseHost => "Pause",
        ActionKind::ResumeHost => "Resume",
        ActionKind::Protect => "Protect",
        ActionKind::BackUp => "Back up",
        ActionKind::MoveVolume => "Move",
        ActionKind::Restore => "Restore",
        ActionKind::TakeOver => "Take over",
        ActionKind::Approve => "Approve proposal",
        ActionKind::Reject => "Reject proposal",
    };
    format!("{verb} {}", action.target)
}

/// Renders the field for the action's value. Its form loads the sheet again, with the forecast for the new value.
fn render_input(context: &PageContext, action: &Action) -> Markup {
    let value = &action.value;
    let field = match action.kind {
        ActionKind::Scale => {
            html! { label { "Replicas" input type="number" min="0" name="value" value=(value) autofocus; } }
        }
        ActionKind::DeployTag => {
            html! { label { "Tag" input name="value" value=(value) autocomplete="off" autofocus; } }
        }
        ActionKind::MoveVolume => html! {
            label { "Node" input name="value" value=(value) list="nodes" autocomplete="off" autofocus; }
            datalist #nodes {
                @for node in context.objects.workers.iter().filter(|node| node.is(NodeState::Ready)).take(MAX_SUGGESTED_NODES) {
                    option value=(node.name) {}
                }
            }
        },
        ActionKind::Protect => html! {
            label { "With" select name="value" {
                @for (choice, label) in volume::PROTECTIONS { option value=(choice) selected[choice == value] { (label) } }
            } }
        },
        ActionKind::TakeOver => html! {
            label { "The old task" select name="value" {
                option value="" selected[value.is_empty()] { "Wait until it has surely stopped" }
                option value=(volume::HOME_IS_OFF) selected[value == volume::HOME_IS_OFF] { "Do not wait: I confirm that its node is off" }
            } }
        },
        _ => return html! {},
    };
    html! {
        form.field action=(context.link(&["action"])) data-reload {
            input type="hidden" name="do" value=(action.kind.name());
            input type="hidden" name="target" value=(action.target);
            (field)
            noscript { button.button { "Forecast" } }
        }
    }
}

fn render_form(context: &PageContext, action: &Action, preview: &Result<Preview, Error>) -> Markup {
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
    let forecast =
        forecast.as_ref().map(|forecast| forecast::describe(forecast, has_waiting_tasks));
    let token = context.form_token.to_string();
    let fields = [
        ("do", action.kind.name()),
        ("target", &action.target),
        ("value", &action.value),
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
                            span { (effect.details) }
                        } @else {
                            span { b { (effect.heading) } small { (effect.details) } }
                        }
                    }
                }
            }
            (html::command(&context.command_line(&plan.arguments)))
            @for (name, value) in fields { input type="hidden" name=(name) value=(value); }
            @if plan.needs_name {
                label { span { "Type " b { (action.target) } " to confirm" } input name="name" required autocomplete="off"; }
            }
            button.button.first { (plan.label) }
        }
    }
}
