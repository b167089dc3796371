//! Parses `x-branches`, the rules that a stack sets for its branches.

use cluster_model::branch::{BranchPolicy, DataRule};
use cluster_model::secrets::FileKind;
use cluster_values::amount::{bytes, cpus};
use cluster_values::duration::milliseconds;
use cluster_values::route::{host, route};
use cluster_wire::ingress::route_from_pb;

use crate::stack::extensions::BRANCHES_KEY;
use crate::stack::field::YamlField;
use crate::{ComposeError, YamlNode};

const KEYS: &str = "domain, route, data, share, outgoing, expires, max, memory, cpus and disk";

pub(super) fn is_external(declared: &YamlNode) -> bool {
    YamlField::root(declared)
        .get("external")
        .is_some_and(|field| field.parse_bool().unwrap_or(false))
}

/// Returns the name that a declared volume, secret or config has in a deploy of `stack`.
pub(super) fn cluster_name(stack: &str, key: &str, declared: &YamlNode) -> String {
    match declared.map().and_then(|declared| declared.text("name")) {
        Some(name) => name.to_owned(),
        None if is_external(declared) => key.to_owned(),
        None => format!("{stack}_{key}"),
    }
}

/// Returns `None` unless the file has `x-branches` with a `domain`, because another tool may use the key.
pub fn read_policy(root: &YamlNode, stack: &str) -> Result<Option<BranchPolicy>, ComposeError> {
    let Some(settings) = YamlField::root(root).get(BRANCHES_KEY) else { return Ok(None) };
    let Some(domain) = settings.get("domain") else { return Ok(None) };
    let declared = |section: &str, key: &str| root.map()?.get(section)?.map()?.get(key);
    let mut policy = BranchPolicy::new(&domain.parse(host)?);
    for (key, field) in settings.entries()? {
        match key {
            "domain" => {}
            "route" if field.text()? == "public" => {}
            "route" => {
                let parsed = field.parse(|keys| route(&format!("{},{keys}", policy.route.host)))?;
                policy.route =
                    route_from_pb(parsed).map_err(|invalid| field.error(invalid.to_string()))?;
                let auth = policy.route.forward_auth.as_mut();
                if let Some(auth) =
                    auth.filter(|auth| declared("services", &auth.service).is_some())
                {
                    auth.service = format!("{stack}_{}", auth.service);
                }
            }
            "data" => {
                for (key, rule) in field.all_entries()? {
                    let volume = declared("volumes", key)
                        .ok_or_else(|| rule.error("is not declared under `volumes:`"))?;
                    let rule = DataRule {
                        volume: cluster_name(stack, key, volume),
                        mask: read_mask(&rule)?,
                    };
                    policy.data.insert(key.to_owned(), rule);
                }
            }
            "share" => {
                for item in field.items()? {
                    let key = item.text()?;
                    let files = [("secrets", FileKind::Secret), ("configs", FileKind::Config)].map(
                        |(section, kind)| {
                            Some((kind, cluster_name(stack, key, declared(section, key)?)))
                        },
                    );
                    if files.iter().all(Option::is_none) {
                        return Err(item.error(format!(
                            "`{key}` is not declared under `secrets:` or `configs:`"
                        )));
                    }
                    policy.shared_files.extend(files.into_iter().flatten());
                }
            }
            "outgoing" => policy.outgoing = field.string_items()?.into_iter().collect(),
            "expires" => policy.lifetime_ms = field.parse(milliseconds)?,
            "max" => {
                policy.max_branches = field.parse(|text| {
                    text.parse().map_err(|_| "write a number, such as 5".to_owned())
                })?
            }
            "memory" => policy.limits.memory_bytes = field.parse(bytes)?,
            "cpus" => policy.limits.cpu_nanos = field.parse(cpus)?,
            "disk" => policy.disk_bytes = field.parse(bytes)?,
            _ => return Err(field.error(format!("no such key; the keys are {KEYS}"))),
        }
    }
    if !policy.data.is_empty() && settings.get("route").is_none() {
        return Err(settings.error("with `data`, `route` must limit the visitors, as in `route: allow=10.0.0.0/8`, or be `public`"));
    }
    policy.validate().map_err(|invalid| {
        settings.get(&invalid.field).unwrap_or(settings).error(invalid.problem)
    })?;
    Ok(Some(policy))
}

fn read_mask(rule: &YamlField<'_>) -> Result<Option<String>, ComposeError> {
    let has_one_key = rule.node.map().is_some_and(|map| map.iter().count() == 1);
    let mask = rule.get("mask").filter(|_| has_one_key);
    let mask = mask.ok_or_else(|| {
        rule.error("write `{mask: COMMAND}`, or `{mask: none}` to copy the data as it is")
    })?;
    Ok(Some(mask.text()?.to_owned()).filter(|command| command != "none"))
}
