//! The layout of state formats 1 to 10.
//!
//! The formats are nested: `FormatN` holds the tables that format N added, and its optional field `next` holds the
//! tables of format N + 1. `next` is omitted while all later tables are empty, so that older releases can still read
//! the state. Format 10 was written only by development builds of 0.4.0, and has the layout of format 9.

use std::cell::Cell;
use std::fmt;
use std::marker::PhantomData;
use std::mem::take;
use std::sync::Arc;

use imbl::OrdMap;
use serde::de::Visitor;
use serde::{Deserialize, Deserializer, Serialize};

use super::{messages, state_requirements};
use crate::cluster::Cluster;
use crate::event::{Event, EventCursor, StoredHistory};
use crate::format::embedded_json::EmbeddedJson;
use crate::format::since;
use crate::id::{NodeId, ServiceId};
use crate::ingress::certificates::{
    AcmeChallenge, CertificateIssuers, CertificateStore, IssuanceState, TlsCertificate,
};
use crate::ingress::{IngressSettings, RoutingSpec, RoutingState};
use crate::monitoring::MonitoringSettings;
use crate::network::NetworkTable;
use crate::node::Node;
use crate::queue::QueuedChange;
use crate::registry::StoredLogin;
use crate::secrets::{FileKind, StoredFile};
use crate::security::SecuritySettings;
use crate::service::Service;
use crate::state::{self, MonitoringTables, State, Tables, UserTables};
use crate::task::Task;
use crate::user::{SharedAdmin, User};
use crate::version::ClusterVersion;
use crate::volume::protection::DataSettings;
use crate::volume::{PartCopy, PlainPart, Volume};

/// The newest format that 0.2.0 reads.
const FORMAT_OF_0_2: u8 = 4;
/// The newest format that 0.3.0 reads.
const FORMAT_OF_0_3: u8 = 9;
pub(crate) const LAST_FORMAT: u8 = 10;

/// Postcard encodes a map in the same way as a list of its entries.
type Rows<K, V> = Vec<(K, V)>;
type JsonRows<K, V> = Rows<K, EmbeddedJson<V>>;

#[derive(Serialize, Deserialize)]
pub(crate) struct Format1 {
    cluster: Option<Arc<Cluster>>,
    nodes: Rows<NodeId, Arc<Node>>,
    services: Rows<ServiceId, Arc<Service>>,
    /// A map by id.
    #[serde(serialize_with = "write_tasks", deserialize_with = "read_tasks")]
    tasks: state::PagedTable<Task>,
    endpoints_version: u64,
    #[serde(deserialize_with = "tail")]
    security: Option<Arc<SecuritySettings>>,
    #[serde(deserialize_with = "tail", skip_serializing_if = "Option::is_none")]
    next: Option<Format2>,
}

#[derive(Default, PartialEq, Serialize, Deserialize)]
struct Format2 {
    logins: Rows<String, Arc<StoredLogin>>,
    volume_homes: Rows<PlainPart, NodeId>,
    #[serde(deserialize_with = "tail", skip_serializing_if = "Option::is_none")]
    next: Option<Format3>,
}

#[derive(Default, PartialEq, Serialize, Deserialize)]
struct Format3 {
    networks: Option<Arc<NetworkTable>>,
    files: Rows<(FileKind, String), Arc<StoredFile>>,
    /// Present, even if empty, once the cluster has had volumes.
    #[serde(deserialize_with = "tail", skip_serializing_if = "Option::is_none")]
    next: Option<Format4>,
}

#[derive(Default, PartialEq, Serialize, Deserialize)]
struct Format4 {
    volumes: JsonRows<String, Arc<Volume>>,
    discards: Rows<(NodeId, PartCopy), u64>,
    #[serde(deserialize_with = "tail", skip_serializing_if = "Option::is_none")]
    next: Option<Format5>,
}

#[derive(Default, PartialEq, Serialize, Deserialize)]
struct Format5 {
    users: JsonRows<String, Arc<User>>,
    shared: Option<SharedAdmin>,
    version: u64,
    #[serde(deserialize_with = "tail", skip_serializing_if = "Option::is_none")]
    next: Option<Format6>,
}

#[derive(Default, PartialEq, Serialize, Deserialize)]
struct Format6 {
    queue: Rows<String, Arc<QueuedChange>>,
    #[serde(deserialize_with = "tail", skip_serializing_if = "Option::is_none")]
    next: Option<Format7>,
}

