//! The routes of all handler modules.

use crate::route::ApiRoute;

const ALL: &[&[ApiRoute]] = &[
    crate::containers::ROUTES,
    crate::events::ROUTES,
    crate::exec::ROUTES,
    crate::files::ROUTES,
    crate::images::ROUTES,
    crate::logs::ROUTES,
    crate::networks::ROUTES,
    crate::nodes::ROUTES,
    crate::registry::ROUTES,
    crate::services::ROUTES,
    crate::system::ROUTES,
    crate::tasks::ROUTES,
    crate::unsupported::ROUTES,
    crate::volumes::ROUTES,
];

pub fn all() -> impl Iterator<Item = &'static ApiRoute> {
    ALL.iter().copied().flatten()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn routes_are_unique() {
        let mut seen = BTreeSet::new();
        for route in all() {
            assert!(seen.insert((route.method.as_str(), route.path)), "{}", route.path);
        }
    }
}
