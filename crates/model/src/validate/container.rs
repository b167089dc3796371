//! Validation of a container's image, command, environment, mounts and user.

use std::collections::BTreeSet;

use super::{
    DURATION_MAX_MS, ENVIRONMENT_BYTES_MAX, LIST_MAX, ValidationError, check_text, excerpt,
    invalid, labels, name,
};
use crate::secrets::template;
use crate::spec::options::VolumeMount;
use crate::spec::{ContainerSpec, MountKind};

/// Maximum total size of the arguments and the entrypoint.
const ARGUMENT_BYTES_MAX: usize = 256 * 1024;

/// The signal names that the runtime supports, without the prefix `SIG`.
const SIGNALS: [&str; 31] = [
    "HUP", "INT", "QUIT", "ILL", "TRAP", "ABRT", "BUS", "FPE", "KILL", "USR1", "SEGV", "USR2",
    "PIPE", "ALRM", "TERM", "STKFLT", "CHLD", "CONT", "STOP", "TSTP", "TTIN", "TTOU", "URG",
    "XCPU", "XFSZ", "VTALRM", "PROF", "WINCH", "IO", "PWR", "SYS",
];

pub(super) fn container(spec: &ContainerSpec) -> Result<(), ValidationError> {
    if spec.image.is_empty() {
        return invalid("image", "is empty; name an image such as web:1");
    }
    if spec.image.len() > 512 || spec.image.contains(|c: char| c.is_whitespace() || c.is_control())
    {
        return invalid("image", format!("`{}` is not an image reference", excerpt(&spec.image)));
    }
    let argument_bytes: usize =
        spec.entrypoint.iter().chain(&spec.args).map(|arg| arg.len() + 1).sum();
    if argument_bytes > ARGUMENT_BYTES_MAX {
        return invalid(
            "args",
            format!("are {argument_bytes} bytes, more than {ARGUMENT_BYTES_MAX}"),
        );
    }
    if spec.entrypoint.iter().chain(&spec.args).any(|arg| arg.contains('\0')) {
        return invalid("args", "contain a NUL byte");
    }
    check_environment(&spec.env)?;
    labels("container_labels", spec.labels.iter())?;
    if let Some(workdir) = &spec.workdir {
        check_absolute_path("workdir", workdir)?;
    }
    if let Some(user) = &spec.user
        && (user.is_empty()
            || user.len() > 128
            || user.contains(|c: char| c.is_whitespace() || c.is_control()))
    {
        return invalid("user", format!("`{}` is not USER[:GROUP]", excerpt(user)));
    }
    if let Some(hostname) = &spec.hostname {
        name("hostname", &template::expand_sample_hostname(hostname)).map_err(|error| {
            // The error quotes the sample expansion, so add the template that the user wrote.
            let problem = format!("`{}`: {}", excerpt(hostname), error.problem);
            if hostname.contains("{{") { ValidationError { problem, ..error } } else { error }
        })?;
    }
    if let Some(signal) = &spec.stop_signal
        && !is_signal(signal)
    {
        return invalid(
            "stop_signal",
            format!(
                "`{}` is not a Linux signal; write for example SIGTERM, SIGRTMIN+3 or 15",
                excerpt(signal)
            ),
        );
    }
    if spec.stop_grace_period_ms > DURATION_MAX_MS {
        return invalid("stop_grace_period", "is longer than 7 days");
    }
    check_mounts(spec)
}

/// Whether the runtime supports this signal: a name in any case, with or without `SIG`, or a number from 1 to 64.
fn is_signal(text: &str) -> bool {
    if text.bytes().all(|byte| byte.is_ascii_digit()) {
        return text.parse::<u8>().is_ok_and(|number| (1..=64).contains(&number));
    }
    let upper = text.to_ascii_uppercase();
    let name = upper.strip_prefix("SIG").unwrap_or(&upper);
    let offset = name.strip_prefix("RTMIN+").or(name.strip_prefix("RTMAX-"));
    match offset {
        Some(offset) => {
            offset.bytes().all(|byte| byte.is_ascii_digit())
                && offset.parse::<u8>().is_ok_and(|offset| offset <= 30)
        }
        None => SIGNALS.contains(&name),
    }
}

fn check_environment(env: &[(String, String)]) -> Result<(), ValidationError> {
    let bytes: usize = env.iter().map(|(key, value)| key.len() + value.len() + 2).sum();
    if bytes > ENVIRONMENT_BYTES_MAX {
        let problem = format!(
            "is {bytes} bytes, more than {ENVIRONMENT_BYTES_MAX}; put large data in a file or volume"
        );
        return invalid("env", problem);
    }
    for (index, (key, value)) in env.iter().enumerate() {
        if key.is_empty() || key.contains(['=', '\0']) || value.contains('\0') {
            return invalid(
                format!("env[{index}]"),
                format!("`{}` is not KEY=VALUE", excerpt(key)),
            );
        }
    }
    Ok(())
}

fn check_mounts(spec: &ContainerSpec) -> Result<(), ValidationError> {
    if spec.mounts.len() > LIST_MAX {
        return invalid("mounts", format!("are more than {LIST_MAX}"));
    }
    let mut targets = BTreeSet::new();
    for (index, mount) in spec.mounts.iter().enumerate() {
        let field = format!("mounts[{index}]");
        check_absolute_path(&format!("{field}.target"), &mount.target)?;
        if mount.target == "/" {
            return invalid(format!("{field}.target"), "is the root; mount below it");
        }
        if !targets.insert(&mount.target) {
            return invalid(
                format!("{field}.target"),
                format!("`{}` is used twice", excerpt(&mount.target)),
            );
        }
        match &mount.kind {
            MountKind::Bind { source } => check_absolute_path(&format!("{field}.source"), source)?,
            MountKind::Volume { name: volume } => name(&format!("{field}.source"), volume)?,
            MountKind::Tmpfs { .. } => {}
        }
    }
    for (target, options) in &spec.options.volume_mounts {
        let kind =
            spec.mounts.iter().find(|mount| mount.target == *target).map(|mount| &mount.kind);
        let bind_options = VolumeMount { make_source: true, ..VolumeMount::default() };
        match kind {
            Some(MountKind::Volume { .. }) if !options.make_source => {}
            Some(MountKind::Bind { .. }) if *options == bind_options => continue,
            _ => {
                let problem = format!("names {}, where no volume is mounted", excerpt(target));
                return invalid("volume_mounts", problem);
            }
        }
        let is_normal_segment = |segment: &str| !matches!(segment, "" | "." | "..");
        check_text("subpath", &options.subpath)?;
        if !options.subpath.is_empty() && !options.subpath.split('/').all(is_normal_segment) {
            let problem = format!(
                "`{}` is not a directory inside a volume; write for example a/b",
                excerpt(&options.subpath)
            );
            return invalid("subpath", problem);
        }
        if options.file_mode != 0 && (options.subpath.is_empty() || options.file_mode > 0o777) {
            return invalid(
                "file_mode",
                "is the mode of the file that subpath names, such as 0600",
            );
        }
    }
    Ok(())
}

fn check_absolute_path(field: &str, path: &str) -> Result<(), ValidationError> {
    check_text(field, path)?;
    if !path.starts_with('/') || path.split('/').any(|segment| segment == "..") {
        return invalid(field, format!("`{}` is not an absolute path without `..`", excerpt(path)));
    }
    Ok(())
}
