//! Reports Docker daemon settings that affect all containers but do not appear in any container's configuration.

use serde_json::Value;

use super::{Diagnostic, DraftWriter};
use crate::fields::{json_array, json_str};
use crate::{Application, Severity};

/// Returns the reason why file owners on the host differ from the owners that containers see, or `None` if IDs are not
/// remapped.
pub fn uid_remap_reason(info: &Value, application: &Application) -> Option<&'static str> {
    let opts_out =
        application.members.iter().all(|member| member.json["HostConfig"]["UsernsMode"] == "host");
    match (security_option(info, "rootless"), security_option(info, "userns")) {
        (Some(_), _) => Some("runs rootless"),
        (None, Some(_)) if !opts_out => Some("runs with userns-remap"),
        _ => None,
    }
}

pub(super) fn report_daemon_settings(writer: &mut DraftWriter<'_>) {
    let info = &writer.docker.info;
    if let Some(reason) = uid_remap_reason(info, writer.application) {
        let text = format!(
            "Docker {reason}; here a container's users are the machine's, so the files in its mounts have the \
             wrong owners, and `--go` copies no data"
        );
        writer.diagnostics.push(Diagnostic::new(Severity::ActionRequired, &[], text));
    }
    if security_option(info, "no-new-privileges").is_some() {
        let text =
            "Docker gives every container `no-new-privileges`; here only `security_opt` does";
        writer.diagnostics.push(Diagnostic::new(Severity::Difference, &[], text));
    }
    // The built-in profile is called `default` up to Docker 20.10, and `builtin` in later releases.
    let profile = security_option(info, "seccomp").and_then(|rest| rest.strip_prefix(",profile="));
    if let Some(profile) = profile.filter(|name| !["default", "builtin"].contains(name)) {
        let text =
            format!("Docker's seccomp profile for all containers, {profile}, is not carried");
        writer.diagnostics.push(Diagnostic::new(Severity::Difference, &[], text));
    }
}

/// Finds a `SecurityOptions` entry such as `name=seccomp,profile=builtin`, and returns the text after its name.
fn security_option<'a>(info: &'a Value, name: &str) -> Option<&'a str> {
    json_array(&info["SecurityOptions"]).iter().find_map(|item| {
        let rest = json_str(item).strip_prefix("name=")?.strip_prefix(name)?;
        (rest.is_empty() || rest.starts_with(',')).then_some(rest)
    })
}
