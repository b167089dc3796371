//! The settings of a service. Variables, limits and domains can be changed here, and the rest is a list.

use cluster_client::describe::settings::{decode, is_record, is_sensitive, settings_fields};
use cluster_client::describe::short_image_name;
use cluster_input::image_name::BUILT_REGISTRY;
use cluster_model::follow::FollowFailure;
use cluster_pb::types::v1::Service;
use cluster_values::follow;
use cluster_values::port::format_port;
use cluster_values::route::route_name;
use cluster_values::scaling::format_scaling;
use maud::{Html, html};

use crate::actions::{self, Action, ActionKind};
use crate::context::PageContext;
use crate::format;
use crate::html;
use crate::snapshot::ServiceExt as _;

/// Rows have two buttons, so fewer of them fit into the size of a page.
const VARIABLES_PER_PAGE: usize = 50;
const MAX_DOMAINS: usize = 20;
const MAX_OTHER_FIELDS: usize = 100;
/// These fields have their own place on the page.
const SHOWN_ELSEWHERE: [&str; 6] =
    ["env.", "limits.", "image", "ports", "scaling.", "labels.com.docker.stack."];

pub fn render(context: &PageContext, service: &Service) -> Html {
    html! {
        (render_variables(context, service))
        div.pair { (render_limits(context, service)) (render_domains(context, service)) }
        (render_other(context, service))
    }
}

/// Renders a value that may be a password: concealed for users who may read it, and otherwise as its mask.
pub fn sensitive_value(context: &PageContext, value: Html) -> Html {
    if context.objects.caller.rights.sees_values() { html::concealed(value) } else { value }
}

fn render_variables(context: &PageContext, service: &Service) -> Html {
    let pairs = service.container().into_iter().flat_map(|container| &container.env);
    let all = Vec::from_iter(pairs.map(|pair| pair.split_once('=').unwrap_or((pair, ""))));
    let found =
        Vec::from_iter(all.iter().filter(|(name, _)| html::matches_search(&context.url, &[name])));
    let (variables, footer) = html::paginate(&context.url, &found, VARIABLES_PER_PAGE);
    let button = |label, kind, name: &str| {
        actions::button(context, label, &Action::new(kind, service.name(), name), false)
    };
    let rows = html! {
        @for (name, value) in variables {
            // The id keeps a revealed value with its variable when the list changes.
            tr id={ "variable-" (name) } {
                th scope="row" { code { (format::shorten(name)) } }
                td.wide { (sensitive_value(context, html! { code { (format::shorten(value)) } })) }
                td.end { div.buttons { (button("Change", ActionKind::SetVariable, name)) (button("Remove", ActionKind::RemoveVariable, name)) } }
            }
        }
    };
    let aside = html! {
        div.buttons {
            @if all.len() > 10 { (html::search_form(&context.url, "Filter variables")) }
            (button("Add a variable", ActionKind::SetVariable, ""))
        }
    };
    let content = html! {
        @if all.is_empty() { footer { span { "This service sets no variable." } } } @else { div.variables { (html::table(&["Name", "Value", ""], rows)) } (footer) }
    };
    html::card("Variables", aside, content)
}

fn render_limits(context: &PageContext, service: &Service) -> Html {
    let limits =
        service.spec.as_ref().and_then(|spec| spec.task.as_ref()?.limits).unwrap_or_default();
    // The sheet gets exact values, so that it changes only the limit that the user edits.
    let memory = match limits.memory_bytes {
        0 => String::new(),
        bytes if bytes.is_multiple_of(1 << 30) => format!("{}G", bytes >> 30),
        bytes if bytes.is_multiple_of(1 << 20) => format!("{}M", bytes >> 20),
        bytes => bytes.to_string(),
    };
    let cores = if limits.cpu_nanos == 0 {
        String::new()
    } else {
        (limits.cpu_nanos as f64 / 1e9).to_string()
    };
    let facts = html! {
        dl.facts {
            dt { "Memory" } dd { @if memory.is_empty() { "No limit" } @else { (format::bytes(limits.memory_bytes)) } }
            dt { "CPU" } dd { @if cores.is_empty() { "No limit" } @else { (format::count(&cores, "core")) } }
        }
    };
    let action = Action::new(ActionKind::SetLimits, service.name(), memory).with_extra(cores);
    html::card(
        "Limits of each task",
        actions::button(context, "Change limits", &action, false),
        facts,
    )
}

