//! `volume ls`, `volume inspect VOLUME…`

use std::collections::BTreeMap;

use cluster_client::Error;
use cluster_pb::control::v1::{Volume, VolumePart};
use serde::Serialize;

use super::all;
use crate::invocation::{Invocation, for_each};
use crate::output::{Format, Show, Table, pairs};
use crate::text::{bytes, moment};

#[derive(Debug, clap::Args)]
pub struct LsArgs {
    /// Only volumes that no service uses
    #[arg(long)]
    unused: bool,

    #[command(flatten)]
    show: Show,
}

#[derive(Debug, clap::Args)]
pub struct InspectArgs {
    #[arg(required = true, value_name = "VOLUME")]
    names: Vec<String>,

    #[command(flatten)]
    show: Show,
}

/// A volume as it is printed.
#[derive(Debug, Serialize)]
struct VolumeView {
    name: String,
    /// slot, node or all; null for what is mounted from elsewhere.
    per: Option<String>,
    /// As for Docker's local driver.
    options: BTreeMap<String, String>,
    /// Room for each part; null: what the node's disk has.
    size_bytes: Option<u64>,
    labels: BTreeMap<String, String>,
    created_at_ms: u64,
    /// An earlier release made it: a folder of each node that used it.
    plain: bool,
    services: Vec<String>,
    parts: Vec<PartView>,
}

#[derive(Debug, Serialize)]
struct PartView {
    name: String,
    node: String,
    /// So many have it now.
    tasks: u32,
    /// Null: nowhere.
    moves_to: Option<String>,
    /// Why it did not get to another node.
    trouble: Option<String>,
    /// It is still being brought in from elsewhere.
    incoming: bool,
    node_down: bool,
    /// Null: its node did not say.
    used_bytes: Option<u64>,
    /// The bound that it has now; null: none, or its node did not say.
    size_bytes: Option<u64>,
    /// Why that is less than the volume's size; null: it is not.
    lacks_room: Option<String>,
}

impl From<Volume> for VolumeView {
    fn from(volume: Volume) -> Self {
        let spec = volume.spec.unwrap_or_default();
        let per = match (spec.per.as_str(), spec.options.is_empty(), volume.plain) {
            ("", true, false) => Some("slot".to_owned()),
            ("", true, true) => Some("node".to_owned()),
            ("", false, _) => None,
            (per, ..) => Some(per.to_owned()),
        };
        Self {
            name: volume.name,
            per,
            options: spec.options,
            size_bytes: Some(spec.size_bytes).filter(|size| *size > 0),
            labels: spec.labels,
            created_at_ms: volume.created_at_ms,
            plain: volume.plain,
            services: volume.services,
            parts: volume.parts.into_iter().map(PartView::from).collect(),
        }
    }
}

impl From<VolumePart> for PartView {
    fn from(part: VolumePart) -> Self {
        let given = |text: String| Some(text).filter(|text| !text.is_empty());
        Self {
            name: part.name,
            node: part.node,
            tasks: part.tasks,
            moves_to: given(part.moves_to),
            trouble: given(part.trouble),
            incoming: part.incoming,
            node_down: part.node_down,
            used_bytes: part.used_bytes,
            size_bytes: Some(part.size_bytes).filter(|size| *size > 0),
            lacks_room: given(part.lacks_room),
        }
    }
}

impl PartView {
    fn state(&self) -> String {
        match (&self.moves_to, &self.trouble) {
            (Some(node), _) => format!("moves to {node}"),
            (None, Some(_)) if self.incoming => "did not get in".to_owned(),
            (None, None) if self.incoming => "comes in".to_owned(),
            (None, Some(_)) => "did not get away".to_owned(),
            (None, None) if self.node_down => "node is down".to_owned(),
            (None, None) if self.lacks_room.is_some() => "lacks room".to_owned(),
            (None, None) if self.tasks > 0 => "in use".to_owned(),
            (None, None) => "idle".to_owned(),
        }
    }

    fn used(&self) -> String {
        match (self.used_bytes, self.size_bytes) {
            (None, _) => "-".to_owned(),
            (Some(used), None) => bytes(used),
            (Some(used), Some(size)) => format!("{} of {}", bytes(used), bytes(size)),
        }
    }
}

pub async fn list(args: &LsArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let volumes =
        all(args.show.stale, !args.show.quiet, invocation).await?.into_iter().map(VolumeView::from);
    let wanted = volumes.filter(|volume| !args.unused || volume.services.is_empty());
    let volumes: Vec<VolumeView> = wanted.collect();
    let printer = &mut invocation.printer;
    if args.show.quiet {
        return volumes.iter().try_for_each(|volume| printer.data(&volume.name));
    }
    if args.show.output == Format::Json {
        return printer.json(&volumes);
    }
    let mut table = Table::new(["VOLUME", "NODE", "STATE", "USED", "SERVICES"]);
    for volume in volumes {
        let services = volume.services.join(" ");
        if volume.parts.is_empty() {
            let state = if volume.options.is_empty() { "no data yet" } else { "mounted" };
            let none = || "-".to_owned();
            table.row([volume.name, none(), state.to_owned(), none(), services]);
            continue;
        }
        for part in volume.parts {
            let state = if volume.plain { "plain".to_owned() } else { part.state() };
            let name = format!("{}/{}", volume.name, part.name);
            let used = part.used();
            table.row([name, part.node, state, used, services.clone()]);
        }
    }
    printer.table(&table)
}

pub async fn inspect(args: &InspectArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let known = all(args.show.stale, true, invocation).await?;
    let known: Vec<VolumeView> = known.into_iter().map(VolumeView::from).collect();
    for_each(invocation, &args.names, async |invocation, wanted| {
        let found = known.iter().find(|volume| volume.name == *wanted).ok_or_else(|| {
            Error::refused(format!("this cluster has no volume `{wanted}`"))
                .hint("`clusterctl volume ls` lists them")
        })?;
        args.show.one(&mut invocation.printer, &found.name, found, describe)
    })
    .await
}

fn describe(volume: &VolumeView) -> String {
    let join = |pairs: &BTreeMap<String, String>| {
        let texts: Vec<String> =
            pairs.iter().map(|(key, value)| format!("{key}={value}")).collect();
        texts.join(", ")
    };
    let per = match (&volume.per, volume.plain) {
        (_, true) => "node, made by an earlier release",
        (Some(per), _) => per,
        (None, _) => "",
    };
    let part = |part: &PartView| {
        let why = part.trouble.as_ref().or(part.lacks_room.as_ref());
        let why = why.map(|why| format!(": {why}")).unwrap_or_default();
        let used = part.used_bytes.map(|_| format!(", {} used", part.used())).unwrap_or_default();
        format!("{} on {}{used}, {}{why}", part.name, part.node, part.state())
    };
    let parts: Vec<String> = volume.parts.iter().map(part).collect();
    let created = if volume.plain { String::new() } else { moment(volume.created_at_ms) };
    pairs(&[
        ("name", volume.name.clone()),
        ("created", created),
        ("per", per.to_owned()),
        ("options", join(&volume.options)),
        ("size", volume.size_bytes.map(bytes).unwrap_or_default()),
        ("parts", parts.join("; ")),
        ("services", volume.services.join(", ")),
        ("labels", join(&volume.labels)),
    ])
}
