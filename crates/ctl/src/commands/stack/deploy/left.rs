//! How a deploy left the services that it is done with. Who finds another revision there than that has been overtaken,
//! mostly by a deploy of another version of the file: going on would mix the two.

use std::collections::BTreeMap;

use cluster_client::Error;
use cluster_pb::types::v1::Service;

use crate::commands::stack::present::name_of;

/// Ids and revisions by name.
#[derive(Default)]
pub struct Left(BTreeMap<String, (String, u32)>);

impl Left {
    pub fn note(&mut self, name: &str, id: &str, revision: u32) {
        self.0.insert(name.to_owned(), (id.to_owned(), revision));
    }

    /// The name of a service that is another one now. More replicas are no revision, and what the managers roll back
    /// has an earlier one.
    fn changed<'a>(&'a self, now: &[Service]) -> Option<&'a str> {
        let now: BTreeMap<&str, &Service> = now.iter().map(|it| (name_of(it), it)).collect();
        let is_other = |(name, (id, revision)): &(&String, &(String, u32))| {
            let now = now.get(name.as_str());
            now.is_none_or(|now| now.id != *id || now.revision > *revision)
        };
        self.0.iter().find(is_other).map(|(name, _)| name.as_str())
    }

    pub fn refuse_changed(&self, now: &[Service], stack: &str) -> Result<(), Error> {
        let Some(name) = self.changed(now) else { return Ok(()) };
        if now.iter().all(|service| name_of(service) != name) {
            return Err(removed(name));
        }
        let why = format!("service {name} was changed after this deploy was done with it");
        Err(overtaken(&why, stack))
    }
}

/// As the wait for a service says it.
fn removed(name: &str) -> Error {
    Error::refused(format!("service {name} was removed meanwhile"))
}

pub fn overtaken(why: &str, stack: &str) -> Error {
    Error::refused(format!("{why}: another deploy of `{stack}` is under way"))
        .hint("this one ends here; `clusterctl stack diff` shows what differs from its file")
}

#[cfg(test)]
mod tests {
    use cluster_pb::types::v1::ServiceSpec;

    use super::*;

    #[test]
    fn only_another_revision_is_another_version() {
        let service = |id: &str, revision| Service {
            id: id.into(),
            revision,
            spec: Some(ServiceSpec { name: "shop_a".into(), ..Default::default() }),
            ..Default::default()
        };
        let mut left = Left::default();
        left.note("shop_a", "s1", 3);
        assert_eq!(left.changed(&[service("s1", 3)]), None);
        assert_eq!(left.changed(&[service("s1", 2)]), None);
        for now in [vec![service("s1", 4)], vec![service("s2", 1)], vec![]] {
            assert_eq!(left.changed(&now), Some("shop_a"));
        }
    }
}
