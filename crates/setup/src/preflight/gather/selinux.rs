//! Reads the SELinux state that determines whether systemd may start the daemon.

use std::path::Path;

use super::read_trimmed;
use crate::preflight::DaemonRole;
use crate::preflight::facts::SelinuxStatus;

pub(super) fn probe(role: DaemonRole) -> Option<SelinuxStatus> {
    let enforcing = read_trimmed("/sys/fs/selinux/enforce")? == "1";
    let binary = Path::new("/usr/bin").join(role.binary_name());
    let label = xattr::get(binary, "security.selinux").ok().flatten();
    let binary_type = label.and_then(|label| parse_type(&String::from_utf8_lossy(&label)));
    Some(SelinuxStatus { enforcing, binary_type })
}

/// Returns the type, which is the third field of a label such as `system_u:object_r:bin_t:s0`.
fn parse_type(label: &str) -> Option<String> {
    Some(label.trim_end_matches('\0').split(':').nth(2)?.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn type_is_parsed_from_label() {
        let label = "unconfined_u:object_r:user_home_t:s0\0";
        assert_eq!(parse_type(label).as_deref(), Some("user_home_t"));
        assert_eq!(parse_type("none"), None);
    }
}