#[derive(Default, PartialEq, Serialize, Deserialize)]
struct Format7 {
    routed: JsonRows<ServiceId, Arc<RoutingState>>,
    queued: JsonRows<String, Arc<RoutingSpec>>,
    paused: Rows<String, String>,
    troubles: Rows<NodeId, String>,
    settings: EmbeddedJson<Arc<IngressSettings>>,
    uploaded: JsonRows<String, Arc<TlsCertificate>>,
    issuances: JsonRows<String, Arc<IssuanceState>>,
    challenges: JsonRows<String, AcmeChallenge>,
    issuers: EmbeddedJson<Arc<CertificateIssuers>>,
    /// Present, even if empty, once the cluster has had protected volumes.
    #[serde(deserialize_with = "tail", skip_serializing_if = "Option::is_none")]
    next: Option<Format8>,
}

#[derive(Default, PartialEq, Serialize, Deserialize)]
struct Format8 {
    settings: EmbeddedJson<Arc<DataSettings>>,
    #[serde(deserialize_with = "tail", skip_serializing_if = "Option::is_none")]
    next: Option<Format9>,
}

/// Every cluster has events, so `Format4` and `Format8` may be present only because this struct is nested in them.
/// Their presence then no longer shows that the cluster has had volumes or data protection, so two flags record that.
#[derive(PartialEq, Serialize, Deserialize)]
struct Format9 {
    has_had_volumes: bool,
    has_had_protection: bool,
    settings: EmbeddedJson<Arc<MonitoringSettings>>,
    version: u64,
    events: JsonRows<EventCursor, Arc<Event>>,
    since_ms: u64,
    forgotten: EventCursor,
    leader_term: u64,
}

fn rows<K: Ord + Clone, V: Clone>(table: &mut OrdMap<K, V>) -> Rows<K, V> {
    take(table).into_iter().collect()
}

fn json_rows<K: Ord + Clone, V: Clone>(table: &mut OrdMap<K, V>) -> JsonRows<K, V> {
    take(table).into_iter().map(|(key, value)| (key, EmbeddedJson(value))).collect()
}

fn table<K: Ord + Clone, V: Clone>(rows: Rows<K, V>) -> OrdMap<K, V> {
    rows.into_iter().collect()
}

fn json_table<K: Ord + Clone, V: Clone>(rows: JsonRows<K, V>) -> OrdMap<K, V> {
    rows.into_iter().map(|(key, value)| (key, value.0)).collect()
}

fn unless_empty<T: Default + PartialEq>(group: T) -> Option<T> {
    (group != T::default()).then_some(group)
}

/// Encodes a state in the oldest format that holds it, or returns `None` if 0.3.0 cannot read all of it.
pub(crate) fn encode(state: &State) -> Option<Vec<u8>> {
    let (format, layout) = downgrade(state)?;
    let (bytes, min_version) =
        since::min_version_of(|| crate::format::encode_positional(format, &layout));
    bytes.ok().filter(|_| min_version < ClusterVersion::V0_4)
}

