//! How a container's spec is stored, and how it grows.
//!
//! Commands and snapshots hold values without the names of their fields, so the fields of the first
//! release are frozen in their order. Newer ones stand in one place and are stored by name. That
//! place is the stop signal: postcard writes an absent `Option` as 0 and a present one as 1; here a
//! 2 says that options come before it. In JSON, which workers write, an object stands there. A spec without options has the same bytes in every release;
//! one with options belongs to a newer set of commands (`command::sets`), which keeps it from
//! managers that would not understand it.

use std::collections::BTreeMap;

use serde::de::Error as _;
use serde::ser::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{ContainerOptions, ContainerSpec, Mount};

#[derive(Serialize, Deserialize)]
#[serde(rename = "ContainerSpec")]
pub(super) struct Stored {
    image: String,
    entrypoint: Vec<String>,
    args: Vec<String>,
    env: Vec<(String, String)>,
    workdir: Option<String>,
    user: Option<String>,
    hostname: Option<String>,
    mounts: Vec<Mount>,
    read_only: bool,
    stop_signal: StopSignal,
    stop_grace_period_ms: u64,
    labels: BTreeMap<String, String>,
}

/// The stop signal, and the options where there are any.
struct StopSignal {
    signal: Option<String>,
    options: ContainerOptions,
}

/// As commands and snapshots hold it. The first two variants are the frozen `Option`.
#[derive(Serialize, Deserialize)]
#[serde(rename = "StopSignal")]
enum InBytes {
    Absent,
    Present(String),
    /// The options as JSON.
    AfterOptions(String, Option<String>),
}

/// As workers' files in JSON hold it.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum InText {
    Plain(Option<String>),
    WithOptions { options: Box<ContainerOptions>, signal: Option<String> },
}

impl Serialize for StopSignal {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let Self { signal, options } = self;
        let signal = signal.clone();
        if to.is_human_readable() {
            return match options.is_empty() {
                true => InText::Plain(signal),
                false => InText::WithOptions { options: Box::new(options.clone()), signal },
            }
            .serialize(to);
        }
        match (options.is_empty(), signal) {
            (true, None) => InBytes::Absent,
            (true, Some(signal)) => InBytes::Present(signal),
            (false, signal) => {
                let named = serde_json::to_string(options).map_err(S::Error::custom)?;
                InBytes::AfterOptions(named, signal)
            }
        }
        .serialize(to)
    }
}

impl<'de> Deserialize<'de> for StopSignal {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let plain = |signal| Self { signal, options: ContainerOptions::default() };
        if from.is_human_readable() {
            return Ok(match InText::deserialize(from)? {
                InText::Plain(signal) => plain(signal),
                InText::WithOptions { options, signal } => Self { signal, options: *options },
            });
        }
        Ok(match InBytes::deserialize(from)? {
            InBytes::Absent => plain(None),
            InBytes::Present(signal) => plain(Some(signal)),
            InBytes::AfterOptions(named, signal) => {
                Self { signal, options: serde_json::from_str(&named).map_err(D::Error::custom)? }
            }
        })
    }
}

impl From<ContainerSpec> for Stored {
    fn from(spec: ContainerSpec) -> Self {
        Self {
            image: spec.image,
            entrypoint: spec.entrypoint,
            args: spec.args,
            env: spec.env,
            workdir: spec.workdir,
            user: spec.user,
            hostname: spec.hostname,
            mounts: spec.mounts,
            read_only: spec.read_only,
            stop_signal: StopSignal { signal: spec.stop_signal, options: spec.options },
            stop_grace_period_ms: spec.stop_grace_period_ms,
            labels: spec.labels,
        }
    }
}

impl From<Stored> for ContainerSpec {
    fn from(stored: Stored) -> Self {
        let StopSignal { signal: stop_signal, options } = stored.stop_signal;
        Self {
            image: stored.image,
            entrypoint: stored.entrypoint,
            args: stored.args,
            env: stored.env,
            workdir: stored.workdir,
            user: stored.user,
            hostname: stored.hostname,
            mounts: stored.mounts,
            read_only: stored.read_only,
            stop_signal,
            stop_grace_period_ms: stored.stop_grace_period_ms,
            labels: stored.labels,
            options,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The struct as 0.1.0 stored it, as far as the place that grew.
    #[derive(Serialize)]
    struct First {
        image: String,
        entrypoint: Vec<String>,
        args: Vec<String>,
        env: Vec<(String, String)>,
        optional: (Option<String>, Option<String>, Option<String>),
        mounts: Vec<Mount>,
        read_only: bool,
        stop_signal: Option<String>,
        stop_grace_period_ms: u64,
        labels: BTreeMap<String, String>,
    }

    fn first(signal: Option<&str>) -> Vec<u8> {
        postcard::to_allocvec(&First {
            image: "web:1".into(),
            entrypoint: Vec::new(),
            args: Vec::new(),
            env: Vec::new(),
            optional: (None, None, None),
            mounts: Vec::new(),
            read_only: false,
            stop_signal: signal.map(Into::into),
            stop_grace_period_ms: 10_000,
            labels: BTreeMap::new(),
        })
        .unwrap()
    }

    fn spec(signal: Option<&str>) -> ContainerSpec {
        ContainerSpec {
            image: "web:1".into(),
            stop_signal: signal.map(Into::into),
            stop_grace_period_ms: 10_000,
            ..ContainerSpec::default()
        }
    }

    #[test]
    fn without_options_the_bytes_are_the_first_releases() {
        for signal in [None, Some("SIGINT")] {
            let bytes = postcard::to_allocvec(&spec(signal)).unwrap();
            assert_eq!(bytes, first(signal));
            assert_eq!(postcard::from_bytes::<ContainerSpec>(&bytes).unwrap(), spec(signal));
        }
    }

    #[test]
    fn options_come_back_with_the_fields_around_them() {
        for signal in [None, Some("SIGINT")] {
            let mut spec = spec(signal);
            spec.options.cap_add = vec!["NET_ADMIN".into()];
            spec.options.oom_score_adj = -5;
            let bytes = postcard::to_allocvec(&spec).unwrap();
            assert_eq!(postcard::from_bytes::<ContainerSpec>(&bytes).unwrap(), spec);
            let text = serde_json::to_string(&spec).unwrap();
            assert_eq!(serde_json::from_str::<ContainerSpec>(&text).unwrap(), spec);
        }
    }

    #[test]
    fn in_json_the_signal_stays_what_it_was() {
        for (signal, written) in [(None, "null"), (Some("SIGINT"), "\"SIGINT\"")] {
            let text = serde_json::to_string(&spec(signal)).unwrap();
            assert!(text.contains(&format!("\"stop_signal\":{written},")), "{text}");
            assert_eq!(serde_json::from_str::<ContainerSpec>(&text).unwrap(), spec(signal));
        }
    }
}
