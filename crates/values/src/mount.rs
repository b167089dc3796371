//! Parses `--mount`, which accepts the keys of [`super::protection`] and the following syntax:
//!
//! `type=bind|volume|tmpfs,source=…,target=…[,readonly][,subpath=…][,nocopy][,per=slot|node|all][,size=20G]
//! [,volume-opt=KEY=VALUE][,tmpfs-size=…]`

use std::collections::BTreeMap;

use cluster_pb::types::v1::mount::Kind;
use cluster_pb::types::v1::{Mount, VolumeSpec};

use super::protection::{PROTECTION_KEYS, ProtectionChange};
use super::{amount, excerpt};

/// The values of `per=`. With `slot`, each replica has its own data; with `node`, each node has its own; with `all`,
/// all tasks share the data.
pub const VOLUME_SCOPES: [&str; 3] = ["slot", "node", "all"];

#[derive(Default)]
struct MountFields<'a> {
    kind: Option<&'a str>,
    source: Option<&'a str>,
    target: Option<&'a str>,
    read_only: bool,
    tmpfs_size: Option<u64>,
    volume_size: Option<u64>,
    per: Option<&'a str>,
    options: BTreeMap<String, String>,
    subpath: &'a str,
    no_copy: bool,
    protection: ProtectionChange,
}

pub fn mount(text: &str) -> Result<Mount, String> {
    let pairs = split_csv(text)?;
    let MountFields {
        kind,
        source,
        target,
        read_only,
        tmpfs_size,
        volume_size,
        per,
        options,
        subpath,
        no_copy,
        protection,
    } = parse_fields(&pairs)?;
    let target = target.filter(|target| !target.is_empty());
    let target = target.ok_or("target= is missing: write where in the container to mount it")?;
    if !target.starts_with('/') {
        return Err(format!("target `{}` is not an absolute path", excerpt(target)));
    }
    let source = source.unwrap_or_default();
    if target.contains("{{") {
        return Err("target= takes no placeholders; write the path as it is".to_owned());
    }
    let has_volume_options = per.is_some()
        || volume_size.is_some()
        || !options.is_empty()
        || !subpath.is_empty()
        || no_copy;
    let kind = match kind.unwrap_or("volume").trim().to_ascii_lowercase().as_str() {
        "bind" => Kind::Bind,
        "volume" => Kind::Volume,
        "tmpfs" => Kind::Tmpfs,
        _ => {
            return Err(format!(
                "type `{}` is unknown; use bind, volume or tmpfs",
                excerpt(kind.unwrap_or_default())
            ));
        }
    };
    match kind {
        Kind::Bind if !source.starts_with('/') => {
            return Err("a bind needs source= with an absolute path of the node".to_owned());
        }
        Kind::Volume if source.is_empty() => {
            return Err("a volume needs source= with its name".to_owned());
        }
        Kind::Volume if source.contains("{{") => {
            return Err(
                "a volume's name takes no placeholders; each slot has data of its own in it"
                    .to_owned(),
            );
        }
        Kind::Volume if source.contains('/') => {
            return Err(format!(
                "`{}` is not a volume's name; for a path of the node use type=bind",
                excerpt(source)
            ));
        }
        Kind::Tmpfs if !source.is_empty() => {
            return Err("a tmpfs has no source: leave source= out".to_owned());
        }
        Kind::Bind | Kind::Volume if tmpfs_size.is_some() => {
            return Err("tmpfs-size= is for type=tmpfs only".to_owned());
        }
        Kind::Bind | Kind::Tmpfs if has_volume_options => {
            return Err(
                "per=, size=, subpath=, nocopy and volume-opt= are for type=volume only".to_owned()
            );
        }
        Kind::Bind | Kind::Tmpfs if !protection.is_empty() => {
            return Err("copies, snapshots and backups are for type=volume only".to_owned());
        }
        _ => {}
    }
    let volume = VolumeSpec {
        size_bytes: volume_size.unwrap_or(0),
        per: per.unwrap_or_default().to_owned(),
        options,
        protection: protection.for_new_volume(),
        ..VolumeSpec::default()
    };
    let volume = (volume != VolumeSpec::default()).then_some(volume);
    Ok(Mount {
        volume,
        kind: kind.into(),
        source: source.to_owned(),
        target: target.to_owned(),
        read_only,
        size_bytes: tmpfs_size.unwrap_or(0),
        subpath: subpath.trim_matches('/').to_owned(),
        no_copy,
        file_mode: 0,
        make_source: false,
    })
}

