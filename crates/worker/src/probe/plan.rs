//! Determines a task's probes: the probes in its spec, plus its image's HEALTHCHECK if the spec has no liveness probe.

use std::collections::BTreeMap;

use cluster_image::Healthcheck;
use cluster_model::spec::{HealthCheckOverrides, HealthSpec, Probe, ProbeAction};

/// The container label that stores the image's probe, because the image may be gone when the worker restarts.
pub const HEALTHCHECK_LABEL: &str = "cluster.healthcheck";
/// If a container has this label, the image's HEALTHCHECK applies even when the spec has a startup or readiness probe.
/// The label is absent if 0.2.0 or a worker with `--legacy-defaults` started the container.
pub const COMBINE_PROBES_LABEL: &str = "cluster.healthcheck.beside";

const WAKING_START_INTERVAL_MS: u64 = 100;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProbePlan {
    pub startup: Option<Probe>,
    pub liveness: Option<Probe>,
    /// If `None`, the liveness probe determines readiness.
    pub readiness: Option<Probe>,
    /// Whether the task keeps running regardless of the probe results.
    pub keep_unhealthy: bool,
}

impl ProbePlan {
    /// Combines the spec's probes with the image's probe from the container's labels.
    pub fn new(health: &HealthSpec, labels: &BTreeMap<String, String>) -> Self {
        let HealthSpec { ignore_image, startup, liveness, readiness } = health;
        let from_spec = Self {
            startup: startup.clone(),
            liveness: liveness.clone(),
            readiness: readiness.clone(),
            keep_unhealthy: false,
        };
        let allows_image_probe = from_spec.is_empty() || labels.contains_key(COMBINE_PROBES_LABEL);
        if *ignore_image || from_spec.liveness.is_some() || !allows_image_probe {
            return from_spec;
        }
        let parse = |text: &String| match serde_json::from_str(text) {
            Ok(probe) => probe,
            Err(error) => {
                let error = &error as &dyn std::error::Error;
                tracing::warn!(text, error, "skipping an unreadable image health check");
                None
            }
        };
        Self { liveness: labels.get(HEALTHCHECK_LABEL).and_then(parse), ..from_spec }
    }

    /// Makes the probes run often until they first pass, for a task that requests are waiting for. A start interval that
    /// the user or the image chose is kept.
    pub fn shorten_start_intervals(&mut self) {
        let probes = [&mut self.startup, &mut self.liveness, &mut self.readiness];
        for probe in probes.into_iter().flatten() {
            if probe.start_interval_ms == Probe::DEFAULT_START_INTERVAL_MS {
                probe.start_interval_ms = WAKING_START_INTERVAL_MS;
            }
        }
    }

    /// Converts the plan so that it only determines readiness and never stops the task.
    pub fn into_readiness_only(self) -> Self {
        let readiness = self.readiness.or(self.liveness).or(self.startup);
        Self { keep_unhealthy: readiness.is_some(), readiness, ..Self::default() }
    }

