//! Replicas by requests under way.

use std::sync::Arc;

use cluster_model::command::ServiceChange;
use cluster_model::command::ServiceWrite;
use cluster_model::ingress::{Route, Routing, Scaling};
use cluster_model::{Command, ServiceId};
use cluster_planner::scale::{QUIET_MS, STEP_DOWN_MS, Scaler};
use proptest::prelude::*;

use crate::world::{BAD, World, spec};

const WEB: ServiceId = ServiceId(1);

/// A service of 2 to 10 replicas, one for each 50 requests, and its leader.
struct Site {
    world: World,
    scaler: Scaler,
    uptime_ms: u64,
}

impl Site {
    fn of(image: &str) -> Self {
        let mut spec = spec("web", 2);
        spec.task.container.image = image.into();
        let scaling = Some(Scaling { min_replicas: 2, max_replicas: 10, requests_per_replica: 50 });
        let mut world = World::with_nodes(3);
        let create = Command::from(ServiceWrite {
            routing: Some(Routing { routes: vec![Route::new("example.com")], scaling }),
            ..ServiceWrite::new(ServiceChange::Create { id: WEB, spec: Arc::new(spec) }, 0)
        });
        world.apply(create).expect("created");
        world.settle();
        Self { world, scaler: Scaler::default(), uptime_ms: 0 }
    }

    /// Looks once a second at so many requests, and returns the replicas afterwards.
    fn serve(&mut self, requests: u32, for_ms: u64) -> u32 {
        for _ in 0..for_ms / 1000 {
            self.uptime_ms += 1000;
            let requests = [(WEB, requests)].into();
            for change in self.scaler.plan(&self.world.state, &requests, self.uptime_ms, 0) {
                self.world.apply(Command::ChangeIngress(change)).expect("within its range");
                self.world.settle();
            }
        }
        self.world.state.service(WEB).expect("created").replicas()
    }
}

#[test]
fn up_at_once_and_down_one_by_one_after_five_quiet_minutes() {
    let mut site = Site::of("web:1");
    assert_eq!(site.serve(100, 1000), 2);
    assert_eq!(site.serve(351, 2000), 8);
    assert_eq!(site.world.running(WEB).len(), 8);
    assert_eq!(site.serve(160, QUIET_MS - 1000), 8);
    assert_eq!(site.serve(0, 1000), 7);
    assert_eq!(site.serve(0, STEP_DOWN_MS + 1000), 6);
    assert_eq!(site.serve(0, 60_000), 4, "160 requests were not long ago");
    assert_eq!(site.serve(0, QUIET_MS), 2);
    assert_eq!(site.world.running(WEB).len(), 2);
    assert_eq!(site.serve(u32::MAX, 1000), 10);
}

#[test]
fn a_new_leader_takes_nothing_away_in_its_first_five_minutes() {
    let mut site = Site::of("web:1");
    site.serve(300, 1000);
    site.serve(0, QUIET_MS - 10_000);
    (site.scaler, site.uptime_ms) = (Scaler::default(), 0);
    assert_eq!(site.serve(0, QUIET_MS), 6);
    assert_eq!(site.serve(0, 1000), 5);
}

#[test]
fn a_service_without_a_working_task_does_not_grow() {
    assert_eq!(Site::of(BAD).serve(500, 5000), 2);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn replicas_are_enough_for_the_last_five_minutes(
        phases in proptest::collection::vec((0..700u32, 1..200u64), 1..8),
    ) {
        let mut site = Site::of("web:1");
        let mut needs = Vec::new();
        for (requests, seconds) in phases {
            let replicas = site.serve(requests, seconds * 1000);
            needs.push((site.uptime_ms, requests.div_ceil(50).clamp(2, 10)));
            needs.retain(|(at_ms, _)| site.uptime_ms - at_ms < QUIET_MS);
            prop_assert!(replicas <= 10 && needs.iter().all(|(_, needed)| *needed <= replicas));
        }
    }
}
