//! How much of requests a manager understands, as the header of each of its responses to a user reports: it ignores
//! fields that it does not know, without a word.

use tonic::metadata::MetadataMap;

use crate::contacts;

/// What managers of this release understand. A release whose requests can say something new raises it, and says in
/// `client/src/client/older.rs` which do. Up to 3 it is what workers understand of specs; 4: a new service that replaces
/// one; 5: dependencies and roles of machines; 6: routes; 7: protection of volumes, live imports;
/// 8: monitoring; 9: Docker's API; 10: changing the lease, and backup sets.
pub const UNDERSTANDS: u32 = CHANGES_LEASE;
/// From this one on managers change the lease of a running cluster.
pub const CHANGES_LEASE: u32 = 10;
/// From this one on managers restore the volumes of a backup set together.
pub const RESTORES_SETS: u32 = 10;
/// From this one on managers send the headers of a secret with alerts.
pub const SENDS_ALERT_HEADERS: u32 = 10;
/// From this one on managers list warnings with their kinds.
pub const LISTS_WARNINGS: u32 = 10;
/// From this one on managers send what Docker's API needs, and know Docker sockets.
pub const SERVES_DOCKER: u32 = 9;
/// From this one on managers know events, alerts, metrics, searches in logs and log targets.
pub const MONITORS: u32 = 8;
/// From this one on managers know second copies, snapshots and backups.
pub const PROTECTS_VOLUMES: u32 = 7;
/// From this one on managers know routes.
pub const KNOWS_ROUTES: u32 = 6;
/// From this one on managers queue changes of services, and know what `node.role` means.
pub const QUEUES_CHANGES: u32 = 5;
/// From this one on managers replace a service in one step.
pub const REPLACES_SERVICES: u32 = 4;

/// The header.
pub const KEY: &str = "cluster-understands";
/// Of managers that sent the list of managers, but not this header.
const BEFORE_IT_WAS_TOLD: u32 = 3;

/// What a manager reported; 0: it is of 0.1.0.
pub fn understands(answer: &MetadataMap) -> u32 {
    let told = answer.get(KEY).and_then(|told| told.to_str().ok()?.parse().ok());
    told.unwrap_or(if answer.contains_key(contacts::KEY) { BEFORE_IT_WAS_TOLD } else { 0 })
}

/// For the header of an answer.
pub fn own() -> u32 {
    UNDERSTANDS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_release_is_known_by_its_answers() {
        let mut answer = MetadataMap::new();
        assert_eq!(understands(&answer), 0);
        answer.insert(contacts::KEY, "10.0.0.1:7100".parse().unwrap());
        assert_eq!(understands(&answer), BEFORE_IT_WAS_TOLD);
        answer.insert(KEY, own().into());
        assert_eq!(understands(&answer), UNDERSTANDS);
    }
}
