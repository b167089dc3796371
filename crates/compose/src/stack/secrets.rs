//! `secrets` and `configs` of a service.

use cluster_model::secrets::FileKind;
use cluster_pb::types::v1 as pb;

use super::objects::Objects;
use super::part::{Part, unknown};
use crate::{Meaning, Problem, Value, meaning};

pub fn files(
    kind: FileKind,
    part: &Part<'_>,
    container: &mut pb::ContainerSpec,
    objects: &mut Objects<'_>,
) -> Result<(), Problem> {
    let (number, folder) = match kind {
        FileKind::Secret => (pb::FileKind::Secret, "/run/secrets/"),
        FileKind::Config => (pb::FileKind::Config, "/"),
    };
    for item in part.items()? {
        let mut using = pb::FileUse { kind: number.into(), ..Default::default() };
        let id = |part: &Part<'_>| {
            part.text()?
                .parse::<u32>()
                .map_err(|_| part.refuse("is not the number of a user or group"))
        };
        let mut source = "";
        for (key, part) in item.entries()? {
            match key {
                "source" => source = part.text()?,
                "target" => part.text()?.clone_into(&mut using.target),
                "uid" => using.uid = id(&part)?,
                "gid" => using.gid = id(&part)?,
                "mode" => using.mode = Some(mode(&part)?),
                _ => return Err(unknown(&part, &["source", "target", "uid", "gid", "mode"])),
            }
        }
        if source.is_empty() {
            return Err(
                item.refuse("needs `source:` with the name of one under the file's own key")
            );
        }
        using.name = objects.file(kind, source, &item)?;
        if using.target.is_empty() {
            source.clone_into(&mut using.target);
        }
        if !using.target.starts_with('/') {
            using.target.insert_str(0, folder);
        }
        container.options.get_or_insert_default().files.push(using);
    }
    Ok(())
}

/// A text is octal. A number is what YAML takes it for: octal only if it begins with 0.
pub fn mode(part: &Part<'_>) -> Result<u32, Problem> {
    let text = part.text()?;
    let mode = match &part.node.value {
        Value::Plain(_) => match meaning(text) {
            Meaning::Number(number) => number.parse().ok(),
            _ => None,
        },
        _ => u32::from_str_radix(text.strip_prefix("0o").unwrap_or(text), 8).ok(),
    };
    mode.filter(|mode| *mode <= 0o7777).ok_or_else(|| part.refuse("write for example 0440"))
}
