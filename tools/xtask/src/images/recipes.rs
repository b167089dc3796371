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
    }

    #[test]
    fn every_archive_format_is_used_by_an_image() {
        let ways: Vec<Packing> = ALL.iter().map(|recipe| recipe.packing).collect();
        for way in [Packing::DockerSave, Packing::OciGzip, Packing::OciZstd] {
            assert!(ways.contains(&way), "none is {way:?}");
        }
    }
}