/// Parses a `KEY=VALUE` option of a volume that is mounted from external storage.
pub fn volume_option(text: &str) -> Result<(String, String), String> {
    let option = text.split_once('=').filter(|(key, value)| !key.is_empty() && !value.is_empty());
    let (key, value) = option.ok_or_else(|| {
        format!("`{}` is not KEY=VALUE; write for example type=nfs", excerpt(text))
    })?;
    Ok((key.to_owned(), value.to_owned()))
}

/// Splits at commas outside of double quotes, as Docker does: `"volume-opt=o=addr=10.0.0.9,rw"`.
fn split_csv(text: &str) -> Result<Vec<String>, String> {
    let (mut pairs, mut quoted) = (vec![String::new()], false);
    for character in text.chars() {
        match (character, pairs.last_mut()) {
            ('"', _) => quoted = !quoted,
            (',', _) if !quoted => pairs.push(String::new()),
            (other, Some(pair)) => pair.push(other),
            (_, None) => {}
        }
    }
    if quoted { Err(format!("`{}` lacks a closing quote", excerpt(text))) } else { Ok(pairs) }
}

fn parse_fields(pairs: &[String]) -> Result<MountFields<'_>, String> {
    let mut fields = MountFields::default();
    for pair in pairs {
        let (key, value) = match pair.split_once('=') {
            Some((key, value)) => (key, Some(value)),
            None => (pair.as_str(), None),
        };
        let required = || value.ok_or_else(|| format!("`{}` needs a value: {0}=…", excerpt(key)));
        match key.trim() {
            "type" => fields.kind = Some(required()?),
            "source" | "src" => fields.source = Some(required()?),
            "target" | "dst" | "destination" => fields.target = Some(required()?),
            "readonly" | "ro" => {
                fields.read_only = parse_bool("readonly", value)?;
            }
            "nocopy" | "volume-nocopy" => fields.no_copy = parse_bool("nocopy", value)?,
            "subpath" | "volume-subpath" => fields.subpath = required()?,
            "tmpfs-size" => fields.tmpfs_size = Some(amount::bytes(required()?)?),
            "size" => fields.volume_size = Some(amount::bytes(required()?)?),
            "per" => {
                let per = required()?.trim();
                if !VOLUME_SCOPES.contains(&per) {
                    return Err(format!("per is slot, node or all, not `{}`", excerpt(per)));
                }
                fields.per = Some(per);
            }
            "volume-opt" => fields.options.extend([volume_option(required()?)?]),
            "volume-driver" if value == Some("local") => {}
            key if ProtectionChange::is_protection_key(key) => fields.protection.set(key, value)?,
            key if fields.protection.backup_keep.is_some() && key.starts_with(char::is_numeric) => {
                return Err(
                    "a list needs double quotes around its key: \"backup-keep=7d,4w\"".to_owned()
                );
            }
            _ => {
                return Err(format!(
                    "`{}` is unknown; use type=, source=, target=, readonly, subpath=, nocopy, per=, size=, volume-opt=, \
                     tmpfs-size=, {}=",
                    excerpt(key),
                    PROTECTION_KEYS.join("=, ")
                ));
            }
        }
    }
    Ok(fields)
}

pub(super) fn parse_bool(key: &str, value: Option<&str>) -> Result<bool, String> {
    match value.unwrap_or("true").trim().to_ascii_lowercase().as_str() {
        "true" | "1" => Ok(true),
        "false" | "0" => Ok(false),
        other => Err(format!("{key} is true or false, not `{}`", excerpt(other))),
    }
}

/// The standard paths of the Docker socket on a host.
pub const DOCKER_SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/docker.sock"];