    /// Returns whether there are no probes, so that the task counts as running as soon as it has started.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// Returns the value of [`HEALTHCHECK_LABEL`]: the image's probe, with the service's timing overrides applied.
pub fn healthcheck_label(
    healthcheck: Option<&Healthcheck>,
    overrides: &HealthCheckOverrides,
) -> String {
    let probe = healthcheck.and_then(from_image).map(|probe| Probe {
        interval_ms: overrides.interval_ms.unwrap_or(probe.interval_ms),
        timeout_ms: overrides.timeout_ms.unwrap_or(probe.timeout_ms),
        retries: overrides.retries.unwrap_or(probe.retries),
        start_period_ms: overrides.start_period_ms.unwrap_or(probe.start_period_ms),
        start_interval_ms: overrides.start_interval_ms.unwrap_or(probe.start_interval_ms),
        ..probe
    });
    serde_json::to_string(&probe).unwrap_or_default()
}

fn from_image(healthcheck: &Healthcheck) -> Option<Probe> {
    let defaults = Probe::new(ProbeAction::Exec(healthcheck.command()?));
    let ms_or = |ns: u64, default: u64| if ns == 0 { default } else { ns.div_ceil(1_000_000) };
    Some(Probe {
        interval_ms: ms_or(healthcheck.interval_ns, defaults.interval_ms),
        timeout_ms: ms_or(healthcheck.timeout_ns, defaults.timeout_ms),
        retries: if healthcheck.retries == 0 { defaults.retries } else { healthcheck.retries },
        start_period_ms: ms_or(healthcheck.start_period_ns, defaults.start_period_ms),
        start_interval_ms: ms_or(healthcheck.start_interval_ns, defaults.start_interval_ms),
        ..defaults
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(healthcheck: Option<&Healthcheck>) -> BTreeMap<String, String> {
        BTreeMap::from([
            (
                HEALTHCHECK_LABEL.to_owned(),
                healthcheck_label(healthcheck, &HealthCheckOverrides::default()),
            ),
            (COMBINE_PROBES_LABEL.to_owned(), String::new()),
        ])
    }

    #[test]
    fn image_healthcheck_applies_unless_spec_has_liveness() {
        let image = Healthcheck {
            test: vec!["CMD".into(), "/check".into()],
            interval_ns: 2_000_000_000,
            ..Healthcheck::default()
        };
        let mut labels = labels(Some(&image));
        let plan = ProbePlan::new(&HealthSpec::default(), &labels);
        let probe = plan.liveness.clone().unwrap();
        assert_eq!(probe.check, ProbeAction::Exec(vec!["/check".into()]));
        assert_eq!((probe.interval_ms, probe.timeout_ms, probe.retries), (2000, 30_000, 3));
        assert!(plan.startup.is_none() && plan.readiness.is_none());

        let ignored = HealthSpec { ignore_image: true, ..HealthSpec::default() };
        assert!(ProbePlan::new(&ignored, &labels).is_empty());
        // As in Kubernetes, readiness and startup probes are independent of liveness. As in Docker, `--health-cmd`
        // replaces the image's check.
        let tcp_probe = Some(Probe::new(ProbeAction::Tcp { port: 80 }));
        let readiness = HealthSpec { readiness: tcp_probe.clone(), ..HealthSpec::default() };
        let startup = HealthSpec { startup: tcp_probe.clone(), ..HealthSpec::default() };
        let liveness = HealthSpec { liveness: tcp_probe.clone(), ..HealthSpec::default() };
        let plans = [&readiness, &startup, &liveness].map(|health| ProbePlan::new(health, &labels));
        let [with_readiness, with_startup, with_liveness] = &plans;
        assert_eq!(
            (&with_readiness.liveness, &with_readiness.readiness),
            (&Some(probe.clone()), &tcp_probe)
        );
        assert_eq!((&with_startup.liveness, &with_startup.startup), (&Some(probe), &tcp_probe));
        assert_eq!(with_liveness.liveness, tcp_probe);
        // An upgrade must not add a liveness probe to a running container, because the probe could stop it.
        labels.remove(COMBINE_PROBES_LABEL);
        assert_eq!(ProbePlan::new(&readiness, &labels).liveness, None);
    }

    #[test]
    fn image_without_healthcheck_has_no_probes() {
        let disabled = Healthcheck { test: vec!["NONE".into()], ..Healthcheck::default() };
        assert!(ProbePlan::new(&HealthSpec::default(), &labels(Some(&disabled))).is_empty());
        assert!(ProbePlan::new(&HealthSpec::default(), &labels(None)).is_empty());
        let unlabelled = ProbePlan::new(&HealthSpec::default(), &BTreeMap::new());
        assert!(unlabelled.is_empty() && unlabelled.into_readiness_only().is_empty());
    }
    /// The defaults are taken from Docker's HEALTHCHECK reference.
    #[test]
    fn timings_use_docker_defaults_unless_overridden() {
        let image = |interval_ns, retries| Healthcheck {
            test: vec!["CMD-SHELL".into(), "true".into()],
            interval_ns,
            retries,
            ..Healthcheck::default()
        };
        let probe = |image: &Healthcheck, overrides: HealthCheckOverrides| -> Probe {
            let labels = BTreeMap::from([(
                HEALTHCHECK_LABEL.to_owned(),
                healthcheck_label(Some(image), &overrides),
            )]);
            ProbePlan::new(&HealthSpec::default(), &labels).liveness.unwrap()
        };
        let docker_defaults = Probe {
            check: ProbeAction::Exec(["/bin/sh", "-c", "true"].map(str::to_owned).into()),
            interval_ms: 30_000,
            timeout_ms: 30_000,
            retries: 3,
            start_period_ms: 0,
            start_interval_ms: 5_000,
        };
        assert_eq!(probe(&image(0, 0), HealthCheckOverrides::default()), docker_defaults);
        let overrides = HealthCheckOverrides {
            start_period_ms: Some(60_000),
            retries: Some(9),
            ..Default::default()
        };
        let changed = probe(&image(2_000_000_000, 5), overrides);
        assert_eq!(
            (changed.interval_ms, changed.retries, changed.start_period_ms),
            (2000, 9, 60_000)
        );
    }
}
