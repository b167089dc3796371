//! Tests options of mounts and networks that change what a container can do in Docker.

use super::*;

/// Returns the key paths of the notices for a file with these lines in the service `web` and these networks.
fn notice_paths(keys: &str, networks: &str) -> Vec<String> {
    let stack =
        stack(&format!("services:\n  web: {{image: a, {keys}}}\nnetworks: {{{networks}}}\n"))
            .unwrap();
    stack
        .notices
        .iter()
        .map(|notice| notice.location.rsplit(' ').next().unwrap().to_owned())
        .collect()
}

#[test]
fn ignored_bind_option_gets_a_notice() {
    let long =
        |option: &str| format!("{{type: bind, source: /srv, target: /a, bind: {{{option}}}}}");
    for (mount, expected) in [
        (long("recursive: disabled"), &["recursive"][..]),
        (long("recursive: enabled"), &[]),
        (long("selinux: Z"), &["selinux"]),
        ("'/srv:/a:rshared,z'".to_owned(), &["propagation", "selinux"]),
    ] {
        let expected: Vec<String> =
            expected.iter().map(|key| format!("services.web.volumes[0].bind.{key}")).collect();
        assert_eq!(notice_paths(&format!("volumes: [{mount}]"), ""), expected, "{mount}");
    }
}

#[test]
fn ignored_network_option_gets_a_notice() {
    for (option, key) in [
        ("enable_ipv4: false", "enable_ipv4"),
        ("ipam: {driver: dhcp}", "ipam.driver"),
        ("ipam: {options: {a: b}}", "ipam.options"),
        ("ipam: {config: [{gateway: 172.30.0.9}]}", "ipam.config[0].gateway"),
        ("ipam: {config: [{ip_range: 172.30.0.0/28}]}", "ipam.config[0].ip_range"),
        ("ipam: {config: [{aux_addresses: {a: 172.30.0.9}}]}", "ipam.config[0].aux_addresses"),
    ] {
        assert_eq!(
            notice_paths("", &format!("default: {{{option}}}")),
            [format!("networks.default.{key}")]
        );
    }
    assert_eq!(notice_paths("", "default: {enable_ipv4: true, ipam: {driver: default}}"), [""; 0]);
}
