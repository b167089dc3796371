//! The warnings of `cluster info`, each with what it is about: their texts count seconds, and a trouble needs a name
//! that stays.

use std::collections::BTreeMap;

use cluster_pb::control::v1 as pb;
use cluster_planner::alerts::Warning;
use cluster_wire::{Failure, warnings};

use crate::api::control::{cluster, volumes};
use crate::context::Context;

/// Beginnings of warnings whose next word names an object.
const OF_OBJECTS: [&str; 3] = ["manager ", "worker ", "the certificate of "];
const SUBJECT_WORDS_MAX: usize = 10;

pub async fn gather(context: &Context, stale: bool) -> Result<Vec<Warning>, Failure> {
    let info =
        cluster::get_cluster(context, pb::GetClusterRequest { stale, state_hash: false }).await?;
    let settings = pb::GetDataSettingsRequest { stale: true };
    let settings = volumes::backups::get_data_settings(context, settings).await?;
    let volumes =
        volumes::list_volumes(context, pb::ListVolumesRequest { stale: true, measured: false });
    let (volumes, now_ms) = (volumes.await?.volumes, context.clock.now_ms());

    let mut texts = BTreeMap::<String, Vec<String>>::new();
    for text in info.warnings.into_iter().chain(warnings::of_settings(&settings, &volumes, now_ms))
    {
        texts.entry(subject(&text)).or_default().push(text);
    }
    let silent = || info.managers.iter().filter(|manager| !manager.heard && manager.silent_ms > 0);
    let of_cluster = texts.into_iter().map(|(subject, texts)| {
        let manager = silent().find(|it| subject.strip_prefix("manager ") == Some(&it.name));
        Warning {
            is_silent_manager: manager.is_some(),
            object: manager.map_or(subject, |manager| manager.name.clone()),
            text: texts.join("; "),
            ..Warning::default()
        }
    });
    let of_volumes = volumes.iter().filter_map(|volume| of_volume(volume, now_ms));
    Ok(of_cluster.chain(of_volumes).collect())
}

/// One for all its parts.
fn of_volume(volume: &pb::Volume, now_ms: u64) -> Option<Warning> {
    let (mut texts, mut nodes) = (Vec::new(), Vec::new());
    for part in &volume.parts {
        let own = warnings::of_part(volume, part, now_ms);
        if !own.is_empty() {
            nodes.push(part.node.clone());
            nodes.extend(part.second.iter().chain(&part.replacement).map(|copy| copy.node.clone()));
        }
        texts.extend(own);
    }
    (!texts.is_empty()).then(|| Warning {
        object: format!("volume {}", volume.name),
        text: texts.join("; "),
        is_silent_manager: false,
        nodes,
        services: volume.services.clone(),
    })
}

/// The object that a warning begins with, or else its first clause without numbers.
fn subject(text: &str) -> String {
    let clause = text.split([':', ';', ',']).next().unwrap_or_default();
    let named = OF_OBJECTS.iter().find_map(|start| {
        let name = clause.strip_prefix(start)?.split(' ').next()?;
        Some(format!("{start}{name}"))
    });
    let words = clause.split(' ').filter(|word| word.parse::<f64>().is_err());
    named.unwrap_or_else(|| words.take(SUBJECT_WORDS_MAX).collect::<Vec<_>>().join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_keeps_its_subject_while_its_numbers_change() {
        for (text, expected) in [
            ("manager m-1 (voter) is not heard for 61 s; start it", "manager m-1"),
            ("worker w-2 serves no routes: port 80 is taken", "worker w-2"),
            ("the certificate of a.test expires in 3 days: upload", "the certificate of a.test"),
            ("the certificate of a.test expired 2 h ago: upload", "the certificate of a.test"),
            ("12 more workers serve no routes", "more workers serve no routes"),
            ("volumes ask for backups, but there is no target", "volumes ask for backups"),
        ] {
            assert_eq!(subject(text), expected);
        }
    }

    #[test]
    fn warning_about_a_replacement_names_its_node_as_a_possible_cause() {
        let copy = pb::SecondCopy { node: "w3".into(), node_down: true, ..Default::default() };
        let part = pb::VolumePart { replacement: Some(copy), ..Default::default() };
        let volume = pb::Volume { parts: vec![part], ..Default::default() };
        let warning = of_volume(&volume, 0).expect("a warning");
        assert!(warning.nodes.iter().any(|node| node == "w3"));
    }
}
