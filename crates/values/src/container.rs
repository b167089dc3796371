//! Parses container options in the syntax of `docker run` and `docker service create`.

use cluster_pb::types::v1::{HostEntry, NetworkAttachment, TmpfsMount, Ulimit};

use super::{amount, excerpt, parse_digits};

/// Parses `--cap-add NET_ADMIN`. The `CAP_` prefix is optional, and case is ignored.
pub fn capability(text: &str) -> Result<String, String> {
    let upper = text.trim().to_ascii_uppercase();
    Ok(upper.strip_prefix("CAP_").unwrap_or(&upper).to_owned())
}

/// Parses `--stop-signal SIGTERM`. Docker's aliases, such as `CLD` for `SIGCHLD`, are normalized, because managers of
/// older releases accept only one name for each signal.
pub fn signal(text: &str) -> Result<String, String> {
    let upper = text.trim().to_ascii_uppercase();
    let canonical = match upper.strip_prefix("SIG").unwrap_or(&upper) {
        "CLD" => "SIGCHLD",
        "IOT" => "SIGABRT",
        "POLL" => "SIGIO",
        "RTMIN" => "SIGRTMIN+0",
        "RTMAX" => "SIGRTMAX-0",
        _ => text.trim(),
    };
    Ok(canonical.to_owned())
}

/// Parses `--ulimit nofile=1024[:2048]`. Both -1 and `unlimited` mean no limit.
pub fn ulimit(text: &str) -> Result<Ulimit, String> {
    let invalid = || {
        format!("`{}` is not NAME=SOFT[:HARD]; write for example nofile=65536:65536", excerpt(text))
    };
    let parse_limit = |text: &str| match text {
        "-1" | "unlimited" => Ok(None),
        number => parse_digits(number).map(Some).ok_or_else(invalid),
    };
    let (name, limits) = text.split_once('=').ok_or_else(invalid)?;
    let (soft, hard) = limits.split_once(':').unwrap_or((limits, limits));
    Ok(Ulimit {
        name: name.to_ascii_lowercase(),
        soft: parse_limit(soft)?,
        hard: parse_limit(hard)?,
    })
}

/// Parses `--sysctl net.core.somaxconn=1024`.
pub fn sysctl(text: &str) -> Result<(String, String), String> {
    let invalid = || {
        format!("`{}` is not KEY=VALUE; write for example net.core.somaxconn=1024", excerpt(text))
    };
    let (key, value) =
        text.split_once('=').filter(|(key, _)| !key.is_empty()).ok_or_else(invalid)?;
    Ok((key.to_owned(), value.to_owned()))
}

/// Parses `--host db:10.0.0.5` or `--host db=10.0.0.5`.
pub fn host(text: &str) -> Result<HostEntry, String> {
    let invalid =
        || format!("`{}` is not NAME:ADDRESS; write for example db:10.0.0.5", excerpt(text));
    let (name, address) = text.trim().split_once(['=', ':']).ok_or_else(invalid)?;
    let address = address.trim_start_matches('[').trim_end_matches(']');
    if name.is_empty() || address.is_empty() {
        return Err(invalid());
    }
    Ok(HostEntry { name: name.to_owned(), address: address.to_owned() })
}

/// Parses `--network back[,alias=db]` or `name=back,alias=db`, and the special networks `host`, `none` and
/// `service:vpn`.
pub fn network(text: &str) -> Result<NetworkAttachment, String> {
    let invalid = || {
        format!("`{}` is not NETWORK[,alias=NAME]; write for example back,alias=db", excerpt(text))
    };
    let mut attachment = NetworkAttachment::default();
    for field in text.split(',').map(str::trim) {
        match field.split_once('=') {
            Some(("alias", alias)) if !alias.is_empty() => {
                attachment.aliases.push(alias.to_owned())
            }
            Some(("name", name)) if attachment.network.is_empty() => {
                name.clone_into(&mut attachment.network);
            }
            None if attachment.network.is_empty() => field.clone_into(&mut attachment.network),
            _ => return Err(invalid()),
        }
    }
    match attachment.network.as_str() {
        "" => Err(invalid()),
        "bridge" => {
            Err("`bridge` is no network here; leave --network out, and services find each other"
                .to_owned())
        }
        name if name.starts_with("container:") => Err(format!(
            "`{}` names a container; write service:NAME to use the network of that service's container",
            excerpt(name)
        )),
        _ => Ok(attachment),
    }
}

