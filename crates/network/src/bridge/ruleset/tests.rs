//! Tests with rulesets of common firewall tools, reduced to the relevant rules.

use super::*;

fn parse_ruleset(listing: &[&str], saved: Option<&str>) -> HostRuleset {
    HostRuleset::from_listings(&format!("{{\"nftables\": [{}]}}", listing.join(",")), saved)
}

fn outbound() -> SimulatedPacket<'static> {
    SimulatedPacket {
        hook: NetfilterHook::Forward,
        in_device: Some("cluster0"),
        out_device: Some("eth0"),
        source: Some(Subnet::DEFAULT),
        protocol: PacketProtocol::Tcp,
        port: None,
        is_reply: false,
        allows_uncertain_accept: false,
    }
}

fn inbound(port: u16) -> SimulatedPacket<'static> {
    SimulatedPacket {
        hook: NetfilterHook::Input,
        in_device: Some("eth0"),
        out_device: None,
        source: None,
        port: Some(port),
        allows_uncertain_accept: true,
        ..outbound()
    }
}

fn drop_locations(ruleset: &HostRuleset, packet: &SimulatedPacket<'_>) -> Vec<String> {
    let drops = ruleset.find_drops(packet).into_iter();
    drops
        .map(|location| {
            format!(
                "{} {:?} {:?}",
                location.base_chain, location.rule_number, location.dropping_chain
            )
        })
        .collect()
}

const UFW: &str = "*filter
:INPUT DROP [0:0]
:FORWARD DROP [0:0]
:ufw-before-input - [0:0]
:ufw-not-local - [0:0]
:ufw-user-input - [0:0]
:ufw-before-forward - [0:0]
:ufw-user-forward - [0:0]
:ufw-logging-deny - [0:0]
-A INPUT -j ufw-before-input
-A FORWARD -j ufw-before-forward
-A ufw-before-input -i lo -j ACCEPT
-A ufw-before-input -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A ufw-before-input -p icmp -m icmp --icmp-type 8 -j ACCEPT
-A ufw-before-input -j ufw-not-local
-A ufw-before-input -j ufw-user-input
-A ufw-not-local -m addrtype --dst-type LOCAL -j RETURN
-A ufw-not-local -m limit --limit 3/min --limit-burst 10 -j ufw-logging-deny
-A ufw-not-local -j DROP
-A ufw-logging-deny -m limit --limit 3/min -j LOG --log-prefix \"[UFW BLOCK] \"
-A ufw-before-forward -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A ufw-before-forward -j ufw-user-forward
-A ufw-user-input -p tcp -m tcp --dport 7101 -m comment --comment \"the \\\"mesh\\\" -j DROP\" -j ACCEPT
-A ufw-user-input -s 10.0.0.0/24 -p tcp -m multiport --dports 80,7200:7300 -j ACCEPT
COMMIT
";

#[test]
fn ufw_drops_packets_without_an_allow_rule() {
    let ruleset = parse_ruleset(&[], Some(UFW));
    assert_eq!(drop_locations(&ruleset, &outbound()), ["FORWARD None None"]);
    let reply = SimulatedPacket {
        in_device: Some("eth0"),
        out_device: Some("cluster0"),
        is_reply: true,
        ..outbound()
    };
    assert_eq!(drop_locations(&ruleset, &reply), [""; 0]);
    let allowed = UFW.replace("COMMIT", "-A ufw-user-forward -i cluster0 -j ACCEPT\nCOMMIT");
    assert_eq!(drop_locations(&parse_ruleset(&[], Some(&allowed)), &outbound()), [""; 0]);
    assert_eq!(drop_locations(&ruleset, &inbound(7101)), [""; 0]);
    assert_eq!(drop_locations(&ruleset, &inbound(7100)), ["INPUT None None"]);
    // A port that is open to some hosts counts as open, because they may be the cluster's nodes.
    assert_eq!(drop_locations(&ruleset, &inbound(7201)), [""; 0]);
}

#[test]
fn final_reject_rule_overrides_accept_policy() {
    let saved = "*filter\n:INPUT ACCEPT [0:0]\n:FORWARD ACCEPT [0:0]\n\
                 -A FORWARD -s 172.16.0.0/12 -j ACCEPT\n\
                 -A FORWARD -j REJECT --reject-with icmp-host-prohibited\nCOMMIT\n";
    assert_eq!(
        drop_locations(&parse_ruleset(&[], Some(saved)), &outbound()),
        ["FORWARD Some(2) None"]
    );
    let own_subnet = saved.replace("172.16.0.0/12", "10.88.0.0/16");
    assert_eq!(drop_locations(&parse_ruleset(&[], Some(&own_subnet)), &outbound()), [""; 0]);
}

