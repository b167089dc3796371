//! Parses a service's `secrets` and `configs`.

use cluster_model::secrets::FileKind;
use cluster_pb::types::v1 as pb;

use super::field::{YamlField, unknown_key};
use super::objects::StackObjects;
use crate::{ComposeError, ResolvedScalar, YamlValue, resolve_scalar};

/// Adds the secrets or configs that `field` lists to the container. A `FileUse` is a container's reference to one
/// secret or config, with its target path.
pub fn read_file_uses(
    kind: FileKind,
    field: &YamlField<'_>,
    container: &mut pb::ContainerSpec,
    objects: &mut StackObjects<'_>,
) -> Result<(), ComposeError> {
    let (pb_kind, default_dir) = match kind {
        FileKind::Secret => (pb::FileKind::Secret, "/run/secrets/"),
        FileKind::Config => (pb::FileKind::Config, "/"),
    };
    for item in field.items()? {
        let mut file_use = pb::FileUse { kind: pb_kind.into(), ..Default::default() };
        let parse_id = |field: &YamlField<'_>| {
            field
                .text()?
                .parse::<u32>()
                .map_err(|_| field.error("is not the number of a user or group"))
        };
        let mut source = "";
        for (key, field) in item.entries()? {
            match key {
                "source" => source = field.text()?,
                "target" => field.text()?.clone_into(&mut file_use.target),
                "uid" => file_use.uid = parse_id(&field)?,
                "gid" => file_use.gid = parse_id(&field)?,
                "mode" => file_use.mode = Some(parse_mode(&field)?),
                _ => return Err(unknown_key(&field, &["source", "target", "uid", "gid", "mode"])),
            }
        }
        if source.is_empty() {
            return Err(item
                .error("needs `source:` with a name from the top-level `secrets:` or `configs:`"));
        }
        file_use.name = objects.register_file(kind, source, &item)?;
        if file_use.target.is_empty() {
            source.clone_into(&mut file_use.target);
        }
        if !file_use.target.starts_with('/') {
            file_use.target.insert_str(0, default_dir);
        }
        container.options.get_or_insert_default().files.push(file_use);
    }
    Ok(())
}

/// Parses a file mode. A string is octal. A number follows YAML's rules, so it is octal only if it begins with 0.
pub fn parse_mode(field: &YamlField<'_>) -> Result<u32, ComposeError> {
    let text = field.text()?;
    let mode = match &field.node.value {
        YamlValue::Plain(_) => match resolve_scalar(text) {
            ResolvedScalar::Number(number) => number.parse().ok(),
            _ => None,
        },
        _ => u32::from_str_radix(text.strip_prefix("0o").unwrap_or(text), 8).ok(),
    };
    mode.filter(|mode| *mode <= 0o7777).ok_or_else(|| field.error("write for example 0440"))
}