fn render_domains(context: &PageContext, service: &Service) -> Html {
    let routes = service.routing.as_ref().map_or(&[][..], |routing| &routing.routes);
    let port =
        routes.iter().map(|route| route.port).find(|port| *port != 0).map(|port| port.to_string());
    let add =
        Action::new(ActionKind::AddDomain, service.name(), "").with_extra(port.unwrap_or_default());
    let content = html! {
        @for name in routes.iter().take(MAX_DOMAINS).map(route_name) {
            footer {
                span.name { (name) }
                (actions::button(context, "Remove", &Action::new(ActionKind::RemoveDomain, service.name(), &name), false))
            }
        }
        @if routes.len() > MAX_DOMAINS { footer { a href=(context.link(&["routes"]).with("q", service.name())) { "All " (routes.len()) " routes" } } }
        @if routes.is_empty() { footer { span { "No domain leads to this service." } } }
    };
    let is_job = service.run.is_some() || crate::status::is_scheduled(service);
    html::card(
        "Domains",
        html! { @if !is_job { (actions::button(context, "Add a domain", &add, false)) } },
        content,
    )
}

/// Returns the settings that differ from their defaults.
fn other_fields(service: &Service) -> Vec<(String, String)> {
    let (spec, routing) =
        decode(service.spec.as_ref(), service.routing.as_ref()).unwrap_or_default();
    let defaults = settings_fields(&Default::default(), &Default::default());
    let scaling = service.routing.as_ref().and_then(|routing| routing.scaling);
    let summaries = [
        ("image", Some(short_image_name(service.image()).to_owned())),
        (
            "ports",
            Some(Vec::from_iter(service.ports.iter().map(format_port)).join(", "))
                .filter(|ports| !ports.is_empty()),
        ),
        ("scaling", scaling.map(format_scaling)),
        ("follows", follow::describe(&spec.labels)),
        ("failed check", FollowFailure::from_labels(&spec.labels).map(|failure| failure.reason)),
    ];
    let is_listed = |(field, value): &(String, String)| {
        defaults.get(field) != Some(value)
            && !is_record(field)
            && !field.starts_with("route.")
            && !SHOWN_ELSEWHERE.iter().any(|prefix| field.starts_with(prefix))
    };
    let summaries =
        summaries.into_iter().filter_map(|(field, value)| Some((field.to_owned(), value?)));
    summaries.chain(settings_fields(&spec, &routing).into_iter().filter(is_listed)).collect()
}

fn render_other(context: &PageContext, service: &Service) -> Html {
    let (name, fields) = (service.name(), other_fields(service));
    let buttons = html! {
        div.buttons {
            @if !service.image().starts_with(BUILT_REGISTRY) { (actions::button(context, "Deploy a tag", &Action::new(ActionKind::DeployTag, name, ""), false)) }
            (actions::button(context, "Remove the service", &Action::new(ActionKind::RemoveService, name, ""), false))
        }
    };
    let content = html! {
        dl.facts.code {
            @for (field, value) in fields.iter().take(MAX_OTHER_FIELDS) {
                @let (label, text) = crate::setting_text::readable(field, value);
                @let value = html! { (format::shorten(&text)) };
                dt { (format::shorten(&label)) } dd { @if is_sensitive(field) { (sensitive_value(context, value)) } @else { (value) } }
            }
        }
        footer { span { "Defaults are left out. " code { "clusterctl service inspect " (name) } " shows everything." } }
    };
    html::card("Other settings", buttons, content)
}
