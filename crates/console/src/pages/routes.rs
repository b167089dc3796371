//! The list of routes, with their certificates and problems.

use cluster_pb::control::v1::{DnsStatus, GetIngressSettingsRequest, RouteStatus};
use maud::{Html, html};

use super::{Page, overview};
use crate::actions::{self, Action, ActionKind};
use crate::context::PageContext;
use crate::format;
use crate::html::{self, Icon, Status, Tone};
use crate::layout::Section;

/// Rows have several links, so fewer of them fit into the size of a page.
const ROWS_PER_PAGE: usize = 50;

pub async fn render(context: &PageContext) -> Page {
    let request = GetIngressSettingsRequest { stale: true };
    let settings =
        context.request(|mut client| async move { client.get_ingress_settings(request).await });
    let dns =
        settings.await.ok().and_then(|settings| settings.dns).filter(|dns| dns.provider != "none");
    let all = &context.objects.routes;
    let mut routes: Vec<&RouteStatus> = all
        .iter()
        .filter(|route| html::matches_search(&context.url, &[host(route), &route.service]))
        .collect();
    routes.sort_by_cached_key(|route| status(route).tone.min(Tone::Info));
    let (routes, footer) = html::paginate(&context.url, &routes, ROWS_PER_PAGE);
    let heading = match all.iter().filter(|route| status(route).tone < Tone::Info).count() {
        0 if all.is_empty() => context.unless_incomplete("No routes yet"),
        0 => context.unless_incomplete("No route has a problem"),
        count => format::agree(count, "route needs you", "routes need you"),
    };
    let rows = html! { @for route in routes { (render_row(context, route)) } };
    let content = html! {
        (html::title(&heading, "A route leads a host name and a path to a service, on ports 80 and 443 of the workers."))
        (overview::render_troubles(context, |trouble| trouble.section == Section::Routes))
        @if all.is_empty() {
            (html::empty_list(context, "Add x-routes to a service in its Compose file, or run:", &["service", "update", "--route-add", "shop.example.com", "web"]))
        } @else {
            section.card {
                header { (html::search_form(&context.url, "Filter routes")) }
                (html::table(&["Route and service", "State", "Certificate", ""], rows))
                (footer)
            }
        }
        @if let Some(dns) = &dns { (render_dns(dns)) }
    };
    Page::new("Routes", content)
}

fn render_dns(dns: &DnsStatus) -> Html {
    let list = |items: &[String], empty: &str| {
        if items.is_empty() { empty.to_owned() } else { items.join(", ") }
    };
    html::card(
        "DNS records",
        html! {},
        html! {
            div.body { dl.facts {
                dt { "Provider" } dd { (dns.provider) }
                dt { "Zones" } dd { (list(&dns.zones, "All routed hosts")) }
                dt { "Addresses" } dd { (list(&dns.addresses, "Not written yet")) }
            } }
        },
    )
}

fn host(route: &RouteStatus) -> &str {
    route.route.as_ref().map_or("", |route| &route.host)
}

fn status(route: &RouteStatus) -> Status {
    let redirects = route.route.as_ref().is_some_and(|route| !route.redirect.is_empty());
    match route {
        _ if route.paused => Status::new(Tone::Info, "Paused").with_icon(Icon::Pause),
        _ if route.ready == 0 && !redirects && !route.asleep => {
            Status::new(Tone::Bad, "No task is ready")
        }
        _ if route.awaits_certificate => Status::new(Tone::Info, "Awaits its certificate"),
        _ if !route.problem.is_empty() => Status::new(Tone::Warn, "Has a problem"),
        _ if redirects => Status::new(Tone::Good, "Redirects"),
        _ if route.asleep => Status::new(Tone::Plain, "Asleep").with_icon(Icon::Clock),
        _ => Status::new(Tone::Good, format!("{} of {} ready", route.ready, route.desired)),
    }
}

/// Renders the route's address. This is the only text from the cluster that becomes a link to another site.
pub fn render_address(status: &RouteStatus) -> Html {
    let path = status.route.as_ref().map_or("", |route| route.path.trim_end_matches('/'));
    let address = format!("{}{path}", host(status));
    let is_host_name = host(status).chars().all(|c| c.is_ascii_alphanumeric() || ".-".contains(c));
    html! {
        @if is_host_name {
            a href={ @if status.https { "https://" } @else { "http://" } (address) } target="_blank" rel="noreferrer" { (address) }
        } @else {
            (address)
        }
    }
}

fn render_row(context: &PageContext, route: &RouteStatus) -> Html {
    let certificate = html! {
        @match &route.certificate {
            Some(certificate) => {
                (format::shorten(&certificate.issuer))
                small { "until " (context.format_time(certificate.not_after_ms, "%Y-%m-%d")) }
            }
            None => span.soft { @if route.https { "None yet" } @else { "Plain HTTP" } }
        }
        @if route.route.as_ref().is_some_and(|route| route.dns_challenge) { small { "by DNS challenge" } }
    };
    let auth = route.route.as_ref().and_then(|route| route.forward_auth.as_ref());
    let (label, kind) = if route.paused {
        ("Resume", ActionKind::ResumeHost)
    } else {
        ("Pause", ActionKind::PauseHost)
    };
    html! {
        tr {
            th scope="row" { (render_address(route)) small { a href=(context.link(&["services", &route.service])) { (route.service) }
                @if let Some(auth) = auth { " · sign-in through " (format::shorten(&auth.service)) }
            } }
            (html::cell("State", html! { (status(route)) @if !route.problem.is_empty() { small { (html::prose(&format::sentence(&route.problem))) } } }))
            (html::cell("Certificate", certificate))
            td.end { div.buttons {
                a.button href=(context.link(&["logs"]).with("host", host(route))) { "Logs" }
                (actions::button(context, label, &Action::new(kind, host(route), ""), false))
            } }
        }
    }
}
