//! Which probes a task has: its spec's, and its image's HEALTHCHECK as liveness if the spec has none.

use std::collections::BTreeMap;

use cluster_image::Healthcheck;
use cluster_model::spec::{Check, CheckTimes, Health, Probe};

/// Label with the image's probe, for later starts of the worker: by then the image may be gone.
pub const LABEL: &str = "cluster.healthcheck";
/// Label of containers whose image's probe holds beside other probes of the spec. It is absent if 0.2.0 or a
/// worker with `--legacy-defaults` started the container.
pub const BESIDE_LABEL: &str = "cluster.healthcheck.beside";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    pub startup: Option<Probe>,
    pub liveness: Option<Probe>,
    /// None: as liveness.
    pub readiness: Option<Probe>,
    /// Whatever they say, the task goes on.
    pub ends_nothing: bool,
}

impl Plan {
    /// The spec's probes, and the one that the container's labels carry.
    pub fn of(health: &Health, labels: &BTreeMap<String, String>) -> Self {
        let Health { ignore_image, startup, liveness, readiness } = health;
        let own = Self {
            startup: startup.clone(),
            liveness: liveness.clone(),
            readiness: readiness.clone(),
            ends_nothing: false,
        };
        let is_beside = own.is_empty() || labels.contains_key(BESIDE_LABEL);
        if *ignore_image || own.liveness.is_some() || !is_beside {
            return own;
        }
        let read = |text: &String| match serde_json::from_str(text) {
            Ok(probe) => probe,
            Err(error) => {
                let error = &error as &dyn std::error::Error;
                tracing::warn!(text, error, "the image's health check is unreadable: not probed");
                None
            }
        };
        Self { liveness: labels.get(LABEL).and_then(read), ..own }
    }

    /// The same checks, which only say whether the task is ready.
    pub fn that_ends_nothing(self) -> Self {
        let readiness = self.readiness.or(self.liveness).or(self.startup);
        Self { ends_nothing: readiness.is_some(), readiness, ..Self::default() }
    }

    /// There is nothing to wait for: a task that started runs.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// The value of [`LABEL`] for a container of an image, with the times that its service changes.
pub fn label(healthcheck: Option<&Healthcheck>, times: &CheckTimes) -> String {
    let probe = healthcheck.and_then(from_image).map(|probe| Probe {
        interval_ms: times.interval_ms.unwrap_or(probe.interval_ms),
        timeout_ms: times.timeout_ms.unwrap_or(probe.timeout_ms),
        retries: times.retries.unwrap_or(probe.retries),
        start_period_ms: times.start_period_ms.unwrap_or(probe.start_period_ms),
        start_interval_ms: times.start_interval_ms.unwrap_or(probe.start_interval_ms),
        ..probe
    });
    serde_json::to_string(&probe).unwrap_or_default()
}

fn from_image(healthcheck: &Healthcheck) -> Option<Probe> {
    let defaults = Probe::new(Check::Exec(healthcheck.command()?));
    let or = |ns: u64, default: u64| if ns == 0 { default } else { ns.div_ceil(1_000_000) };
    Some(Probe {
        interval_ms: or(healthcheck.interval_ns, defaults.interval_ms),
        timeout_ms: or(healthcheck.timeout_ns, defaults.timeout_ms),
        retries: if healthcheck.retries == 0 { defaults.retries } else { healthcheck.retries },
        start_period_ms: or(healthcheck.start_period_ns, defaults.start_period_ms),
        start_interval_ms: or(healthcheck.start_interval_ns, defaults.start_interval_ms),
        ..defaults
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(healthcheck: Option<&Healthcheck>) -> BTreeMap<String, String> {
        BTreeMap::from([
            (LABEL.to_owned(), label(healthcheck, &CheckTimes::default())),
            (BESIDE_LABEL.to_owned(), String::new()),
        ])
    }

    #[test]
    fn the_image_s_check_holds_until_the_spec_has_another_one() {
        let image = Healthcheck {
            test: vec!["CMD".into(), "/check".into()],
            interval_ns: 2_000_000_000,
            ..Healthcheck::default()
        };
        let mut labels = labels(Some(&image));
        let plan = Plan::of(&Health::default(), &labels);
        let probe = plan.liveness.clone().unwrap();
        assert_eq!(probe.check, Check::Exec(vec!["/check".into()]));
        assert_eq!((probe.interval_ms, probe.timeout_ms, probe.retries), (2000, 30_000, 3));
        assert!(plan.startup.is_none() && plan.readiness.is_none());

        let ignored = Health { ignore_image: true, ..Health::default() };
        assert!(Plan::of(&ignored, &labels).is_empty());
        // As in Kubernetes readiness and startup are other questions than liveness, and as in Docker `--health-cmd`
        // replaces what the image asks.
        let port = Some(Probe::new(Check::Tcp { port: 80 }));
        let readiness = Health { readiness: port.clone(), ..Health::default() };
        let startup = Health { startup: port.clone(), ..Health::default() };
        let liveness = Health { liveness: port.clone(), ..Health::default() };
        let found = [&readiness, &startup, &liveness].map(|own| Plan::of(own, &labels));
        let [one, two, three] = &found;
        assert_eq!((&one.liveness, &one.readiness), (&Some(probe.clone()), &port));
        assert_eq!((&two.liveness, &two.startup), (&Some(probe), &port));
        assert_eq!(three.liveness, port);
        // No upgrade begins to end what runs.
        labels.remove(BESIDE_LABEL);
        assert_eq!(Plan::of(&readiness, &labels).liveness, None);
    }

    #[test]
    fn images_without_a_check_have_none() {
        let none = Healthcheck { test: vec!["NONE".into()], ..Healthcheck::default() };
        assert!(Plan::of(&Health::default(), &labels(Some(&none))).is_empty());
        assert!(Plan::of(&Health::default(), &labels(None)).is_empty());
        let none = Plan::of(&Health::default(), &BTreeMap::new());
        assert!(none.is_empty() && none.that_ends_nothing().is_empty());
    }
    /// Docker's rules, as its reference has them for HEALTHCHECK.
    #[test]
    fn times_are_docker_s_unless_image_or_service_say_otherwise() {
        let image = |interval_ns, retries| Healthcheck {
            test: vec!["CMD-SHELL".into(), "true".into()],
            interval_ns,
            retries,
            ..Healthcheck::default()
        };
        let probe = |image: &Healthcheck, times: CheckTimes| -> Probe {
            let labels = BTreeMap::from([(LABEL.to_owned(), label(Some(image), &times))]);
            Plan::of(&Health::default(), &labels).liveness.unwrap()
        };
        let docker_s = Probe {
            check: Check::Exec(["/bin/sh", "-c", "true"].map(str::to_owned).into()),
            interval_ms: 30_000,
            timeout_ms: 30_000,
            retries: 3,
            start_period_ms: 0,
            start_interval_ms: 5_000,
        };
        assert_eq!(probe(&image(0, 0), CheckTimes::default()), docker_s);
        let times =
            CheckTimes { start_period_ms: Some(60_000), retries: Some(9), ..Default::default() };
        let changed = probe(&image(2_000_000_000, 5), times);
        assert_eq!(
            (changed.interval_ms, changed.retries, changed.start_period_ms),
            (2000, 9, 60_000)
        );
    }
}
