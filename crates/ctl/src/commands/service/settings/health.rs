//! The `--health-…`, `--readiness-…` and `--startup-…` flags, which configure the three probes.

use cluster_client::Error;
use cluster_pb::types::v1 as pb;
use cluster_values::duration::{OptionalMillis, milliseconds, optional_nonzero_millis};
use cluster_values::probe::{ProbeCheck, command, http, retries, tcp};

use super::set_if_given;
use crate::flags::bool_parser;

/// The values of the flags that the user passed for one probe. `prefix` is the start of the flags' names, such as
/// `health`.
struct Given<'a> {
    prefix: &'a str,
    check: Option<&'a ProbeCheck>,
    interval: Option<OptionalMillis>,
    timeout: Option<OptionalMillis>,
    retries: Option<u32>,
    start_period: Option<u64>,
    start_interval: Option<OptionalMillis>,
}

impl Given<'_> {
    fn apply(&self, probe: &mut Option<pb::Probe>) -> Result<(), Error> {
        match self.check {
            Some(ProbeCheck(None)) => *probe = None,
            Some(ProbeCheck(check)) => probe.get_or_insert_default().check.clone_from(check),
            None => {}
        }
        let Some(probe) = probe else { return self.reject_timings_without_probe() };
        set_if_given(&mut probe.interval_ms, self.interval.map(|span| span.0));
        set_if_given(&mut probe.timeout_ms, self.timeout.map(|span| span.0));
        set_if_given(&mut probe.retries, self.retries.map(Some));
        set_if_given(&mut probe.start_period_ms, self.start_period);
        set_if_given(&mut probe.start_interval_ms, self.start_interval.map(|span| span.0));
        Ok(())
    }

    /// Applies only the timing flags, as overrides for the image's `HEALTHCHECK`.
    fn apply_timings(&self, timings: &mut pb::CheckTimes) {
        set_if_given(&mut timings.interval_ms, self.interval.map(|span| span.0));
        set_if_given(&mut timings.timeout_ms, self.timeout.map(|span| span.0));
        set_if_given(&mut timings.retries, self.retries.map(Some));
        set_if_given(&mut timings.start_period_ms, self.start_period.map(Some));
        set_if_given(&mut timings.start_interval_ms, self.start_interval.map(|span| span.0));
    }

    /// Rejects timing flags that were given although the probe does not exist.
    fn reject_timings_without_probe(&self) -> Result<(), Error> {
        let prefix = self.prefix;
        for (suffix, is_set) in [
            ("interval", self.interval.is_some()),
            ("timeout", self.timeout.is_some()),
            ("retries", self.retries.is_some()),
            ("start-period", self.start_period.is_some()),
            ("start-interval", self.start_interval.is_some()),
        ] {
            if is_set {
                return Err(Error::usage(format!(
                    "--{prefix}-{suffix}: there is nothing to check; add --{prefix}-cmd, \
                     --{prefix}-http or --{prefix}-tcp, such as --{prefix}-http 8080/healthz"
                )));
            }
        }
        Ok(())
    }
}

