//! `--secret` and `--config`: a name, and where the container finds the file.

use cluster_pb::types::v1::{FileKind, FileUse};

use super::{digits, shown};

/// `--secret password`, `--secret source=password@3,target=/etc/pw,uid=33,gid=33,mode=0400`.
pub fn secret(text: &str) -> Result<FileUse, String> {
    file(text, FileKind::Secret, "/run/secrets/")
}

/// As [`secret`], below `/`.
pub fn config(text: &str) -> Result<FileUse, String> {
    file(text, FileKind::Config, "/")
}

/// `--env-secret PGPASSWORD=password`.
pub fn variable(text: &str) -> Result<FileUse, String> {
    let refuse = || {
        let example = "PGPASSWORD=db-password";
        format!("`{}` is not VARIABLE=SECRET; write for example {example}", shown(text))
    };
    let (variable, secret) = text.split_once('=').ok_or_else(refuse)?;
    if variable.is_empty() || secret.is_empty() {
        return Err(refuse());
    }
    let (name, version) = version(secret)?;
    Ok(FileUse {
        kind: FileKind::Secret.into(),
        name: name.to_owned(),
        version,
        pinned: version > 0,
        variable: variable.to_owned(),
        ..FileUse::default()
    })
}

/// `NAME` or `NAME@VERSION`; 0: the newest.
pub fn version(text: &str) -> Result<(&str, u32), String> {
    let Some((name, version)) = text.split_once('@') else { return Ok((text, 0)) };
    match digits(version) {
        Some(number @ 1..) if !name.is_empty() => Ok((name, number)),
        _ => Err(format!("`{}` is not NAME[@VERSION]; write for example {name}@3", shown(text))),
    }
}

/// Relative targets are below `folder`, as Docker has it.
fn file(text: &str, kind: FileKind, folder: &str) -> Result<FileUse, String> {
    let refuse = |part: &str| {
        format!(
            "`{}` is not NAME or source=NAME,target=PATH,uid=0,gid=0,mode=0440; see `{}`",
            shown(text),
            shown(part)
        )
    };
    let mut using = FileUse { kind: kind.into(), ..FileUse::default() };
    for part in text.split(',').map(str::trim) {
        let id = |value: &str| digits(value).ok_or_else(|| refuse(part));
        let alone = if part == "writable" { part } else { "source" };
        let (key, value) = part.split_once('=').unwrap_or((alone, part));
        match key {
            "source" | "src" if using.name.is_empty() && !value.is_empty() => {
                let (name, version) = version(value)?;
                name.clone_into(&mut using.name);
                (using.version, using.pinned) = (version, version > 0);
            }
            "writable" if kind == FileKind::Config && ["writable", "", "true"].contains(&value) => {
                using.writable = true;
            }
            "target" | "dst" | "destination" if !value.is_empty() => {
                value.clone_into(&mut using.target);
            }
            "uid" => using.uid = id(value)?,
            "gid" => using.gid = id(value)?,
            "mode" => {
                let mode = u32::from_str_radix(value.trim_start_matches("0o"), 8);
                using.mode = Some(mode.map_err(|_| refuse(part))?);
            }
            _ => return Err(refuse(part)),
        }
    }
    if using.name.is_empty() {
        return Err(refuse(text));
    }
    if using.target.is_empty() {
        using.target.clone_from(&using.name);
    }
    if !using.target.starts_with('/') {
        using.target.insert_str(0, folder);
    }
    Ok(using)
}

/// The number by which requests name this kind.
pub fn kind_number(kind: cluster_model::secrets::FileKind) -> i32 {
    cluster_wire::spec::file_kind_to_pb(kind).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_where_docker_puts_them() {
        let places = [
            (secret("password"), "/run/secrets/password"),
            (secret("source=password,target=pw"), "/run/secrets/pw"),
            (secret("src=password,target=/etc/pw"), "/etc/pw"),
            (config("app.conf"), "/app.conf"),
            (config("source=app.conf,target=/etc/app.conf"), "/etc/app.conf"),
        ];
        for (using, target) in places {
            assert_eq!(using.unwrap().target, target);
        }
        let using = secret("source=password@3,uid=33,gid=34,mode=0400").unwrap();
        assert_eq!((using.version, using.pinned), (3, true));
        assert_eq!((using.uid, using.gid, using.mode), (33, 34, Some(0o400)));
        assert_eq!(secret("password").unwrap().mode, None);
        assert!(config("source=app.conf,target=/data/app.conf,writable").unwrap().writable);
        assert!(secret("source=password,writable").is_err());
        let using = variable("PGPASSWORD=password@2").unwrap();
        assert_eq!((using.variable.as_str(), using.name.as_str()), ("PGPASSWORD", "password"));
        assert_eq!((using.version, using.target.as_str()), (2, ""));
    }

    #[test]
    fn refusals_show_an_example() {
        for text in ["", "target=/x", "a,b", "source=a,mode=9", "source=a,uid=www", "a,size=3"] {
            let refusal = secret(text).unwrap_err();
            assert!(refusal.contains("source=NAME,target=PATH"), "{text}: {refusal}");
        }
        assert!(secret("a@new").unwrap_err().contains("a@3"));
        for text in ["PGPASSWORD", "=password", "PGPASSWORD="] {
            assert!(variable(text).unwrap_err().contains("PGPASSWORD=db-password"), "{text}");
        }
    }
}
