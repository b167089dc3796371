//! Data that is less safe than its volume asks for, as `cluster info` warns of it.

use cluster_pb::control::v1::Volume;

use super::view::{OutcomeView, PartView, VolumeView};
use crate::text::{age, ago};

/// One node that is down may concern hundreds of parts.
const SHOWN_MAX: usize = 20;

pub fn warnings(volumes: Vec<Volume>, now_ms: u64) -> Vec<String> {
    let mut warnings = Vec::new();
    for volume in volumes.into_iter().map(VolumeView::from) {
        for part in &volume.parts {
            let shown = format!("{}/{}", volume.name, part.name);
            let all = of_copies(&shown, part).into_iter().chain(of_backups(part, now_ms));
            warnings.extend(all.map(|warning| format!("volume {shown}: {warning}")));
        }
    }
    if warnings.len() > SHOWN_MAX {
        let more = warnings.split_off(SHOWN_MAX).len();
        warnings.push(format!("{more} more about volumes; `clusterctl volume ls` shows them"));
    }
    warnings
}

fn of_copies(shown: &str, part: &PartView) -> Option<String> {
    let whole = part.second_copy.as_ref().filter(|second| second.state != "filling");
    if part.lost && !part.restoring && !whole.is_some_and(|second| second.takes_over) {
        let way = match (whole, &part.backup.last) {
            (Some(_), _) => {
                format!("`clusterctl volume takeover {shown}` goes on with its second copy")
            }
            (None, Some(_)) => {
                format!("`clusterctl volume restore {shown}` brings back its newest backup")
            }
            (None, None) => format!("`clusterctl volume reset {shown}` lets it begin empty"),
        };
        return Some(format!("is lost with its node, and its tasks wait; {way}"));
    }
    if let Some(why) = part.trouble.as_ref().filter(|_| part.converting) {
        return Some(format!(
            "is not converted to btrfs, so it has no snapshots or second copy: {why}"
        ));
    }
    let Some(second) = &part.second_copy else {
        let why = part.lacks_second.as_ref().filter(|_| !part.incoming && !part.restoring);
        return why.map(|why| format!("has no second copy: {why}"));
    };
    let node = &second.node;
    let why = match &second.trouble {
        _ if second.node_down => ": that node is down".to_owned(),
        Some(trouble) => format!(": {trouble}"),
        None => String::new(),
    };
    match second.state.as_str() {
        _ if second.takes_over => None,
        "late" => {
            let old = second.age_ms.map(|ms| format!(", {} old", age(ms))).unwrap_or_default();
            let way = match part.node_down {
                true => format!(
                    "; its home is down: `clusterctl volume takeover --accept-loss {shown}`"
                ),
                false => String::new(),
            };
            Some(format!("its second copy on {node} is late{old}{why}{way}"))
        }
        "filling" if part.node_down => {
            Some(format!("its home is down, and its second copy on {node} is not whole"))
        }
        "filling" if !why.is_empty() => {
            Some(format!("its second copy on {node} is not whole{why}"))
        }
        _ if second.node_down => Some(format!("its second copy on {node} gets no data{why}")),
        _ => None,
    }
}

fn of_backups(part: &PartView, now_ms: u64) -> Vec<String> {
    let failed = |what: &str, outcome: Option<&OutcomeView>| {
        let OutcomeView { at_ms, error } = outcome?;
        Some(format!("{what} failed {}: {}", ago(*at_ms, now_ms), error.as_ref()?))
    };
    let backup = &part.backup;
    let overdue = backup.overdue.then(|| match &backup.last {
        Some(last) => {
            format!("its backup is overdue: the last good one is from {}", ago(last.at_ms, now_ms))
        }
        None => "its backup is overdue: there is none yet".to_owned(),
    });
    let all = [
        overdue,
        failed("its last backup", backup.backed_up.as_ref()),
        failed("the last check of its backups", backup.checked.as_ref()),
        // It is tried again, and tasks wait.
        failed("its restore", part.restored.as_ref().filter(|_| part.restoring)),
    ];
    all.into_iter().flatten().collect()
}
