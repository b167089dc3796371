//! Selects the page for an address below `/c/CLUSTER`.

mod audit;
pub mod clusters;
mod events;
mod files;
mod find;
mod logs;
mod map;
mod nodes;
mod overview;
mod proposals;
mod resources;
mod routes;
mod service;
mod services;
mod stack;
mod task;
mod users;
mod volume;
mod volumes;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use maud::{Html, html};

pub use self::service::cause;
use crate::actions::{self, Action};
use crate::context::PageContext;
use crate::html;
use crate::location::Url;

pub struct Page {
    pub title: String,
    pub content: Html,
    pub is_found: bool,
}

impl Page {
    fn new(title: &str, content: Html) -> Self {
        Self { title: title.to_owned(), content, is_found: true }
    }

    fn refused(reason: &str) -> Self {
        Self::new("Not allowed", html::title("Your rights do not allow this page", reason))
    }

    fn not_found(kind: &str, name: &str) -> Self {
        let content = html::title(
            &format!("There is no {kind} {}", crate::format::shorten(name)),
            "It is not in the list that was read last.",
        );
        Self { is_found: false, ..Self::new("Not found", content) }
    }
}

/// Returns whether the page's content is rendered again after a change. The other pages have their own stream or
/// dialog, or are slow to render.
pub fn is_live(url: &Url) -> bool {
    !matches!(
        url.segments().get(2..).unwrap_or_default(),
        ["action" | "find" | "logs" | "shell" | "files" | "resources" | "users" | "audit", ..]
            | ["stacks", _, "source"]
            | ["services", _, "logs"]
            | ["proposals", _]
            | ["volumes", _, "backups", _]
    )
}

pub fn render(context: &PageContext) -> BoxFuture<'_, Page> {
    async move {
        let segments = context.url.segments();
        let path = segments.get(2..).unwrap_or_default();
        if context.snapshot.objects.is_none() {
            return Page::new("Connecting", html! { h1 { (context.cluster.name) } });
        }
        match path {
            [] => overview::render(context).boxed().await,
            ["services"] => services::render(context),
            ["services", name] => service::render(context, name, "").boxed().await,
            ["services", name, tab] => service::render(context, name, tab).boxed().await,
            ["tasks", id] => task::render(context, id).boxed().await,
            ["shell", target] => task::render_shell(context, target),
            ["files", target] => files::render(context, target).boxed().await,
            ["stacks", name] => stack::render(context, name, "").boxed().await,
            ["stacks", name, tab] => stack::render(context, name, tab).boxed().await,
            ["resources"] => resources::render(context, "").boxed().await,
            ["resources", kind] => resources::render(context, kind).boxed().await,
            ["users" | "audit"] if !context.is_admin() => {
                Page::refused("Only admins see the users and the audit trail.")
            }
            ["users"] => users::render(context).boxed().await,
            ["audit"] => audit::render(context).boxed().await,
            ["logs"] => logs::render(context).boxed().await,
            ["routes"] => routes::render(context).boxed().await,
            ["volumes"] => volumes::render(context).boxed().await,
            ["volumes", name] => volume::render(context, name),
            ["volumes", name, "backups", part] => {
                volume::render_backups(context, name, part).boxed().await
            }
            ["nodes"] => nodes::render_list(context),
            ["nodes", name] => nodes::render_node(context, name).boxed().await,
            ["events"] => events::render(context),
            ["proposals"] => proposals::render_list(context),
            ["proposals", number] => proposals::render_proposal(context, number).boxed().await,
            ["find"] => find::render(context),
            ["action"] => match Action::from_query(&context.url) {
                Some(action) => {
                    Page::new(&action.target, actions::render_sheet(context, &action).boxed().await)
                }
                None => Page::not_found("action", context.url.get("do")),
            },
            _ => Page::not_found("page", &path.join("/")),
        }
    }
    .boxed()
}