/// Parses `--tmpfs /run[:size=64m,exec]`.
pub fn tmpfs(text: &str) -> Result<TmpfsMount, String> {
    let (target, options) = text.split_once(':').unwrap_or((text, ""));
    if !target.starts_with('/') {
        return Err(format!("`{}` is not an absolute path", excerpt(target)));
    }
    let options = options.split(',').filter(|option| !option.is_empty());
    Ok(TmpfsMount { target: target.to_owned(), options: options.map(str::to_owned).collect() })
}

/// A value of `--log-opt`: `max-size=10m`, `max-file=3` or `keep=off`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogOption {
    MaxSize(u64),
    MaxFile(u32),
    /// Whether a second worker stores a copy of the log's last lines, so that they survive the loss of the task's node.
    Keep(bool),
}

pub fn log_option(text: &str) -> Result<LogOption, String> {
    match text.split_once('=') {
        Some(("max-size", "-1")) => Err("max-size: logs always have a limit; write 10m".to_owned()),
        Some(("max-size", size)) => amount::bytes(size).map(LogOption::MaxSize),
        Some(("max-file", files)) => match parse_digits(files) {
            Some(files @ 1..) => Ok(LogOption::MaxFile(files)),
            _ => Err(format!("max-file: `{}` is not 1 or more", excerpt(files))),
        },
        Some(("keep", "on" | "true")) => Ok(LogOption::Keep(true)),
        Some(("keep", "off" | "false")) => Ok(LogOption::Keep(false)),
        Some(("keep", other)) => Err(format!("keep: `{}` is neither on nor off", excerpt(other))),
        _ => {
            Err(format!("`{}` is unknown; use max-size=10m, max-file=3 or keep=off", excerpt(text)))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_parsed_like_docker() {
        assert_eq!(capability("cap_net_admin").as_deref(), Ok("NET_ADMIN"));
        assert_eq!(signal("rtmin").as_deref(), Ok("SIGRTMIN+0"));
        assert_eq!(signal("SIGQUIT").as_deref(), Ok("SIGQUIT"));
        let limit = |soft, hard| Ulimit { name: "nofile".into(), soft, hard };
        assert_eq!(ulimit("nofile=1024:2048"), Ok(limit(Some(1024), Some(2048))));
        assert_eq!(ulimit("nofile=1024"), Ok(limit(Some(1024), Some(1024))));
        assert_eq!(ulimit("nofile=-1:-1"), Ok(limit(None, None)));
        assert_eq!(sysctl("a.b=1 2"), Ok(("a.b".into(), "1 2".into())));
        let entry = |address: &str| HostEntry { name: "db".into(), address: address.into() };
        assert_eq!(host("db:10.0.0.5"), Ok(entry("10.0.0.5")));
        assert_eq!(host("db:::1"), Ok(entry("::1")));
        let attachment = |aliases: &[&str]| NetworkAttachment {
            network: "back".into(),
            aliases: aliases.iter().map(|alias| (*alias).to_owned()).collect(),
        };
        assert_eq!(network("back"), Ok(attachment(&[])));
        assert_eq!(network("name=back,alias=db,alias=sql"), Ok(attachment(&["db", "sql"])));
        for bad in ["", "alias=db", "back,front", "back,driver-opt=x=y", "bridge"] {
            assert!(network(bad).is_err(), "{bad}");
        }
        assert_eq!(host("db=[fd00::5]"), Ok(entry("fd00::5")));
        assert_eq!(host("db:host-gateway"), Ok(entry("host-gateway")));
        let mount = tmpfs("/run:size=64m,exec").unwrap();
        assert_eq!((mount.target.as_str(), mount.options.len()), ("/run", 2));
        assert_eq!(log_option("keep=off"), Ok(LogOption::Keep(false)));
        assert!(log_option("keep=of").unwrap_err().contains("neither on nor off"));
        assert_eq!(log_option("max-size=10m"), Ok(LogOption::MaxSize(10 << 20)));
        assert_eq!(log_option("max-file=3"), Ok(LogOption::MaxFile(3)));
    }

    #[test]
    fn errors_suggest_valid_syntax() {
        for (error, expected) in [
            (ulimit("nofile").unwrap_err(), "nofile=65536"),
            (ulimit("nofile=many").unwrap_err(), "nofile=65536"),
            (sysctl("=1").unwrap_err(), "somaxconn"),
            (host("db").unwrap_err(), "db:10.0.0.5"),
            (host(":1.2.3.4").unwrap_err(), "db:10.0.0.5"),
            (tmpfs("run").unwrap_err(), "absolute path"),
            (log_option("driver=x").unwrap_err(), "max-size"),
            (log_option("max-file=0").unwrap_err(), "1 or more"),
        ] {
            assert!(error.contains(expected), "{error}");
        }
    }
}
