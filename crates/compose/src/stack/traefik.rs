//! Traefik's labels as routes.
//!
//! *Flow.* `labels` collects them, those of Traefik 1 rewritten by `first`. `routers` makes a claim of each host and path
//! that a `rule` names, with what its `middlewares` do; `overlap` decides which claims become routes. `proxy` reads how
//! the file's own Traefik is set up, and this file decides whether that one stays.
//!
//! *Guarantees.* Labels never make a file fail: what cannot be carried is a notice. No route serves a URL with less
//! protection than Traefik gave it, as far as the file shows. A Traefik that the cluster runs keeps running, and its
//! labels stay its own, until the file says `x-own-traefik: replace`. Until then, a service that 0.2.0 may have deployed
//! gets no first route from unchanged labels, because 0.2.0 ignored them and the service may be private.

mod first;
mod labels;
mod middlewares;
mod overlap;
mod proxy;
mod routers;
pub mod rule;
mod unsupported;

use cluster_pb::types::v1 as pb;
use cluster_values::route::written;

use self::labels::Labelled;
use self::proxy::{Proxy, is_traefik, uses_host_network};
use super::part::Part;
use super::routes::Share;
use super::{LABEL, Notice, Stack, StackService, Surroundings, deployed};

const CHOICE: &str = "x-own-traefik";