/// Returns the format number and the layout of a state, or `None` if it has a feature of 0.4.0 or a later table.
fn downgrade(state: &State) -> Option<(u8, Format1)> {
    if state_requirements::state_needs_0_4(state) {
        return None;
    }
    let mut tables = state.tables.clone();
    let (has_had_volumes, has_had_protection) =
        (take(&mut tables.has_had_volumes), state.has_had_protection());
    let format9 = tables.monitoring.take().map(|MonitoringTables { settings, version, events }| {
        let StoredHistory { mut events, since_ms, last_evicted: forgotten, leader_term } =
            events.into();
        let (settings, events) = (EmbeddedJson(settings), json_rows(&mut events));
        Format9 {
            has_had_volumes,
            has_had_protection,
            settings,
            version,
            events,
            since_ms,
            forgotten,
            leader_term,
        }
    });
    let format8 = (has_had_protection || format9.is_some()).then(|| Format8 {
        settings: EmbeddedJson(tables.data_settings.take().unwrap_or_default()),
        next: format9,
    });
    let ingress = Arc::make_mut(&mut tables.ingress);
    let format7 = unless_empty(Format7 {
        routed: json_rows(&mut ingress.routed),
        queued: json_rows(&mut ingress.queued),
        paused: rows(&mut ingress.paused),
        troubles: rows(&mut ingress.errors),
        settings: EmbeddedJson(take(&mut ingress.settings)),
        uploaded: json_rows(&mut ingress.certificates.uploaded),
        issuances: json_rows(&mut ingress.certificates.issuances),
        challenges: json_rows(&mut ingress.certificates.challenges),
        issuers: EmbeddedJson(take(&mut ingress.certificates.issuers)),
        next: format8,
    });
    let format6 = unless_empty(Format6 { queue: rows(&mut tables.queue), next: format7 });
    let users = Arc::make_mut(&mut tables.users);
    let (shared, version) = (users.shared.take(), take(&mut users.version));
    let format5 = unless_empty(Format5 {
        users: json_rows(&mut users.users),
        shared,
        version,
        next: format6,
    });
    let needs_0_3 = format5.is_some() || state_requirements::specs_need_0_3(state);
    let format4 = (has_had_volumes || format5.is_some()).then(|| Format4 {
        volumes: json_rows(&mut tables.volumes),
        discards: rows(&mut tables.discards),
        next: format5,
    });
    let format3 = unless_empty(Format3 {
        networks: tables.networks.take(),
        files: rows(&mut tables.files),
        next: format4,
    });
    let (logins, volume_homes) = (rows(&mut tables.logins), rows(&mut tables.volume_homes));
    let mut services = rows(&mut tables.services);
    for (_, service) in services.iter_mut().filter(|(_, service)| service.routed.is_some()) {
        Arc::make_mut(service).routed = None;
    }
    let format1 = Format1 {
        cluster: tables.cluster.take(),
        nodes: rows(&mut tables.nodes),
        services,
        tasks: take(&mut tables.tasks),
        endpoints_version: take(&mut tables.endpoints_version),
        security: tables.security.take(),
        next: unless_empty(Format2 { logins, volume_homes, next: format3 }),
    };
    // The code above took every table that 0.3.0 knows out of `tables`. Any remaining data belongs to a later release.
    let fits_old_format = tables == Tables { version: tables.version, ..Tables::default() };
    fits_old_format.then_some((if needs_0_3 { FORMAT_OF_0_3 } else { FORMAT_OF_0_2 }, format1))
}

pub(crate) fn upgrade(format: u8, format1: Format1) -> Tables {
    let format2 = format1.next.unwrap_or_default();
    let format3 = format2.next.unwrap_or_default();
    let has_format4 = format3.next.is_some();
    let format4 = format3.next.unwrap_or_default();
    let format5 = format4.next.unwrap_or_default();
    let format6 = format5.next.unwrap_or_default();
    let format7 = format6.next.unwrap_or_default();
    let has_format8 = format7.next.is_some();
    let format8 = format7.next.unwrap_or_default();
    let flags =
        format8.next.as_ref().map(|format9| (format9.has_had_volumes, format9.has_had_protection));
    let (has_had_volumes, has_had_protection) = flags.unwrap_or((has_format4, has_format8));

    let mut tables = Tables {
        version: if format > FORMAT_OF_0_3 {
            ClusterVersion::V0_4
        } else {
            ClusterVersion::default()
        },
        cluster: format1.cluster,
        nodes: table(format1.nodes),
        services: table(format1.services),
        tasks: format1.tasks,
        endpoints_version: format1.endpoints_version,
        security: format1.security,
        logins: table(format2.logins),
        volume_homes: table(format2.volume_homes),
        networks: format3.networks,
        ..Tables::default()
    };
    tables.files = table(format3.files);
    tables.has_had_volumes = has_had_volumes;
    tables.volumes = json_table(format4.volumes);
    tables.discards = table(format4.discards);
    let (users, shared, version) = (json_table(format5.users), format5.shared, format5.version);
    tables.users = Arc::new(UserTables { users, shared, version });
    tables.queue = table(format6.queue);
    for (id, routed) in format7.routed {
        if let Some(service) = tables.services.get_mut(&id) {
            Arc::make_mut(service).routed = Some(routed.0);
        }
    }
    let ingress = Arc::make_mut(&mut tables.ingress);
    ingress.queued = json_table(format7.queued);
    ingress.paused = table(format7.paused);
    ingress.errors = table(format7.troubles);
    ingress.settings = format7.settings.0;
    ingress.certificates = CertificateStore {
        uploaded: json_table(format7.uploaded),
        issuances: json_table(format7.issuances),
        challenges: json_table(format7.challenges),
        issuers: format7.issuers.0,
    };
    tables.data_settings = has_had_protection.then_some(format8.settings.0);
    tables.monitoring = format8.next.map(|format9| {
        let Format9 { settings, version, events, since_ms, forgotten, leader_term, .. } = format9;
        let events = StoredHistory {
            events: json_table(events),
            since_ms,
            last_evicted: forgotten,
            leader_term,
        }
        .into();
        MonitoringTables { settings: settings.0, version, events }
    });
    tables
}

