//! Serde adapter for a container's spec. The layouts of 0.3.0 had no field for `ContainerOptions`, so they store the
//! options inside the `stop_signal` field.
//!
//! Postcard writes an absent `Option` as the tag 0 and a present one as 1. Here the additional tag 2 means that the
//! options, as JSON, precede the signal. In the JSON files of workers, `stop_signal` is then an object with the options
//! and the signal.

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
    stop_signal: SignalAndOptions,
    stop_grace_period_ms: u64,
    labels: BTreeMap<String, String>,
}

/// The stop signal, together with the container options, if any.
struct SignalAndOptions {
    signal: Option<String>,
    options: ContainerOptions,
}

/// The binary layout in commands and snapshots. The first two variants match the original `Option`.
#[derive(Serialize, Deserialize)]
enum BinaryStopSignal {
    Absent,
    Present(String),
    /// The options as JSON.
    AfterOptions(String, Option<String>),
}

/// The layout in the JSON files of workers.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum JsonStopSignal {
    Plain(Option<String>),
    WithOptions { options: Box<ContainerOptions>, signal: Option<String> },
}

impl Serialize for SignalAndOptions {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self { signal, options } = self;
        let signal = signal.clone();
        if serializer.is_human_readable() {
            return if options.is_empty() {
                JsonStopSignal::Plain(signal)
            } else {
                JsonStopSignal::WithOptions { options: Box::new(options.clone()), signal }
            }
            .serialize(serializer);
        }
        match (options.is_empty(), signal) {
            (true, None) => BinaryStopSignal::Absent,
            (true, Some(signal)) => BinaryStopSignal::Present(signal),
            (false, signal) => {
                let json = serde_json::to_string(options).map_err(S::Error::custom)?;
                BinaryStopSignal::AfterOptions(json, signal)
            }
        }
        .serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for SignalAndOptions {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let plain = |signal| Self { signal, options: ContainerOptions::default() };
        if deserializer.is_human_readable() {
            return Ok(match JsonStopSignal::deserialize(deserializer)? {
                JsonStopSignal::Plain(signal) => plain(signal),
                JsonStopSignal::WithOptions { options, signal } => {
                    Self { signal, options: *options }
                }
            });
        }
        Ok(match BinaryStopSignal::deserialize(deserializer)? {
            BinaryStopSignal::Absent => plain(None),
            BinaryStopSignal::Present(signal) => plain(Some(signal)),
            BinaryStopSignal::AfterOptions(json, signal) => {
                Self { signal, options: serde_json::from_str(&json).map_err(D::Error::custom)? }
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
            stop_signal: SignalAndOptions { signal: spec.stop_signal, options: spec.options },
            stop_grace_period_ms: spec.stop_grace_period_ms,
            labels: spec.labels,
        }
    }
}

impl From<ContainerLayout> for ContainerSpec {
    fn from(stored: ContainerLayout) -> Self {
        let SignalAndOptions { signal: stop_signal, options } = stored.stop_signal;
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
