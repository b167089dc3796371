//! `--mount type=bind|volume|tmpfs,source=…,target=…[,readonly][,subpath=…][,nocopy][,per=slot|node|all][,size=20G]
//! [,volume-opt=KEY=VALUE][,tmpfs-size=…]`, and the keys of [`super::protection`].

use std::collections::BTreeMap;

use cluster_pb::types::v1::mount::Kind;
use cluster_pb::types::v1::{Mount, VolumeSpec};

use super::protection::{KEYS, ProtectionChange};
use super::{amount, shown};

/// What may have data of its own.
pub const PER: [&str; 3] = ["slot", "node", "all"];

#[derive(Default)]
struct Fields<'a> {
    kind: Option<&'a str>,
    source: Option<&'a str>,
    target: Option<&'a str>,
    read_only: bool,
    size: Option<u64>,
    room: Option<u64>,
    per: Option<&'a str>,
    options: BTreeMap<String, String>,
    subpath: &'a str,
    no_copy: bool,
    protection: ProtectionChange,
}

pub fn mount(text: &str) -> Result<Mount, String> {
    let parts = parted(text)?;
    let Fields {
        kind,
        source,
        target,
        read_only,
        size,
        room,
        per,
        options,
        subpath,
        no_copy,
        protection,
    } = fields(&parts)?;
    let target = target.filter(|target| !target.is_empty());
    let target = target.ok_or("target= is missing: write where in the container to mount it")?;
    if !target.starts_with('/') {
        return Err(format!("target `{}` is not an absolute path", shown(target)));
    }
    let source = source.unwrap_or_default();
    if target.contains("{{") {
        return Err("target= takes no placeholders; write the path as it is".to_owned());
    }
    let describes =
        per.is_some() || room.is_some() || !options.is_empty() || !subpath.is_empty() || no_copy;
    let kind = match kind.unwrap_or("volume").trim().to_ascii_lowercase().as_str() {
        "bind" => Kind::Bind,
        "volume" => Kind::Volume,
        "tmpfs" => Kind::Tmpfs,
        _ => {
            return Err(format!(
                "type `{}` is unknown; use bind, volume or tmpfs",
                shown(kind.unwrap_or_default())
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
                shown(source)
            ));
        }
        Kind::Tmpfs if !source.is_empty() => {
            return Err("a tmpfs has no source: leave source= out".to_owned());
        }
        Kind::Bind | Kind::Volume if size.is_some() => {
            return Err("tmpfs-size= is for type=tmpfs only".to_owned());
        }
        Kind::Bind | Kind::Tmpfs if describes => {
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
        size_bytes: room.unwrap_or(0),
        per: per.unwrap_or_default().to_owned(),
        options,
        protection: protection.of_new_volume(),
        ..VolumeSpec::default()
    };
    let volume = (volume != VolumeSpec::default()).then_some(volume);
    Ok(Mount {
        volume,
        kind: kind.into(),
        source: source.to_owned(),
        target: target.to_owned(),
        read_only,
        size_bytes: size.unwrap_or(0),
        subpath: subpath.trim_matches('/').to_owned(),
        no_copy,
        file_mode: 0,
        make_source: false,
    })
}

/// `KEY=VALUE` of a volume that is mounted from elsewhere.
pub fn option(text: &str) -> Result<(String, String), String> {
    let option = text.split_once('=').filter(|(key, value)| !key.is_empty() && !value.is_empty());
    let (key, value) = option
        .ok_or_else(|| format!("`{}` is not KEY=VALUE; write for example type=nfs", shown(text)))?;
    Ok((key.to_owned(), value.to_owned()))
}

/// Splits at commas outside of double quotes, as Docker does: `"volume-opt=o=addr=10.0.0.9,rw"`.
fn parted(text: &str) -> Result<Vec<String>, String> {
    let (mut parts, mut quoted) = (vec![String::new()], false);
    for character in text.chars() {
        match (character, parts.last_mut()) {
            ('"', _) => quoted = !quoted,
            (',', _) if !quoted => parts.push(String::new()),
            (other, Some(part)) => part.push(other),
            (_, None) => {}
        }
    }
    match quoted {
        true => Err(format!("`{}` lacks a closing quote", shown(text))),
        false => Ok(parts),
    }
}

fn fields(parts: &[String]) -> Result<Fields<'_>, String> {
    let mut fields = Fields::default();
    for pair in parts {
        let (key, value) = match pair.split_once('=') {
            Some((key, value)) => (key, Some(value)),
            None => (pair.as_str(), None),
        };
        let needed = || value.ok_or_else(|| format!("`{}` needs a value: {0}=…", shown(key)));
        match key.trim() {
            "type" => fields.kind = Some(needed()?),
            "source" | "src" => fields.source = Some(needed()?),
            "target" | "dst" | "destination" => fields.target = Some(needed()?),
            "readonly" | "ro" => {
                fields.read_only = switch("readonly", value)?;
            }
            "nocopy" | "volume-nocopy" => fields.no_copy = switch("nocopy", value)?,
            "subpath" | "volume-subpath" => fields.subpath = needed()?,
            "tmpfs-size" => fields.size = Some(amount::bytes(needed()?)?),
            "size" => fields.room = Some(amount::bytes(needed()?)?),
            "per" => {
                let per = needed()?.trim();
                if !PER.contains(&per) {
                    return Err(format!("per is slot, node or all, not `{}`", shown(per)));
                }
                fields.per = Some(per);
            }
            "volume-opt" => fields.options.extend([option(needed()?)?]),
            "volume-driver" if value == Some("local") => {}
            key if ProtectionChange::has_key(key) => fields.protection.set(key, value)?,
            key if fields.protection.backup_keep.is_some() && key.starts_with(char::is_numeric) => {
                return Err(
                    "a list needs double quotes around its key: \"backup-keep=7d,4w\"".to_owned()
                );
            }
            _ => {
                return Err(format!(
                    "`{}` is unknown; use type=, source=, target=, readonly, subpath=, nocopy, per=, size=, volume-opt=, \
                     tmpfs-size=, {}=",
                    shown(key),
                    KEYS.join("=, ")
                ));
            }
        }
    }
    Ok(fields)
}

