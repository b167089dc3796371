//! Routers beside each other: which of their claims become routes.
//!
//! Traefik gives a request to the matching router with the highest priority, and routes give it to the most exact host
//! and then the longest path. A claim makes no route where that would hand it requests that Traefik gave to another
//! router: the other one may be the one with the password.

use std::cmp::Reverse;
use std::net::IpAddr;

use cluster_input::quote::shown;
use cluster_pb::types::v1 as pb;

use super::routers::{Claim, Scheme};
use super::rule::{ANY_HOST, covers_host};
use crate::stack::Notice;
use crate::stack::routes::{Share, excludes};

/// Routes, each with the place of its service. `taken` is what services have without labels. `withheld` returns
/// why the service at a place must get no routes.
pub fn settle(
    claims: Vec<Claim>,
    taken: &[(&str, Share<'_>)],
    withheld: &dyn Fn(usize) -> Option<String>,
    notices: &mut Vec<Notice>,
) -> Vec<(usize, pb::Route)> {
    let mut claims = with_one_scheme_for_each_host(claims);
    for claim in &mut claims {
        let routes = claim.route.as_ref().map(std::slice::from_ref).unwrap_or_default();
        let wanted = Share { port: None, routes };
        if let Some(why) = taken.iter().find_map(|(owner, held)| wanted.clash(*held, owner)) {
            claim.route = Err(claim.rule.notice(why));
        }
    }
    claims.sort_by_key(|claim| Reverse(claim.priority));
    reject_overlaps(&mut claims);
    // This comes second, so that a claim that fails anyway reports its own reason.
    for claim in claims.iter_mut().filter(|claim| claim.route.is_ok()) {
        if let Some(why) = claim.target.and_then(withheld) {
            claim.route = Err(claim.rule.notice(why));
        }
    }
    reject_overlaps(&mut claims);
    let mut routes: Vec<(usize, pb::Route)> = Vec::new();
    for Claim { on, rule, target, route, .. } in claims {
        match route.map(|route| target.map(|target| (target, route))) {
            Ok(Some(route)) if !routes.contains(&route) => {
                if !on.prefix.ends_with('/') {
                    notices
                        .push(rule.notice("a route's path is whole segments: /api is not /apis"));
                }
                routes.push(route);
            }
            Ok(_) => {}
            Err(notice) => {
                let place = shown(&format!("{}{}", on.host, on.prefix.trim_end_matches('/')));
                notices.push(no_route(&place, notice));
            }
        }
    }
    routes
}

/// Repeats until nothing changes, because a claim that fails may leave its requests to others, which fail in turn.
fn reject_overlaps(claims: &mut [Claim]) {
    let mut is_settled = false;
    while !std::mem::replace(&mut is_settled, true) {
        for place in 0..claims.len() {
            if let Some(why) = objection(claims, place) {
                claims[place].route = Err(claims[place].rule.notice(why));
                is_settled = false;
            }
        }
    }
}

/// Adds the consequence and the way out to a reason.
pub fn no_route(place: &str, why: Notice) -> Notice {
    let place =
        if ["", ANY_HOST].contains(&place) { String::new() } else { format!(" for {place}") };
    let effect = format!(
        "no route{place}: {}; change the label, or give the service `x-routes`, which replaces its labels",
        why.effect
    );
    Notice { effect, ..why }
}

/// A host is served over HTTPS or in clear. With HTTPS port 80 only redirects, so the routers that did that, or that
/// repeat one with TLS, are not needed, whatever their middlewares are.
fn with_one_scheme_for_each_host(all: Vec<Claim>) -> Vec<Claim> {
    let has_name = |it: &Claim| it.on.host != ANY_HOST && it.on.host.parse::<IpAddr>().is_err();
    let is_needed = |claim: &&Claim| {
        let is_twin = |other: &Claim| other.scheme == Scheme::Secure && other.on == claim.on;
        // Beside such a router, one that redirects is meant for port 80 alone.
        let is_stricter = |other: &Claim| {
            let guards_more = other.guards.iter().any(|it| !claim.guards.contains(it));
            other.scheme == Scheme::Secure
                && other.target == claim.target
                && (guards_more || other.on.host == claim.on.host)
        };
        match claim.scheme {
            Scheme::Secure => true,
            _ if all.iter().any(is_twin) => false,
            Scheme::Plain => !claim.redirects_to_https,
            Scheme::Either => {
                !claim.redirects_to_https || has_name(claim) && !all.iter().any(is_stricter)
            }
        }
    };
    let with_scheme = |claim: &Claim| {
        let is_nameless = !has_name(claim);
        let mut claim = claim.clone();
        let mut of_host = all.iter().filter(|other| other.on.host == claim.on.host);
        let redirects_first = |it: &Claim| {
            it.redirects_to_https && it.priority >= claim.priority && it.on.and(&claim.on).is_some()
        };
        let is_secure = of_host.any(|it| it.scheme != Scheme::Plain || it.redirects_to_https)
            || all.iter().any(|it| it.on.beyond.is_none() && redirects_first(it));
        match &mut claim.route {
            Ok(_) if claim.scheme == Scheme::Secure && is_nameless => {
                claim.route = Err(claim.rule.notice("HTTPS needs the name of a host"));
            }
            Ok(route) if !is_secure && !is_nameless => route.set_tls(pb::route::Tls::Off),
            _ => {}
        }
        claim
    };
    all.iter().filter(is_needed).map(with_scheme).collect()
}

/// Why a claim that could be a route must not be one.
fn objection(claims: &[Claim], place: usize) -> Option<String> {
    let claim = &claims[place];
    let route = claim.route.as_ref().ok()?;
    let others = claims.iter().enumerate().filter(|(other, _)| *other != place);
    let mut rivals = others.map(|(_, other)| other).filter(|other| {
        // Of two for one host and path, one has to give way: the one in clear, whatever its priority.
        let has_same_place = other.route.as_ref().is_ok_and(|it| excludes(it, route));
        let is_first = match (other.scheme, claim.scheme) {
            (Scheme::Plain, Scheme::Secure) => false,
            (Scheme::Secure, Scheme::Plain) if has_same_place => true,
            _ => other.priority >= claim.priority,
        };
        is_first && (has_same_place || other.on.and(&claim.on).is_some())
    });
    rivals.find_map(|rival| {
        let at = rival.rule.at.split_once(": ").map_or("", |(line, _)| line);
        let is_alike =
            rival.target == claim.target && rival.guards.iter().all(|it| claim.guards.contains(it));
        let taken = || format!("it would also serve requests that belong to the router at {at}");
        let Ok(theirs) = &rival.route else {
            // A catch-all that leads elsewhere opens nothing of the rival's service.
            let is_apart = !covers_host(&rival.on.host, &claim.on.host)
                && rival.target.is_some_and(|target| Some(target) != claim.target);
            return (!is_alike && !is_apart).then(taken);
        };
        if (&theirs.host, &theirs.path) == (&route.host, &route.path) {
            let is_repeat = theirs == route && rival.target == claim.target;
            return (!is_repeat).then(|| format!("the router at {at} has the same host and path"));
        }
        let is_more_exact = match theirs.host == route.host {
            true => theirs.path.len() > route.path.len(),
            false => covers_host(&route.host, &theirs.host),
        };
        if !is_more_exact {
            return (!is_alike).then(taken);
        }
        // Traefik guards /admin.php with PathPrefix(`/admin`); a route would leave it to this claim.
        let guards_more = !theirs.auth.is_empty() && theirs.auth != route.auth
            || !theirs.allow.is_empty() && theirs.allow != route.allow;
        let prefix = shown(&rival.on.prefix);
        (guards_more && rival.target == claim.target && !rival.on.prefix.ends_with('/')).then(|| {
            format!(
                "it would open {prefix}.php and the like, which the router at {at} guards unless that says \
                 PathPrefix(`{prefix}/`)"
            )
        })
    })
}
