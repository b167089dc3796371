//! Settings of Docker's daemon that hold for all its containers, and that none of them shows.

use serde_json::Value;

use super::{Remark, Writer};
use crate::fields::{items, text};
use crate::{Application, Weight};

/// Why the owners of files on the machine are not those that the containers see, if so.
pub fn shifts_owners(info: &Value, application: &Application) -> Option<&'static str> {
    let opts_out =
        application.members.iter().all(|it| it.json["HostConfig"]["UsernsMode"] == "host");
    match (option(info, "rootless"), option(info, "userns")) {
        (Some(_), _) => Some("runs rootless"),
        (None, Some(_)) if !opts_out => Some("runs with userns-remap"),
        _ => None,
    }
}

pub(super) fn remark(writer: &mut Writer<'_>) {
    let info = &writer.docker.info;
    if let Some(how) = shifts_owners(info, writer.application) {
        let text = format!(
            "Docker {how}; here a container's users are the machine's, so the files in its mounts have the \
             wrong owners, and `--go` copies no data"
        );
        writer.remarks.push(Remark::new(Weight::NeedsYou, &[], text));
    }
    if option(info, "no-new-privileges").is_some() {
        let text =
            "Docker gives every container `no-new-privileges`; here only `security_opt` does";
        writer.remarks.push(Remark::new(Weight::Difference, &[], text));
    }
    // Docker's own is `default` up to 20.10, and `builtin` since.
    let profile = option(info, "seccomp").and_then(|rest| rest.strip_prefix(",profile="));
    if let Some(profile) = profile.filter(|it| !["default", "builtin"].contains(it)) {
        let text =
            format!("Docker's seccomp profile for all containers, {profile}, is not carried");
        writer.remarks.push(Remark::new(Weight::Difference, &[], text));
    }
}

/// What follows the name in an item such as `name=seccomp,profile=builtin`.
fn option<'a>(info: &'a Value, name: &str) -> Option<&'a str> {
    items(&info["SecurityOptions"]).iter().find_map(|item| {
        let rest = text(item).strip_prefix("name=")?.strip_prefix(name)?;
        (rest.is_empty() || rest.starts_with(',')).then_some(rest)
    })
}
