//! The users with their rights, sessions and invitations, for admins.

use cluster_model::user::SHARED_ADMIN_NAME;
use cluster_pb::control::v1::{GetIngressSettingsRequest, ListUsersRequest, User};
use maud::{Html, html};

use super::Page;
use crate::actions::{self, Action, ActionKind};
use crate::context::PageContext;
use crate::{format, html};

/// Rows have several buttons, so fewer of them fit into the size of a page.
const ROWS_PER_PAGE: usize = 50;

pub fn tabs(context: &PageContext) -> Html {
    html::tabs(
        context,
        "Access",
        [(context.link(&["users"]), "Users"), (context.link(&["audit"]), "Audit trail")],
    )
}

pub async fn render(context: &PageContext) -> Page {
    let stale = !context.has_leader();
    let response = context.request(|mut client| async move {
        let settings = client.get_ingress_settings(GetIngressSettingsRequest { stale }).await?;
        Ok((client.list_users(ListUsersRequest { stale }).await?.users, settings.console.is_some()))
    });
    let (mut users, can_invite) = match response.await {
        Ok(response) => response,
        Err(error) => {
            return Page::new(
                "Users",
                html! { h1 { "Users" } (html::failed_region("the users", &error)) },
            );
        }
    };
    let heading = format::count(users.len(), "user");
    users.retain(|user| {
        html::matches_search(
            &context.url,
            &[&user.name, user.rights.as_ref().map_or("", |rights| &rights.role)],
        )
    });
    let (users, footer) = html::paginate(&context.url, &users, ROWS_PER_PAGE);
    let rows = html! { @for user in users { (render_row(context, user, can_invite)) } };
    let content = html! {
        (html::title(&heading, "A user has a context for the commands, sessions in the shared console, or both."))
        (tabs(context))
        section.card {
            header {
                (html::search_form(&context.url, "Filter users"))
                @if can_invite { (actions::button(context, "Invite a user", &Action::new(ActionKind::InviteUser, "", "viewer"), true)) }
            }
            (html::table(&["User", "Rights", "Access", ""], rows)) (footer)
        }
        @if !can_invite {
            (html::empty_list(context, "Invitations lead to the shared console, which is off. Give it a host name:", &["cluster", "update", "--console", "console.example.com"]))
        }
    };
    Page::new("Users", content)
}

fn render_row(context: &PageContext, user: &User, can_invite: bool) -> Html {
    let rights = user.rights.clone().unwrap_or_default();
    let rights = html! {
        (format::capitalize(&rights.role)) @if !rights.stacks.is_empty() { " of " (format::names(&rights.stacks)) }
        @if !rights.branches_of.is_empty() { @if rights.stacks.is_empty() { " of" } @else { ", and of" } " the branches of " (format::names(&rights.branches_of)) }
        small { (format::shorten(&rights.allow.join(", "))) }
    };
    let is_shared = user.name == SHARED_ADMIN_NAME;
    let ways = [
        is_shared.then(|| "Every copy of this file".to_owned()),
        (user.not_after > 0).then(|| {
            format!(
                "Context until {}",
                context.format_time(user.not_after.saturating_mul(1000), "%Y-%m-%d")
            )
        }),
        (user.sessions > 0).then(|| format::count(user.sessions, "session")),
        (user.invited_until_ms > 0).then(|| {
            format!("Invited until {}", context.format_time(user.invited_until_ms, "%a %H:%M"))
        }),
    ];
    let ways = Vec::from_iter(ways.into_iter().flatten());
    let button =
        |label, kind| actions::button(context, label, &Action::new(kind, &user.name, ""), false);
    html! {
        tr {
            th scope="row" { b { (user.name) } @if !user.created_by.is_empty() { small { "added by " (user.created_by) ", " (context.ago(user.created_at_ms)) } } }
            (html::cell("Rights", rights))
            (html::cell("Access", html! { @for way in &ways { div { (way) } } @if ways.is_empty() { span.soft { "None now" } } }))
            td.end { @if !is_shared { div.buttons {
                @if can_invite { (button("New link", ActionKind::InviteUser)) }
                @if user.sessions > 0 || user.invited_until_ms > 0 { (button("Sign out", ActionKind::SignOutUser)) }
                @if user.name != context.objects.caller.name { (button("Remove", ActionKind::RemoveUser)) }
            } } }
        }
    }
}