impl State {
    /// Returns a copy that is encoded in the oldest format that can hold it, for the snapshots of older clients.
    ///
    /// The client of 0.2.0 discards a snapshot that it cannot decode, so the events are left out if they are the only
    /// data that 0.2.0 cannot read. The old formats have no typed task conditions, so the conditions are derived from
    /// the tasks' messages when the snapshot is read. They lack the audit trail, proposals and deploys, and they hold the
    /// status of following a tag in labels.
    pub fn for_older_clients(&self) -> State {
        let mut state = self.clone();
        state.tables.version = ClusterVersion::default();
        (state.tables.audit, state.tables.proposals) = Default::default();
        state.tables.stacks.histories.clear();
        // New clusters have this setting without a user asking for it.
        state
            .tables
            .cluster
            .iter_mut()
            .for_each(|cluster| Arc::make_mut(cluster).rebalances = false);
        for service in self.tables.services.values() {
            let Some(status) = &service.follow else { continue };
            let mut labelled = Service { follow: None, ..Service::clone(service) };
            status.write_to(&mut Arc::make_mut(&mut labelled.spec).labels);
            state.tables.services.insert(service.id, Arc::new(labelled));
        }
        for service in state.tables.services.clone().values() {
            let Some(routed) = service.routed.as_ref().filter(|routed| routed.last_node.is_some())
            else {
                continue;
            };
            let routed =
                Some(Arc::new(RoutingState { last_node: None, ..RoutingState::clone(routed) }));
            state
                .tables
                .services
                .insert(service.id, Arc::new(Service { routed, ..Service::clone(service) }));
        }
        for node in self.nodes().filter(|node| node.spec_version != 0) {
            state.put_node(Node {
                spec_version: 0,
                pause_allowance: Default::default(),
                host: Default::default(),
                instance: Default::default(),
                ..node.clone()
            });
        }
        let mut without_events = state.clone();
        without_events.tables.monitoring = None;
        let fits_0_2 = *self.monitoring() == MonitoringSettings::default()
            && downgrade(&without_events).is_some_and(|(format, _)| format == FORMAT_OF_0_2);
        let state = if fits_0_2 { without_events } else { state };
        if encode(&state).is_some() { state } else { self.clone() }
    }
}

fn write_tasks<S: serde::Serializer>(
    tasks: &state::PagedTable<Task>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    use serde::ser::SerializeSeq as _;
    let mut rows = serializer.serialize_seq(Some(tasks.len()))?;
    tasks.iter().try_for_each(|task| rows.serialize_element(&(task.id, task)))?;
    rows.end()
}

fn read_tasks<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<state::PagedTable<Task>, D::Error> {
    crate::format::rows::deserialize_rows(
        deserializer,
        |tasks: &mut state::PagedTable<Task>, (_, mut task): (u64, Task)| {
            messages::derive_conditions(&mut task);
            tasks.insert(task);
        },
    )
}

/// Reads an optional last field. The end of the input means `None`, but a value that cannot be decoded is an error.
fn tail<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    struct TailVisitor<'a, T>(&'a Cell<bool>, PhantomData<T>);

    impl<'de, T: Deserialize<'de>> Visitor<'de> for TailVisitor<'_, T> {
        type Value = Option<T>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("an optional value, or the end")
        }

        fn visit_none<E>(self) -> Result<Self::Value, E> {
            Ok(None)
        }

        fn visit_some<D: Deserializer<'de>>(
            self,
            deserializer: D,
        ) -> Result<Self::Value, D::Error> {
            self.0.set(true);
            T::deserialize(deserializer).map(Some)
        }
    }

    let has_begun = Cell::new(false);
    match deserializer.deserialize_option(TailVisitor(&has_begun, PhantomData)) {
        Err(_) if !has_begun.get() => Ok(None),
        result => result,
    }
}
