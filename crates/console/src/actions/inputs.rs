//! The heading and the input fields of each action's sheet.

use cluster_model::rights::UserRole;
use cluster_model::runtime::USERNS_AUTO;
use cluster_wire::states::{HasState as _, NodeState};
use maud::{Html, html};

use super::{Action, ActionKind, volume};
use crate::context::PageContext;
use crate::format;
use crate::snapshot::ServiceExt as _;

/// Maximum number of nodes that are suggested as a destination. The user can type any other.
const MAX_SUGGESTED_NODES: usize = 100;

pub fn heading(action: &Action) -> String {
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
        ActionKind::TakeOver => "Fail over",
        ActionKind::Approve => "Approve proposal",
        ActionKind::Reject => "Reject proposal",
        ActionKind::SetVariable => "Set a variable of",
        ActionKind::RemoveVariable => "Remove a variable of",
        ActionKind::SetLimits => "Change the limits of",
        ActionKind::AddDomain => "Add a domain to",
        ActionKind::RemoveDomain => "Remove a domain of",
        ActionKind::RequireIsolation => "Require isolation for",
        ActionKind::ExtendBranch => "Extend the branch",
        ActionKind::RemoveBranch => "Remove the branch",
        ActionKind::InviteUser if action.value.is_empty() => "Make a new link for",
        ActionKind::InviteUser => return "Invite a user".to_owned(),
        ActionKind::SignOutUser => "Sign out",
        ActionKind::RemoveUser => "Remove the user",
    };
    format!("{verb} {}", action.target)
}

/// Fills the present value of a variable in when its sheet is opened, if the user may read it and a form can hold it.
pub fn with_stored_value(context: &PageContext, action: &Action) -> Action {
    let is_opened = action.kind == ActionKind::SetVariable
        && context.objects.caller.rights.sees_values()
        && context.url.query().iter().all(|(name, _)| name != "extra");
    let container = context.objects.service(&action.target).and_then(|service| service.container());
    let mut pairs = container
        .into_iter()
        .flat_map(|container| &container.env)
        .filter_map(|pair| pair.split_once('='));
    match pairs.rfind(|(name, _)| *name == action.value) {
        Some((_, value)) if is_opened && !value.contains(format::is_invisible) => {
            action.clone().with_extra(value)
        }
        _ => action.clone(),
    }
}

fn text_field(label: &str, name: &str, value: &str, example: &str) -> Html {
    html! { label { (label) input name=(name) value=(value) placeholder=(example) autocomplete="off" spellcheck="false"; } }
}

/// Renders the fields for the action's values. Their form loads the sheet again, with the forecast for the new value.
pub fn render_input(context: &PageContext, action: &Action) -> Html {
    let Action { value, extra, target, kind } = action;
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
        ActionKind::PauseHost => text_field(
            "Message for visitors",
            "value",
            value,
            "This site is paused for maintenance.",
        ),
        ActionKind::SetVariable => html! {
            (text_field("Name", "value", value, ""))
            // HTML drops a line break at the start of a text area.
            label { "Value" textarea name="extra" rows="2" spellcheck="false" autocomplete="off" autofocus[!value.is_empty()] { "\n" (extra) } }
        },
        ActionKind::SetLimits => html! {
            (text_field("Memory of each task", "value", value, "No limit; or 512M"))
            (text_field("Cores of each task", "extra", extra, "No limit; or 0.5"))
        },
        ActionKind::AddDomain => html! {
            (text_field("Domain", "value", value, "shop.example.com"))
            (text_field("Port of the container", "extra", extra, "The image’s port"))
        },
        ActionKind::RequireIsolation => html! {
            (text_field("Runtime", "value", value, "Any; or runsc"))
            label { "User namespace" select name="extra" {
                option value="" { "Optional" } option value=(USERNS_AUTO) selected[extra == USERNS_AUTO] { "Required" }
            } }
        },
        ActionKind::InviteUser if !value.is_empty() => html! {
            (text_field("Name", "target", target, ""))
            label { "Role" select name="value" {
                @for role in UserRole::ALL { option selected[role.name() == value] { (role) } }
            } }
            (text_field("Only these stacks", "extra", extra, "All stacks"))
        },
        _ => return html! {},
    };
    let is_secret = *kind == ActionKind::SetVariable;
    let is_tall = is_secret || *kind == ActionKind::InviteUser;
    let address = context.link(&["action", if is_secret { "preview" } else { "" }]);
    html! {
        form.field.column[is_tall] action=(address) method=[is_secret.then_some("post")] data-reload {
            input type="hidden" name="do" value=(kind.name());
            @if *kind != ActionKind::InviteUser { input type="hidden" name="target" value=(target); }
            (field)
            noscript { button.button { "Forecast" } }
        }
    }
}
