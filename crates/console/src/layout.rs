//! The frame around every page. Its regions have ids, by which live updates replace them.

use maud::{DOCTYPE, Html, html};

use crate::context::PageContext;
use crate::html::{self, Icon, Status, Tone};
use crate::location::Url;
use crate::snapshot::Connection;
use crate::{assets, format};

/// An entry of the navigation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Section {
    Overview,
    Services,
    Routes,
    Volumes,
    Nodes,
    Events,
    Proposals,
    Resources,
    Users,
}

impl Section {
    const ALL: [(Self, Icon); 9] = [
        (Self::Overview, Icon::Home),
        (Self::Services, Icon::Box),
        (Self::Routes, Icon::Globe),
        (Self::Volumes, Icon::Disk),
        (Self::Nodes, Icon::Server),
        (Self::Events, Icon::Pulse),
        (Self::Proposals, Icon::Tick),
        (Self::Resources, Icon::Key),
        (Self::Users, Icon::User),
    ];

    pub fn path(self) -> &'static str {
        match self {
            Self::Overview => "",
            Self::Services => "services",
            Self::Routes => "routes",
            Self::Volumes => "volumes",
            Self::Nodes => "nodes",
            Self::Events => "events",
            Self::Proposals => "proposals",
            Self::Resources => "resources",
            Self::Users => "users",
        }
    }

    fn label(self) -> String {
        format::capitalize(if self == Self::Overview { "overview" } else { self.path() })
    }
}

pub fn document(title: &str, head: Html, body: Html) -> Html {
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (title) }
                link rel="icon" href=(assets::url("icon.svg"));
                link rel="stylesheet" href=(assets::url("console.css"));
                script defer src=(assets::url("idiomorph.js")) {}
                script type="module" src=(assets::url("console.js")) {}
                (head)
            }
            body { (body) (html::icon_definitions()) }
        }
    }
}

pub fn logo() -> Html {
    html! {
        svg.mark viewBox="0 0 30 30" aria-hidden="true" {
            @for (x, y, radius) in [(8, 8, "1.5"), (16, 8, "3"), (8, 16, "1.5"), (16, 16, "1.5")] {
                rect x=(x) y=(y) width="6" height="6" rx=(radius) {}
            }
        }
    }
}

pub fn navigation(context: &PageContext, cluster_count: usize) -> Html {
    let segments = context.url.segments();
    let current = match segments.get(2).copied().unwrap_or_default() {
        "tasks" | "logs" | "shell" | "files" | "stacks" => Section::Services.path(),
        "audit" => Section::Users.path(),
        path => path,
    };
    let has_entry = |(section, _): &(Section, Icon)| match section {
        Section::Proposals => !context.objects.proposals.is_empty(),
        Section::Users => context.is_admin(),
        _ => true,
    };
    let name = html! {
        (logo())
        span {
            b { (context.cluster.name) }
            small { @if cluster_count > 1 { "1 of " (cluster_count) " clusters" } @else { "clusterctl " (context.objects.cluster.version) } }
        }
    };
    let caller = &context.objects.caller;
    let user = html! { @if !caller.name.is_empty() { b { (caller.name) } small { (caller.rights.role) } } };
    html! {
        header.side #side {
            @if cluster_count > 1 {
                a.cluster href=(Url::root()) { (name) (Icon::Switch) }
            } @else {
                a.cluster href=(context.link(&[])) { (name) }
            }
            a.find href=(context.link(&["find"])) data-dialog { (Icon::Search) span { "Go to…" } kbd { "/" } }
            nav aria-label="Pages" {
                @for (section, icon) in Section::ALL.into_iter().filter(has_entry) {
                    a href=(context.link(&[section.path()])) aria-current=[(section.path() == current).then_some("page")] {
                        (icon) (section.label()) (trouble_count(context, section))
                    }
                }
            }
            div.me {
                @if context.cluster.account.is_some() { a.user href="/account" { (user) } } @else { span.user { (user) } }
                span #connection { (connection_status(context)) }
            }
        }
    }
}

fn trouble_count(context: &PageContext, section: Section) -> Html {
    let mut troubles = context
        .troubles
        .iter()
        .filter(|trouble| trouble.section == section && section != Section::Overview);
    html! {
        @if let Some(worst) = troubles.next() { span.count.(worst.status.tone.class()) { (troubles.count() + 1) } }
    }
}

pub fn connection_status(context: &PageContext) -> Status {
    match context.snapshot.connection {
        Connection::Connecting => Status::new(Tone::Info, "Connecting"),
        Connection::Live => Status::new(Tone::Good, "Live").with_icon(Icon::Dot),
        Connection::NoLeader { .. } if context.objects.cluster.managers.len() == 1 => {
            Status::new(Tone::Warn, "Slow")
        }
        Connection::NoLeader { .. } => Status::new(Tone::Warn, "No leader"),
        Connection::Failed(_) => Status::new(Tone::Bad, "Unreachable"),
    }
}

/// Renders the message about the connection. The class `offline` greys out the page.
pub fn banner(context: &PageContext) -> Html {
    let has_content = context.snapshot.objects.is_some();
    html! {
        div #banner role="status" {
            @match &context.snapshot.connection {
                Connection::Live => {}
                Connection::Connecting => p.banner.info { b { @if has_content { "Reconnecting…" } @else { "Connecting…" } } }
                Connection::NoLeader { since_ms } => p.banner.warn {
                    b { (context.no_leader_heading()) "." } " Shown as of " (context.format_time(*since_ms, "%H:%M:%S"))
                    ". Actions are off, but logs and shells work."
                }
                Connection::Failed(error) => p.banner.bad.offline {
                    b { "No manager answers. Containers keep running." } " " (html::error_text(error))
                }
            }
        }
    }
}

pub fn content(context: &PageContext, page: &Html) -> Html {
    html! {
        div #content {
            @for (subject, error) in &context.objects.errors { (html::failed_region(&format!("the {subject}"), error)) }
            (page)
        }
    }
}
