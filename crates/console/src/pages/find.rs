//! The search for any object by its name.

use maud::html;

use super::Page;
use crate::context::PageContext;
use crate::html::{self, Icon};
use crate::snapshot::ServiceExt as _;

const MAX_RESULTS: usize = 12;

pub fn render(context: &PageContext) -> Page {
    let objects = &context.objects;
    let services = objects.services.iter().map(|service| (service.name(), Icon::Box, "services"));
    let stacks = objects.services.iter().map(|service| (service.stack(), Icon::Home, "stacks"));
    let hosts = objects
        .routes
        .iter()
        .filter_map(|status| Some((status.route.as_ref()?.host.as_str(), Icon::Globe, "routes")));
    let volumes =
        objects.volumes.iter().map(|volume| (volume.name.as_str(), Icon::Disk, "volumes"));
    let nodes = objects.workers.iter().map(|node| (node.name.as_str(), Icon::Server, "nodes"));
    let all = services.chain(stacks).chain(hosts).chain(volumes).chain(nodes);
    let mut found: Vec<_> = all
        .filter(|(name, ..)| !name.is_empty() && html::matches_search(&context.url, &[name]))
        .collect();
    let query = context.url.get("q").trim();
    found.sort_by_key(|(name, _, kind)| {
        (*name != query, !name.starts_with(query), *kind != "services", *kind, *name)
    });
    found.dedup();
    let link = |name: &str, kind: &str| match kind {
        "routes" => context.link(&["routes"]).with("q", name),
        _ => context.link(&[kind, name]),
    };
    let content = html! {
        section.card.single #dialog-content {
            h1.unseen { "Go to" }
            form.field role="search" action=(context.link(&["find"])) data-reload {
                input type="search" name="q" value=(query) aria-label="Name" placeholder="Service, stack, host, volume or node" autocomplete="off" autofocus;
            }
            div.results {
                @for (name, icon, kind) in found.iter().take(MAX_RESULTS) {
                    a href=(link(name, kind)) { (icon) span { (name) } small { (kind.trim_end_matches('s')) } }
                }
                @if found.is_empty() { p.soft { "Nothing has this name." } }
            }
        }
    };
    Page::new("Go to", content)
}
