//! Parses a service's `build` section.

use super::StackNotice;
use super::field::{YamlField, unknown_key};
use super::objects::StackObjects;
use crate::ComposeError;

/// The settings for building an image.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BuildConfig {
    /// A local directory, or a URL that the builder supports.
    pub context: String,
    pub dockerfile: Option<String>,
    /// The contents of an inline Dockerfile.
    pub inline_dockerfile: Option<String>,
    /// The platform that the file asks for, such as `linux/arm64`.
    pub platform: Option<String>,
    /// The secrets, each with the id under which the Dockerfile mounts it. They never reach the cluster.
    pub secrets: Vec<(String, BuildSecret)>,
    /// Further command-line options of the builder, each as a name and an optional value.
    pub options: Vec<(&'static str, Option<String>)>,
}

#[derive(Clone, PartialEq, Eq)]
pub enum BuildSecret {
    File(String),
    Value(String),
}

impl std::fmt::Debug for BuildSecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::File(path) => f.debug_tuple("File").field(path).finish(),
            Self::Value(_) => f.write_str("Value(..)"),
        }
    }
}

pub fn read(
    service: &YamlField<'_>,
    section: &YamlField<'_>,
    objects: &mut StackObjects<'_>,
    notices: &mut Vec<StackNotice>,
) -> Result<BuildConfig, ComposeError> {
    let platform =
        service.get("platform").map(|platform| platform.text().map(str::to_owned)).transpose()?;
    let mut build =
        BuildConfig { context: objects.local_path("."), platform, ..BuildConfig::default() };
    for (key, field) in section.entries()? {
        let mut add = |option, values: Vec<String>| {
            build.options.extend(values.into_iter().map(|value| (option, Some(value))))
        };
        match key {
            "context" => build.context = objects.local_path(field.text()?),
            "dockerfile" => build.dockerfile = Some(field.text()?.to_owned()),
            "dockerfile_inline" => build.inline_dockerfile = Some(field.text()?.to_owned()),
            "additional_contexts" => add("--build-context", additional_contexts(&field, objects)?),
            "target" => add("--target", vec![field.text()?.to_owned()]),
            "network" => add("--network", vec![field.text()?.to_owned()]),
            "cache_from" => add("--cache-from", field.string_items()?),
            "cache_to" => add("--cache-to", field.string_items()?),
            "labels" => add("--label", assignments(&field)?),
            "extra_hosts" => add("--add-host", extra_hosts(&field)?),
            "ssh" => {
                let with_local_path = |entry: &String| match entry.split_once('=') {
                    Some((id, path)) => format!("{id}={}", objects.local_path(path)),
                    None => entry.clone(),
                };
                add("--ssh", assignments(&field)?.iter().map(with_local_path).collect())
            }
            "args" => {
                // A key without a value is inherited from this host's environment.
                let assign = |(key, value): (String, Option<String>)| {
                    Some(format!("{key}={}", value.or_else(|| objects.env_variable(&key))?))
                };
                add("--build-arg", field.string_pairs()?.into_iter().filter_map(assign).collect())
            }
            "no_cache" => build.options.extend(field.parse_bool()?.then_some(("--no-cache", None))),
            "pull" => build.options.extend(field.parse_bool()?.then_some(("--pull", None))),
            "secrets" => {
                for item in field.items()? {
                    build.secrets.extend(read_secret(&item, objects, notices)?);
                }
            }
            "platforms" => notices
                .push(field.notice("one image is built, for `platform:` or else for the workers")),
            _ => notices.push(field.notice("not passed on to the image builder")),
        }
    }
    Ok(build)
}

/// Reads a list of `KEY=VALUE` items or the equivalent mapping. A key may have no value.
fn assignments(field: &YamlField<'_>) -> Result<Vec<String>, ComposeError> {
    if field.node.map().is_none() {
        return field.string_items();
    }
    let assign = |(key, value): (String, Option<String>)| {
        value.map_or(key.clone(), |value| format!("{key}={value}"))
    };
    Ok(field.string_pairs()?.into_iter().map(assign).collect())
}

/// Returns a `HOST:ADDRESS` item for each address. In a mapping, a host may have a list of addresses.
fn extra_hosts(field: &YamlField<'_>) -> Result<Vec<String>, ComposeError> {
    if field.node.map().is_none() {
        return Ok(field.string_items()?.iter().map(|item| item.replacen('=', ":", 1)).collect());
    }
    let mut items = Vec::new();
    for (host, addresses) in field.all_entries()? {
        let addresses = addresses
            .text()
            .map(|one| vec![one.to_owned()])
            .or_else(|_| addresses.string_items())?;
        items.extend(addresses.iter().map(|address| format!("{host}:{address}")));
    }
    Ok(items)
}

fn additional_contexts(
    field: &YamlField<'_>,
    objects: &StackObjects<'_>,
) -> Result<Vec<String>, ComposeError> {
    let mut contexts = Vec::new();
    for (name, field) in field.all_entries()? {
        let value = field.text()?;
        if let Some(service) = value.strip_prefix("service:") {
            return Err(field.error(format!(
                "the image builder does not know `{service}`; give that service an `image`, build it \
                 first, and write docker-image://IMAGE"
            )));
        }
        // A value with a colon is an image reference or a URL.
        let path = if value.contains(':') { value.to_owned() } else { objects.local_path(value) };
        contexts.push(format!("{name}={path}"));
    }
    Ok(contexts)
}

/// Reads one item of `build.secrets`. Returns `None` if its value is not available on this machine.
fn read_secret(
    item: &YamlField<'_>,
    objects: &mut StackObjects<'_>,
    notices: &mut Vec<StackNotice>,
) -> Result<Option<(String, BuildSecret)>, ComposeError> {
    let (mut source, mut target) = (item.text().unwrap_or_default(), None);
    if item.node.map().is_some() {
        for (key, field) in item.entries()? {
            match key {
                "source" => source = field.text()?,
                "target" => target = Some(field.text()?),
                // The Dockerfile's `--mount` sets these.
                "uid" | "gid" | "mode" => {}
                _ => return Err(unknown_key(&field, &["source", "target"])),
            }
        }
    }
    let declared = objects.require_declaration("secrets", source, item)?;
    let secret = match (declared.get("file"), declared.get("environment")) {
        (Some(file), _) => Some(BuildSecret::File(objects.local_path(file.text()?))),
        (None, Some(variable)) => {
            let value = objects.env_variable(variable.text()?);
            if value.is_none() {
                objects.record_missing(
                    variable.error(format!("variable {} is not set", variable.text()?)),
                );
            }
            value.map(BuildSecret::Value)
        }
        (None, None) => {
            notices.push(item.notice(
                "not passed on to the image builder, because it has no `file:` or `environment:`",
            ));
            None
        }
    };
    Ok(secret.map(|secret| (target.unwrap_or(source).to_owned(), secret)))
}