/// Converts a path to a string that is valid inside an object name.
pub fn slug(path: &str) -> String {
    let sanitize = |c: char| if c.is_ascii_alphanumeric() || "._".contains(c) { c } else { '-' };
    let path = path.trim_start_matches(['.', '/', '~']);
    let slug: String = path.chars().map(sanitize).collect();
    match slug.trim_matches(['-', '.', '_']) {
        "" => "files".to_owned(),
        slug => slug.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bind_volume_and_tmpfs_are_parsed() {
        let bind = mount("type=bind,source=/srv,target=/data,readonly").unwrap();
        assert_eq!((bind.kind(), bind.source.as_str(), bind.read_only), (Kind::Bind, "/srv", true));
        let volume = mount("src=db,dst=/data").unwrap();
        assert_eq!((volume.kind(), volume.source.as_str()), (Kind::Volume, "db"));
        let tmpfs = mount("type=tmpfs,target=/tmp,tmpfs-size=16M").unwrap();
        assert_eq!((tmpfs.kind(), tmpfs.size_bytes), (Kind::Tmpfs, 16 << 20));
    }

    #[test]
    fn mount_accepts_volume_options() {
        assert_eq!(mount("src=db,dst=/data").unwrap().volume, None);
        let shared = mount("src=db,dst=/data,per=all").unwrap().volume.unwrap();
        assert_eq!(shared.per, "all");
        let line = "src=db,dst=/data,volume-driver=local,volume-opt=type=nfs,volume-opt=device=:/x,\
                    \"volume-opt=o=addr=10.0.0.9,rw\"";
        let options = mount(line).unwrap().volume.unwrap().options;
        assert_eq!(options.get("o").map(String::as_str), Some("addr=10.0.0.9,rw"));
        assert_eq!(options.len(), 3);
        let sized = mount("src=db,dst=/data,size=1G").unwrap().volume.unwrap();
        assert_eq!(sized.size_bytes, 1 << 30);
        mount("src=db,dst=/data,per=task").unwrap_err();
        mount("type=bind,src=/x,dst=/data,per=all").unwrap_err();
        mount("src=db,dst=/data,\"volume-opt=o=a").unwrap_err();
    }

    #[test]
    fn mount_accepts_protection_options() {
        let line = "src=db,dst=/data,copies=2,max-loss=10s,\"backup-keep=7d,4w\",backup-stop,backup-command=dump -a=1";
        let protection = mount(line).unwrap().volume.unwrap().protection.unwrap();
        assert_eq!(
            (protection.copies, protection.max_loss_ms, protection.backup_stop),
            (2, 10_000, true)
        );
        assert_eq!(
            (protection.backup_keep.as_str(), protection.backup_command.as_str()),
            ("7d,4w", "dump -a=1")
        );
        assert_eq!(mount("src=db,dst=/data,size=1G").unwrap().volume.unwrap().protection, None);
        assert!(mount("src=db,dst=/d,backup-keep=7d,4w").unwrap_err().contains("double quotes"));
        assert!(mount("type=tmpfs,dst=/d,copies=2").unwrap_err().contains("type=volume only"));
    }

    #[test]
    fn mount_accepts_subpath_and_nocopy() {
        let with_subpath = mount("src=db,dst=/data,volume-subpath=a/b/,nocopy").unwrap();
        assert_eq!(
            (with_subpath.subpath.as_str(), with_subpath.no_copy, with_subpath.volume),
            ("a/b", true, None)
        );
        assert!(!mount("src=db,dst=/data,volume-nocopy=false").unwrap().no_copy);
        mount("type=bind,src=/x,dst=/data,subpath=a").unwrap_err();
    }

    #[test]
    fn errors_suggest_valid_syntax() {
        let error_of = |text: &str| mount(text).unwrap_err();
        assert!(error_of("type=nfs,target=/x").contains("bind, volume or tmpfs"));
        assert!(error_of("type=bind,source=/x").contains("target= is missing"));
        assert!(error_of("type=bind,source=x,target=/x").contains("absolute path"));
        assert!(error_of("type=volume,source=/x,target=/x").contains("type=bind"));
        assert!(error_of("type=volume,target=/x").contains("name"));
        assert!(error_of("type=tmpfs,source=x,target=/x").contains("no source"));
        assert!(error_of("type=bind,source=/x,target=/x,tmpfs-size=1M").contains("type=tmpfs"));
        assert!(error_of("type=bind,source=/x,target=x").contains("absolute"));
        assert!(error_of("/x:/y").contains("unknown"));
        assert!(error_of("type=bind,source=/x,target=/x,readonly=maybe").contains("true or false"));
    }
}
