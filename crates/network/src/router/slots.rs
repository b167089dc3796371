//! How connections to a service address are spread over the tasks behind it.
//!
//! The kernel draws a number below N and looks up whose it is. There is one map for each N, so that the
//! rules never change. A service is in the smallest map that its tasks divide evenly.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

/// N of each map.
pub const SIZES: [usize; 4] = [1, 12, 60, 240];
const LARGEST: usize = SIZES[SIZES.len() - 1];

/// Which task gets which number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Slots {
    /// Index into [`SIZES`].
    pub map: usize,
    pub tasks: Vec<Ipv4Addr>,
}

/// `None` for a service without tasks. Of more tasks than the largest map has numbers, each node leads
/// to some that `node` chooses.
pub fn slots(node: &str, tasks: &BTreeSet<Ipv4Addr>) -> Option<Slots> {
    let mut tasks: Vec<Ipv4Addr> = tasks.iter().copied().collect();
    if tasks.len() > LARGEST {
        tasks.sort_by_cached_key(|task| crate::bridge::hash(&format!("{node} {task}")));
        tasks.truncate(LARGEST);
    }
    let count = tasks.len();
    if count == 0 {
        return None;
    }
    let even = SIZES.iter().position(|size| size % count == 0);
    let map = even.unwrap_or(SIZES.len() - 1);
    Some(Slots { map, tasks: tasks.iter().cycle().take(SIZES[map]).copied().collect() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(count: u32) -> Option<Slots> {
        slots("n", &(0..count).map(Ipv4Addr::from).collect())
    }

    #[test]
    fn every_task_gets_its_share() {
        assert_eq!(of(0), None);
        for count in 1..=LARGEST {
            let found = of(u32::try_from(count).unwrap()).unwrap();
            assert_eq!(found.tasks.len(), SIZES[found.map]);
            let share = |task: u32| {
                found.tasks.iter().filter(|slot| **slot == Ipv4Addr::from(task)).count()
            };
            let shares = (0..u32::try_from(count).unwrap()).map(share);
            let (least, most) = (shares.clone().min().unwrap(), shares.max().unwrap());
            assert!(least >= 1 && most - least <= 1, "{count}: {least} to {most}");
        }
        assert_eq!(of(1).unwrap().map, 0);
        assert_eq!(of(3).unwrap().map, 1);
        assert_eq!(of(5).unwrap().map, 2);
    }

    #[test]
    fn nodes_choose_different_tasks_of_very_many() {
        let tasks = (0..1000).map(Ipv4Addr::from).collect();
        let (one, other) = (slots("n1", &tasks).unwrap(), slots("n2", &tasks).unwrap());
        assert_eq!(one.tasks.len(), LARGEST);
        assert_eq!(one, slots("n1", &tasks).unwrap());
        assert_ne!(one, other);
    }
}