pub(super) fn switch(key: &str, value: Option<&str>) -> Result<bool, String> {
    match value.unwrap_or("true").trim().to_ascii_lowercase().as_str() {
        "true" | "1" => Ok(true),
        "false" | "0" => Ok(false),
        other => Err(format!("{key} is true or false, not `{}`", shown(other))),
    }
}

/// Where Docker listens on a machine.
pub const DOCKER_SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/docker.sock"];

/// A path as a part of a name.
pub fn slug(path: &str) -> String {
    let good = |c: char| if c.is_ascii_alphanumeric() || "._".contains(c) { c } else { '-' };
    let path = path.trim_start_matches(['.', '/', '~']);
    let slug: String = path.chars().map(good).collect();
    match slug.trim_matches(['-', '.', '_']) {
        "" => "files".to_owned(),
        slug => slug.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_three_kinds() {
        let bind = mount("type=bind,source=/srv,target=/data,readonly").unwrap();
        assert_eq!((bind.kind(), bind.source.as_str(), bind.read_only), (Kind::Bind, "/srv", true));
        let volume = mount("src=db,dst=/data").unwrap();
        assert_eq!((volume.kind(), volume.source.as_str()), (Kind::Volume, "db"));
        let tmpfs = mount("type=tmpfs,target=/tmp,tmpfs-size=16M").unwrap();
        assert_eq!((tmpfs.kind(), tmpfs.size_bytes), (Kind::Tmpfs, 16 << 20));
    }

    #[test]
    fn a_mount_may_describe_its_volume() {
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
    fn a_mount_may_protect_its_volume() {
        let line = "src=db,dst=/data,copies=2,max-loss=10s,\"backup-keep=7d,4w\",backup-stop,backup-command=dump -a=1";
        let set = mount(line).unwrap().volume.unwrap().protection.unwrap();
        assert_eq!((set.copies, set.max_loss_ms, set.backup_stop), (2, 10_000, true));
        assert_eq!((set.backup_keep.as_str(), set.backup_command.as_str()), ("7d,4w", "dump -a=1"));
        assert_eq!(mount("src=db,dst=/data,size=1G").unwrap().volume.unwrap().protection, None);
        assert!(mount("src=db,dst=/d,backup-keep=7d,4w").unwrap_err().contains("double quotes"));
        assert!(mount("type=tmpfs,dst=/d,copies=2").unwrap_err().contains("type=volume only"));
    }

    #[test]
    fn a_volume_need_not_be_mounted_whole() {
        let part = mount("src=db,dst=/data,volume-subpath=a/b/,nocopy").unwrap();
        assert_eq!((part.subpath.as_str(), part.no_copy, part.volume), ("a/b", true, None));
        assert!(!mount("src=db,dst=/data,volume-nocopy=false").unwrap().no_copy);
        mount("type=bind,src=/x,dst=/data,subpath=a").unwrap_err();
    }

    #[test]
    fn refusals_say_what_to_write() {
        let said = |text: &str| mount(text).unwrap_err();
        assert!(said("type=nfs,target=/x").contains("bind, volume or tmpfs"));
        assert!(said("type=bind,source=/x").contains("target= is missing"));
        assert!(said("type=bind,source=x,target=/x").contains("absolute path"));
        assert!(said("type=volume,source=/x,target=/x").contains("type=bind"));
        assert!(said("type=volume,target=/x").contains("name"));
        assert!(said("type=tmpfs,source=x,target=/x").contains("no source"));
        assert!(said("type=bind,source=/x,target=/x,tmpfs-size=1M").contains("type=tmpfs"));
        assert!(said("type=bind,source=/x,target=x").contains("absolute"));
        assert!(said("/x:/y").contains("unknown"));
        assert!(said("type=bind,source=/x,target=/x,readonly=maybe").contains("true or false"));
    }
}
