//! Turns the warnings of `cluster info` into findings, one for each kind and object.

use std::collections::BTreeMap;

use cluster_model::NodeState;
use cluster_model::alerts::{Kind, Warning, WarningKind};

use super::finding::Finding;
use super::{Look, MINUTE_MS, machines};

/// A warning becomes a trouble when it has lasted this long.
const HOLD_MS: u64 = MINUTE_MS;
/// Maximum number of troubles of one kind of warning, so that they leave room for the other kinds.
const OF_KIND_MAX: usize = 100;

type Grouped<'a> = BTreeMap<(&'a str, WarningKind), Vec<&'a Warning>>;

#[derive(Debug, Default)]
pub(super) struct Memory {
    /// 0.3.0 recorded one trouble for all warnings about an object. This is the kind that continues it, by object.
    inherited: BTreeMap<String, WarningKind>,
}

impl Memory {
    pub fn find(&mut self, look: Look<'_>, warnings: &[Warning], found: &mut Vec<Finding>) {
        let mut grouped = Grouped::new();
        for warning in warnings {
            grouped.entry((&warning.object, warning.kind)).or_default().push(warning);
        }
        self.inherit(look, &grouped);
        let mut counts = BTreeMap::<WarningKind, usize>::new();
        let troubles = look.state.monitoring().alerts.troubles.values();
        for kind in troubles.filter_map(|it| WarningKind::split(&it.object).1) {
            *counts.entry(kind).or_default() += 1;
        }
        for (&(object, kind), group) in &grouped {
            let stored = self.stored_object(kind, object);
            if look.open(Kind::Warning, &stored).is_none() {
                let count = counts.entry(kind).or_default();
                *count += 1;
                if *count > OF_KIND_MAX {
                    continue;
                }
            }
            found.push(finding(look, kind, &stored, group));
            // A certificate that has expired no longer "expires soon", but that must not be sent as good news.
            for milder in
                superseded(kind).iter().filter(|it| !grouped.contains_key(&(object, **it)))
            {
                let stored = self.stored_object(*milder, object);
                if look.open(Kind::Warning, &stored).is_some() {
                    found.push(Finding { is_fading: true, ..finding(look, kind, &stored, group) });
                }
            }
        }
    }

    fn stored_object(&self, kind: WarningKind, object: &str) -> String {
        let is_plain =
            kind == WarningKind::ManagerSilent || self.inherited.get(object) == Some(&kind);
        if is_plain { object.to_owned() } else { kind.qualify(object) }
    }

    /// The text is all that 0.3.0 stored, so the warning that begins most like it continues the trouble.
    fn inherit(&mut self, look: Look<'_>, grouped: &Grouped<'_>) {
        self.inherited.retain(|object, _| look.open(Kind::Warning, object).is_some());
        let candidates = grouped.iter().filter_map(|(&(object, kind), group)| {
            let recorded = look.open(Kind::Warning, object)?.text.bytes();
            let common = recorded.zip(group.first()?.text.bytes()).take_while(|(a, b)| a == b);
            let has_own_trouble = look.open(Kind::Warning, &kind.qualify(object)).is_some();
            (!has_own_trouble).then_some((common.count(), object, kind))
        });
        let mut candidates: Vec<_> = candidates.collect();
        candidates.sort_unstable();
        for (_, object, kind) in candidates.into_iter().rev() {
            self.inherited.entry(object.to_owned()).or_insert(kind);
        }
    }
}

/// The kinds that are no longer reported once `kind` is, although they are not resolved.
fn superseded(kind: WarningKind) -> &'static [WarningKind] {
    use WarningKind as K;
    match kind {
        K::CertificateExpiring => &[K::CertificateUnavailable],
        K::CertificateExpired => &[K::CertificateUnavailable, K::CertificateExpiring],
        K::SecondCopyMissing => &[K::SecondCopyStalled],
        K::SecondCopyStalled | K::VolumeNotConverted => &[K::SecondCopyMissing],
        K::VolumeLost => &[K::SecondCopyMissing, K::SecondCopyStalled, K::VolumeNotConverted],
        _ => &[],
    }
}

fn finding(look: Look<'_>, kind: WarningKind, object: &str, group: &[&Warning]) -> Finding {
    let state = look.state;
    let (kind, more) = match kind {
        WarningKind::ManagerSilent => (Kind::ManagerSilent, "clusterctl manager ls"),
        _ => (Kind::Warning, "clusterctl cluster info"),
    };
    let nodes = group.iter().flat_map(|it| &it.nodes);
    let nodes = nodes.filter_map(|name| state.node(state.node_named(name)?));
    let texts: Vec<&str> = group.iter().map(|it| it.text.as_str()).collect();
    Finding {
        hold_ms: HOLD_MS,
        causes: nodes.filter(|it| it.state == NodeState::Down).flat_map(machines::keys).collect(),
        services: group.iter().flat_map(|it| it.services.iter().cloned()).collect(),
        ..Finding::new(kind, object, &texts.join("; "), more.into())
    }
}