/// Defines the flags of one probe. Each flag's name starts with `$prefix`.
macro_rules! probe {
    ($name:ident, $prefix:literal, $heading:literal, $intro:literal) => {
        #[derive(Clone, Debug, clap::Args)]
        #[command(next_help_heading = $heading)]
        pub struct $name {
            #[arg(
                id = concat!($prefix, "-cmd"),
                long = concat!($prefix, "-cmd"),
                value_name = "COMMAND",
                value_parser = command,
                group = concat!($prefix, "-check"),
                help = concat!(
                    $intro, "run this command in the container with its shell, or without a shell \
                     if it is a JSON array; exit code 0 is success"
                )
            )]
            command: Option<ProbeCheck>,

            #[arg(
                id = concat!($prefix, "-http"),
                long = concat!($prefix, "-http"),
                value_name = "PORT[/PATH]",
                value_parser = http,
                allow_hyphen_values = true,
                group = concat!($prefix, "-check"),
                help = concat!($intro, "GET from the container; a status of 200 to 399 is success")
            )]
            http: Option<ProbeCheck>,

            #[arg(
                id = concat!($prefix, "-tcp"),
                long = concat!($prefix, "-tcp"),
                value_name = "PORT",
                value_parser = tcp,
                allow_hyphen_values = true,
                group = concat!($prefix, "-check"),
                help = concat!($intro, "connect to this port of the container")
            )]
            tcp: Option<ProbeCheck>,

            #[arg(
                id = concat!($prefix, "-interval"),
                long = concat!($prefix, "-interval"),
                value_name = "DURATION",
                value_parser = optional_nonzero_millis,
                allow_hyphen_values = true,
                help = "Time between checks; '' resets it (default: 30s)"
            )]
            interval: Option<OptionalMillis>,

            #[arg(
                id = concat!($prefix, "-timeout"),
                long = concat!($prefix, "-timeout"),
                value_name = "DURATION",
                value_parser = optional_nonzero_millis,
                allow_hyphen_values = true,
                help = "A check that takes longer has failed; '' resets it (default: 30s)"
            )]
            timeout: Option<OptionalMillis>,

            #[arg(
                id = concat!($prefix, "-retries"),
                long = concat!($prefix, "-retries"),
                value_name = "N",
                value_parser = retries,
                allow_hyphen_values = true,
                help = "Consecutive failures after which the check has failed (default: 3)"
            )]
            retries: Option<u32>,

            #[arg(
                id = concat!($prefix, "-start-period"),
                long = concat!($prefix, "-start-period"),
                value_name = "DURATION",
                value_parser = milliseconds,
                allow_hyphen_values = true,
                help = "Failures within this time after the start do not count (default: 0s)"
            )]
            start_period: Option<u64>,

            #[arg(
                id = concat!($prefix, "-start-interval"),
                long = concat!($prefix, "-start-interval"),
                value_name = "DURATION",
                value_parser = optional_nonzero_millis,
                allow_hyphen_values = true,
                help = "Time between checks during the start period; '' resets it (default: 5s)"
            )]
            start_interval: Option<OptionalMillis>,
        }

        impl $name {
            fn given(&self) -> Given<'_> {
                Given {
                    prefix: $prefix,
                    check: self.command.as_ref().or(self.http.as_ref()).or(self.tcp.as_ref()),
                    interval: self.interval,
                    timeout: self.timeout,
                    retries: self.retries,
                    start_period: self.start_period,
                    start_interval: self.start_interval,
                }
            }
        }
    };
}

probe!(
    Probe,
    "health",
    "Health check: a task that fails it is replaced",
    "Healthy if this succeeds: "
);
probe!(
    Readiness,
    "readiness",
    "Readiness check: a task that fails it gets no connections (default: the health check)",
    "Ready if this succeeds: "
);
probe!(
    Startup,
    "startup",
    "Startup check: the other checks wait until it has succeeded once",
    "Started if this succeeds: "
);

#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Health check: a task that fails it is replaced")]
pub struct Liveness {
    #[command(flatten)]
    probe: Probe,

    /// Ignore the image's HEALTHCHECK, which is otherwise used if no health check is given
    #[arg(
        long,
        value_name = "BOOL",
        value_parser = bool_parser(),
        ignore_case = true,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        conflicts_with = "health-check"
    )]
    no_healthcheck: Option<bool>,

    /// Keep a task running that fails it, and send it connections if no task of the service is healthy
    #[arg(
        long,
        value_name = "BOOL",
        value_parser = bool_parser(),
        ignore_case = true,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true"
    )]
    keep_unhealthy: Option<bool>,
}

impl Liveness {
    /// Applies the `--health-…` flags. If the service has no health check of its own, the timing flags apply to the
    /// image's `HEALTHCHECK`.
    pub fn apply(&self, task: &mut pb::TaskSpec) -> Result<(), Error> {
        if let Some(keep) = self.keep_unhealthy {
            let options = task.container.get_or_insert_default().options.get_or_insert_default();
            options.keep_unhealthy = keep;
        }
        let health = task.health.get_or_insert_default();
        if self.no_healthcheck == Some(true) {
            health.liveness = None;
        }
        set_if_given(&mut health.ignore_image, self.no_healthcheck);
        let flags = self.probe.given();
        if flags.check.is_none() && health.liveness.is_none() && !health.ignore_image {
            let options = task.container.get_or_insert_default().options.get_or_insert_default();
            flags.apply_timings(options.image_check.get_or_insert_default());
            return Ok(());
        }
        flags.apply(&mut health.liveness)
    }
}

impl Readiness {
    pub fn apply(&self, health: &mut pb::Health) -> Result<(), Error> {
        self.given().apply(&mut health.readiness)
    }
}

impl Startup {
    pub fn apply(&self, health: &mut pb::Health) -> Result<(), Error> {
        self.given().apply(&mut health.startup)
    }
}
