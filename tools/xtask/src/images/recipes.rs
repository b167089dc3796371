//! The images, like the official ones in what matters to an orchestrator: users, volumes, ports,
//! signals, entrypoints, health checks.

mod apps;
mod data;
mod plain;
mod web;

use super::recipe::{From, Recipe};

/// In the order in which they are built: an image comes after the one it builds on.
pub const ALL: &[&Recipe] = &[
    &web::NGINX,
    &data::POSTGRES,
    &apps::GUESTBOOK,
    &plain::SCRATCH,
    &data::REDIS,
    &data::SQLITE,
    &web::HAPROXY,
    &web::HTTPD,
    &apps::WORDPRESS,
    &data::MARIADB,
    &data::PROMETHEUS,
    &data::RABBITMQ,
    &apps::TOMCAT,
    &apps::NODE,
    &plain::OLD,
];

/// Enough for a guest book, from the front to the database, and a program without a system. The demo
/// makes no others.
pub const FEW: &[&str] = &["nginx", "postgres", "guestbook", "scratch"];

/// What the test command makes besides, for the tests of second copies and backups.
pub const DATABASES: &[&str] = &["postgres", "mariadb", "redis", "sqlite"];

/// Whether another image builds on this one.
pub fn is_base(recipe: &Recipe) -> bool {
    ALL.iter().any(|other| matches!(other.from, From::Image(base) if base.name == recipe.name))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::images::recipe::Packing;

    #[test]
    fn images_have_names_of_their_own_and_come_after_their_base() {
        let mut seen = BTreeSet::new();
        for recipe in ALL {
            if let From::Image(base) = recipe.from {
                assert!(seen.contains(base.name), "{} comes before {}", recipe.name, base.name);
            }
            assert!(seen.insert(recipe.name), "{} is there twice", recipe.name);
        }
        assert!(FEW.iter().chain(DATABASES).all(|name| seen.contains(name)));
    }

    /// Each kind of archive is among those that every run of the tests loads.
    #[test]
    fn the_few_are_packed_in_every_way() {
        let few = ALL.iter().filter(|recipe| FEW.contains(&recipe.name));
        let ways: Vec<Packing> = few.map(|recipe| recipe.packing).collect();
        for way in [Packing::DockerSave, Packing::OciGzip, Packing::OciZstd] {
            assert!(ways.contains(&way), "none is {way:?}");
        }
    }
}