/// What becomes of the labels.
#[derive(Default)]
pub struct Translation {
    /// By the key of their service.
    pub routes: Vec<(String, pb::Route)>,
    /// Keys of the file's own Traefiks, which are left out.
    pub replaced: Vec<String>,
    pub notices: Vec<Notice>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Choice {
    Unsaid,
    Keep,
    Replace,
}

/// `stack` is the file with all its services.
pub fn translate(whole: &Part<'_>, stack: &Stack, around: &Surroundings<'_>) -> Translation {
    let part = |member: &StackService| whole.get("services")?.get(&member.key);
    let services: Vec<Labelled<'_>> =
        stack.services.iter().filter_map(|it| Some(Labelled::read(it, part(it)?))).collect();
    let proxies: Vec<&Labelled<'_>> =
        services.iter().filter(|service| is_traefik(&service.member.spec)).collect();
    let choice = match whole.get(CHOICE) {
        None => Choice::Unsaid,
        Some(part) => match part.text() {
            Ok("keep") => Choice::Keep,
            Ok("replace") => Choice::Replace,
            _ => {
                return untouched(
                    part.notice("is keep or replace; Traefik's labels make no routes"),
                );
            }
        },
    };
    let has_routers = services.iter().any(Labelled::has_routers);
    if choice == Choice::Keep || !has_routers && proxies.is_empty() {
        return Translation::default();
    }
    let staying = staying(stack, around);
    let proxy = proxies.first().map(|service| Proxy::read(&service.member.spec));
    let uses_routes = stack.services.iter().any(|member| !member.routing.routes.is_empty())
        || around.services.iter().any(|service| service.routing.is_some());
    let obstacle = match (choice, &proxy) {
        (Choice::Unsaid, Some(proxy)) => reason_to_keep(&proxies, proxy, around, uses_routes),
        _ => None,
    };
    if let Some(why) = obstacle.or_else(|| in_the_way(stack, &staying, choice)) {
        let effect = format!("Traefik's labels make no routes: {why}");
        return match has_routers {
            true => untouched(Notice { at: String::new(), effect }),
            false => Translation::default(),
        };
    }
    let held = staying.iter().map(|service| (name_of(service), Share::held_by(service)));
    let own = stack.services.iter().map(|it| (it.spec.name.as_str(), Share::wanted_by(it)));
    let taken = held.chain(own).map(|(name, share)| (name, Share { port: None, ..share }));
    let mut notices = Vec::new();
    let claims = routers::claims(&services, proxy.as_ref(), &mut notices);
    let withheld = |place: usize| {
        let service = services.get(place).filter(|_| choice == Choice::Unsaid)?;
        reason_to_withhold(service.member, around)
    };
    let settled = overlap::settle(claims, &taken.collect::<Vec<_>>(), &withheld, &mut notices);
    let mut translation = Translation { notices, ..Translation::default() };
    for (place, route) in settled {
        let Some(service) = services.get(place) else { continue };
        let effect = format!("Traefik's labels make the route {}", without_hashes(&route));
        translation.notices.push(service.part.notice(effect));
        translation.routes.push((service.member.key.clone(), route));
    }
    // Ports 80 and 443 cannot serve both.
    let has_routes = uses_routes || !translation.routes.is_empty();
    for service in proxies.iter().filter(|_| has_routes || choice == Choice::Replace) {
        translation.replaced.push(service.member.key.clone());
        translation.notices.push(service.part.notice(format!(
            "left out: workers serve routes and get certificates themselves; `{CHOICE}: keep` at the top of the file \
             runs it instead"
        )));
        for setting in Proxy::read(&service.member.spec).unsupported {
            let effect = format!("routes do not take over this setting: {setting}");
            translation.notices.push(service.part.notice(effect));
        }
    }
    translation
}

pub fn untouched(notice: Notice) -> Translation {
    Translation { notices: vec![notice], ..Translation::default() }
}

/// Returns why a deployed service gets no routes from its labels.
fn reason_to_withhold(member: &StackService, around: &Surroundings<'_>) -> Option<String> {
    deployed::may_have_ignored_labels(around.services, &member.spec).then(|| {
        format!(
            "`{}` already runs with these labels and without routes (`{CHOICE}: replace` at the top of the file \
             makes them)",
            member.key
        )
    })
}

/// Why the file's own Traefik is not replaced unasked.
///
/// Unsupported settings are no reason while routes occupy ports 80 and 443. In particular, 0.3.0 replaced such a Traefik,
/// and deploying the same file again must not remove the routes that serve the site.
fn reason_to_keep(
    proxies: &[&Labelled<'_>],
    proxy: &Proxy,
    around: &Surroundings<'_>,
    uses_routes: bool,
) -> Option<String> {
    let member = proxies.first()?.member;
    let why = if around.services.iter().any(|service| name_of(service) == member.spec.name) {
        "already runs".to_owned()
    } else if proxies.len() > 1 {
        "is one of several".to_owned()
    } else if let Some(why) = proxy.beyond_labels {
        why.to_owned()
    } else if uses_routes || proxy.unsupported.is_empty() {
        return None;
    } else {
        format!("uses {}", proxy.unsupported.join(" and "))
    };
    Some(format!(
        "the file's own Traefik, `{}`, {why}, so it stays; `{CHOICE}: replace` at the top of the file trades it for \
         routes, and `{CHOICE}: keep` ends this notice",
        member.key
    ))
}

/// Why the cluster cannot serve routes after this deploy. With `replace`, the deploy is refused for that instead.
fn in_the_way(stack: &Stack, staying: &[&pb::Service], choice: Choice) -> Option<String> {
    if choice == Choice::Replace {
        return None;
    }
    let of_file = stack.services.iter().filter(|member| !is_traefik(&member.spec));
    let of_file = of_file.map(|member| (&member.spec, Share::wanted_by(member)));
    let held = staying.iter().filter_map(|it| Some((it.spec.as_ref()?, Share::held_by(it))));
    let (owner, share) = held.chain(of_file).find(|(spec, share)| {
        share.port.is_some() || is_traefik(spec) && uses_host_network(spec)
    })?;
    Some(format!(
        "they need port {}, which service `{}` has; `{CHOICE}: keep` at the top of the file ends this notice",
        share.port.unwrap_or(80),
        owner.name
    ))
}

/// The cluster's services that this deploy neither writes nor removes.
fn staying<'a>(stack: &Stack, around: &Surroundings<'a>) -> Vec<&'a pb::Service> {
    let stays = |service: &&pb::Service| {
        let name = name_of(service);
        let label = service.spec.as_ref().and_then(|spec| spec.labels.get(LABEL));
        let is_pruned = around.prunes
            && label == Some(&stack.name)
            && name.starts_with(&format!("{}_", stack.name))
            && stack.left_out.iter().all(|out| out != name);
        !is_pruned && stack.services.iter().all(|member| member.spec.name != name)
    };
    around.services.iter().filter(stays).collect()
}

fn name_of(service: &pb::Service) -> &str {
    service.spec.as_ref().map_or("", |spec| &spec.name)
}

/// Notices end up in the logs of CI.
fn without_hashes(route: &pb::Route) -> String {
    let user = |login: &String| format!("{}:…", login.split(':').next().unwrap_or_default());
    written(&pb::Route { auth: route.auth.iter().map(user).collect(), ..route.clone() })
}
