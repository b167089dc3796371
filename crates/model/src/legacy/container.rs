//! Serde adapter for a container's spec. The layouts of 0.3.0 store its options inside the stop signal.
//!
//! Postcard writes an absent `Option` as 0 and a present one as 1. Here the tag 2 means that the options, as JSON, precede
//! the signal. In the JSON files of workers, an object takes the place of the signal.

use std::collections::BTreeMap;

use serde::de::Error as _;
use serde::ser::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::spec::{ContainerOptions, ContainerSpec, Mount};

pub(crate) fn serialize<S: Serializer>(
    spec: &ContainerSpec,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    if serializer.is_human_readable() {
        spec.serialize(serializer)
    } else {
        write_layout(spec, serializer)
    }
}

pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<ContainerSpec, D::Error> {
    if deserializer.is_human_readable() {
        ContainerSpec::deserialize(deserializer)
    } else {
        read_layout(deserializer)
    }
}

pub(super) fn write_layout<S: Serializer>(
    spec: &ContainerSpec,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    ContainerLayout::from(spec.clone()).serialize(serializer)
}

pub(super) fn read_layout<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<ContainerSpec, D::Error> {
    ContainerLayout::deserialize(deserializer).map(Into::into)
}

#[derive(Serialize, Deserialize)]
struct ContainerLayout {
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

impl From<ContainerSpec> for ContainerLayout {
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

impl From<ContainerLayout> for ContainerSpec {
    fn from(stored: ContainerLayout) -> Self {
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
