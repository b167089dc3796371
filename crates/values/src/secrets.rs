//! Parses `--secret` and `--config`: the object's name and the file's location in the container.

use cluster_pb::types::v1::{FileKind, FileUse};

use super::{excerpt, parse_digits};

/// Parses `--secret password` or `--secret source=password@3,target=/etc/pw,uid=33,gid=33,mode=0400`.
pub fn secret(text: &str) -> Result<FileUse, String> {
    parse_file_use(text, FileKind::Secret, "/run/secrets/")
}

/// Like [`secret`], but relative targets start at `/`.
pub fn config(text: &str) -> Result<FileUse, String> {
    parse_file_use(text, FileKind::Config, "/")
}

/// Parses `--env-secret PGPASSWORD=password`.
pub fn env_secret(text: &str) -> Result<FileUse, String> {
    let invalid = || {
        let example = "PGPASSWORD=db-password";
        format!("`{}` is not VARIABLE=SECRET; write for example {example}", excerpt(text))
    };
    let (variable, secret) = text.split_once('=').ok_or_else(invalid)?;
    if variable.is_empty() || secret.is_empty() {
        return Err(invalid());
    }
    let (name, version) = name_and_version(secret)?;
    Ok(FileUse {
        kind: FileKind::Secret.into(),
        name: name.to_owned(),
        version,
        pinned: version > 0,
        variable: variable.to_owned(),
        ..FileUse::default()
    })
}

/// Parses `NAME` or `NAME@VERSION`. The returned version 0 means the latest.
pub fn name_and_version(text: &str) -> Result<(&str, u32), String> {
    let Some((name, version)) = text.split_once('@') else { return Ok((text, 0)) };
    match parse_digits(version) {
        Some(number @ 1..) if !name.is_empty() => Ok((name, number)),
        _ => Err(format!("`{}` is not NAME[@VERSION]; write for example {name}@3", excerpt(text))),
    }
}

/// Parses a secret or config reference. As in Docker, relative targets start at `base_dir`.
fn parse_file_use(text: &str, kind: FileKind, base_dir: &str) -> Result<FileUse, String> {
    let invalid = |field: &str| {
        format!(
            "`{}` is not NAME or source=NAME,target=PATH,uid=0,gid=0,mode=0440; see `{}`",
            excerpt(text),
            excerpt(field)
        )
    };
    let mut file_use = FileUse { kind: kind.into(), ..FileUse::default() };
    for field in text.split(',').map(str::trim) {
        let parse_id = |value: &str| parse_digits(value).ok_or_else(|| invalid(field));
        let implied_key = if field == "writable" { field } else { "source" };
        let (key, value) = field.split_once('=').unwrap_or((implied_key, field));
        match key {
            "source" | "src" if file_use.name.is_empty() && !value.is_empty() => {
                let (name, version) = name_and_version(value)?;
                name.clone_into(&mut file_use.name);
                (file_use.version, file_use.pinned) = (version, version > 0);
            }
            "writable" if kind == FileKind::Config && ["writable", "", "true"].contains(&value) => {
                file_use.writable = true;
            }
            "target" | "dst" | "destination" if !value.is_empty() => {
                value.clone_into(&mut file_use.target);
            }
            "uid" => file_use.uid = parse_id(value)?,
            "gid" => file_use.gid = parse_id(value)?,
            "mode" => {
                let mode = u32::from_str_radix(value.trim_start_matches("0o"), 8);
                file_use.mode = Some(mode.map_err(|_| invalid(field))?);
            }
            _ => return Err(invalid(field)),
        }
    }
    if file_use.name.is_empty() {
        return Err(invalid(text));
    }
    if file_use.target.is_empty() {
        file_use.target.clone_from(&file_use.name);
    }
    if !file_use.target.starts_with('/') {
        file_use.target.insert_str(0, base_dir);
    }
    Ok(file_use)
}

/// Returns the protobuf enum value of a file kind.
pub fn file_kind_number(kind: cluster_model::secrets::FileKind) -> i32 {
    cluster_wire::spec::file_kind_to_pb(kind).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_targets_match_docker() {
        let cases = [
            (secret("password"), "/run/secrets/password"),
            (secret("source=password,target=pw"), "/run/secrets/pw"),
            (secret("src=password,target=/etc/pw"), "/etc/pw"),
            (config("app.conf"), "/app.conf"),
            (config("source=app.conf,target=/etc/app.conf"), "/etc/app.conf"),
        ];
        for (file_use, target) in cases {
            assert_eq!(file_use.unwrap().target, target);
        }
        let file_use = secret("source=password@3,uid=33,gid=34,mode=0400").unwrap();
        assert_eq!((file_use.version, file_use.pinned), (3, true));
        assert_eq!((file_use.uid, file_use.gid, file_use.mode), (33, 34, Some(0o400)));
        assert_eq!(secret("password").unwrap().mode, None);
        assert!(config("source=app.conf,target=/data/app.conf,writable").unwrap().writable);
        assert!(secret("source=password,writable").is_err());
        let file_use = env_secret("PGPASSWORD=password@2").unwrap();
        assert_eq!(
            (file_use.variable.as_str(), file_use.name.as_str()),
            ("PGPASSWORD", "password")
        );
        assert_eq!((file_use.version, file_use.target.as_str()), (2, ""));
    }

    #[test]
    fn errors_show_an_example() {
        for text in ["", "target=/x", "a,b", "source=a,mode=9", "source=a,uid=www", "a,size=3"] {
            let error = secret(text).unwrap_err();
            assert!(error.contains("source=NAME,target=PATH"), "{text}: {error}");
        }
        assert!(secret("a@new").unwrap_err().contains("a@3"));
        for text in ["PGPASSWORD", "=password", "PGPASSWORD="] {
            assert!(env_secret(text).unwrap_err().contains("PGPASSWORD=db-password"), "{text}");
        }
    }
}