/// Builds a firewalld ruleset with the zones `public` and `trusted`. `zone_rule` selects a zone for the packets that it
/// matches; all other packets go to `public`.
fn firewalld(zone_rule: &str) -> HostRuleset {
    let chain = |name: &str, base: &str| {
        format!(
            r#"{{"chain": {{"family": "inet", "table": "firewalld", "name": "{name}"{base}}}}}"#
        )
    };
    let rule = |chain: &str, expr: &str| {
        format!(
            r#"{{"rule": {{"family": "inet", "table": "firewalld", "chain": "{chain}", "expr": [{expr}]}}}}"#
        )
    };
    let listing = [
        chain(
            "forward",
            r#", "type": "filter", "hook": "forward", "prio": 10, "policy": "accept""#,
        ),
        chain("zones", ""),
        chain("public", ""),
        chain("trusted", ""),
        rule(
            "forward",
            r#"{"match": {"op": "in", "left": {"ct": {"key": "state"}}, "right": ["established", "related"]}}, {"accept": null}"#,
        ),
        rule(
            "forward",
            r#"{"match": {"op": "==", "left": {"payload": {"protocol": "ip6", "field": "daddr"}}, "right": "::1"}}, {"reject": null}"#,
        ),
        rule("forward", r#"{"jump": {"target": "zones"}}"#),
        rule("forward", r#"{"reject": {"type": "icmpx", "expr": "admin-prohibited"}}"#),
        rule("zones", zone_rule),
        rule("zones", r#"{"goto": {"target": "public"}}"#),
        rule("public", r#"{"reject": {"type": "icmpx", "expr": "admin-prohibited"}}"#),
        rule("trusted", r#"{"accept": null}"#),
    ];
    let listing: Vec<&str> = listing.iter().map(String::as_str).collect();
    parse_ruleset(&listing, None)
}

#[test]
fn firewalld_rejects_unless_bridge_is_trusted() {
    let trust_device = |name: &str| {
        format!(
            r#"{{"match": {{"op": "==", "left": {{"meta": {{"key": "iifname"}}}}, "right": "{name}"}}}}, {{"goto": {{"target": "trusted"}}}}"#
        )
    };
    let other_trusted = firewalld(&trust_device("tun*"));
    assert_eq!(drop_locations(&other_trusted, &outbound()), [r#"forward Some(3) Some("public")"#]);
    assert_eq!(drop_locations(&firewalld(&trust_device("cluster0")), &outbound()), [""; 0]);
    assert_eq!(drop_locations(&firewalld(&trust_device("clu*")), &outbound()), [""; 0]);
}

#[test]
fn verdict_maps_are_evaluated() {
    let listing = [
        r#"{"chain": {"family": "ip", "table": "own", "name": "f", "hook": "forward", "policy": "drop"}}"#,
        r#"{"rule": {"family": "ip", "table": "own", "chain": "f", "expr": [{"vmap": {"key": {"ct": {"key": "state"}},
            "data": {"set": [["established", {"accept": null}], ["invalid", {"drop": null}]]}}}]}}"#,
        r#"{"rule": {"family": "ip", "table": "own", "chain": "f", "expr": [{"match": {"op": "==",
            "left": {"meta": {"key": "iifname"}}, "right": {"set": ["eth7", "@others"]}}}, {"accept": null}]}}"#,
    ];
    let ruleset = parse_ruleset(&listing, None);
    assert_eq!(drop_locations(&ruleset, &outbound()), ["f None None"]);
    assert_eq!(
        drop_locations(&ruleset, &SimulatedPacket { is_reply: true, ..outbound() }),
        [""; 0]
    );
}

#[test]
fn port_rules_match_only_their_protocol() {
    let listing = [
        r#"{"chain": {"family": "inet", "table": "own", "name": "i", "hook": "input", "policy": "drop"}}"#,
        r#"{"rule": {"family": "inet", "table": "own", "chain": "i", "expr": [{"match": {"op": "==",
            "left": {"payload": {"protocol": "tcp", "field": "dport"}}, "right": 7101}}, {"accept": null}]}}"#,
        r#"{"rule": {"family": "inet", "table": "own", "chain": "i", "expr": [{"match": {"op": "==",
            "left": {"payload": {"protocol": "udp", "field": "dport"}},
            "right": {"range": [7102, 7103]}}}, {"accept": null}]}}"#,
        r#"{"rule": {"family": "inet", "table": "own", "chain": "i", "expr": [{"vmap": {"key":
            {"payload": {"protocol": "udp", "field": "dport"}}, "data": {"set": [[7200, {"accept": null}]]}}}]}}"#,
    ];
    let ruleset = parse_ruleset(&listing, None);
    let is_open = |protocol, port| {
        drop_locations(&ruleset, &SimulatedPacket { protocol, ..inbound(port) }).is_empty()
    };
    for port in [7101, 7102, 7103, 7200] {
        assert_eq!(is_open(PacketProtocol::Tcp, port), port == 7101, "{port}");
        assert_eq!(is_open(PacketProtocol::Udp, port), port != 7101, "{port}");
    }
}

#[test]
fn evaluation_of_cyclic_jumps_terminates() {
    let saved = "*filter\n:FORWARD DROP [0:0]\n:a - [0:0]\n-A FORWARD -j a\n-A a -j a\nCOMMIT\n";
    assert_eq!(
        drop_locations(&parse_ruleset(&[], Some(saved)), &outbound()),
        ["FORWARD None None"]
    );
}
