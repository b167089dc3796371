//! Fuzz targets for small parsers: image references, constraints, flags, tokens and other single-message inputs.

use std::sync::LazyLock;
use std::time::Duration;

use cluster_compose::{ComposeSource, LoadContext, emit, load};
use cluster_identity::{
    CaDigest, ClusterCa, JoinSecret, JoinToken, LeafCertificate, Role, Subject,
};
use cluster_image::{Digest, ImageReference};
use cluster_model::constraint::{Constraint, ConstraintKey};
use cluster_model::spec::{JobSchedule, OverlapPolicy};
use cluster_model::{
    ClusterId, Node, NodeDescription, NodeId, NodeSpec, NodeState, ServiceId, TaskId,
};
use cluster_planner::cron as schedules;
use cluster_runtime::shim::{fuzzing as shim, protocol};
use cluster_runtime::{ContainerId, LogLine, Signal};

/// Returns the input as UTF-8 text. Most fuzzer inputs are not valid UTF-8.
fn text(data: &[u8]) -> Option<&str> {
    std::str::from_utf8(data).ok()
}

pub fn reference(data: &[u8]) {
    let Some(text) = text(data) else { return };
    let _ = text.parse::<Digest>();
    let Ok(parsed) = text.parse::<ImageReference>() else { return };
    let names = [parsed.to_string(), parsed.canonical()];
    for name in names {
        let reparsed: ImageReference =
            name.parse().unwrap_or_else(|error| panic!("{name}: {error}"));
        assert_eq!(reparsed, parsed, "`{text}` does not round-trip through `{name}`");
    }
}

/// Loads the input as a Compose file, which must round-trip through its printed form.
pub fn compose(data: &[u8]) {
    let Some(text) = text(data) else { return };
    let variables = |name: &str| name.len().is_multiple_of(2).then(|| name.to_lowercase());
    let read_file = |_: &str| Err("no such file".to_owned());
    let load = |text: &str| {
        let source = ComposeSource { name: "compose.yaml".into(), text: text.to_owned() };
        load(&[source], &LoadContext { lookup_variable: &variables, read_file: &read_file })
    };
    let Ok(loaded) = load(text) else { return };
    let printed = emit(&loaded.root);
    let reparsed = load(&printed).unwrap_or_else(|error| panic!("{error}: {printed}"));
    assert_eq!(emit(&reparsed.root), printed);
}

pub fn constraint(data: &[u8]) {
    let Some(text) = text(data) else { return };
    let _ = text.parse::<ConstraintKey>();
    match text.parse::<Constraint>() {
        Ok(parsed) => {
            let printed = parsed.to_string();
            let reparsed: Constraint =
                printed.parse().unwrap_or_else(|error| panic!("`{text}` as `{printed}`: {error}"));
            assert_eq!(reparsed, parsed, "`{text}` does not round-trip through `{printed}`");
            let _ = parsed.matches_node(&NODE);
        }
        Err(error) => assert!(!error.to_string().contains('\n'), "{error}"),
    }
}

static NODE: LazyLock<Node> = LazyLock::new(|| Node {
    id: NodeId(1),
    version: 1,
    created_at_ms: 1,
    name: "worker-1".into(),
    spec: NodeSpec {
        labels: [("disk".into(), "ssd".into()), ("kernel".into(), "6.1.0".into())].into(),
        ..NodeSpec::default()
    },
    description: NodeDescription { address: "10.0.0.1".into(), ..NodeDescription::default() },
    state: NodeState::Ready,
    message: "".into(),
    state_since_ms: 1,
    last_down_ms: 0,
    down_index: 0,
    spec_version: 0,
    pause_allowance: Default::default(),
    host: Default::default(),
    instance: Default::default(),
    is_manager_host: false,
});

/// The input is a cron schedule, optionally followed by a newline and a time zone.
pub fn cron(data: &[u8]) {
    let Some(text) = text(data) else { return };
    let (cron, zone) = text.split_once('\n').unwrap_or((text, "UTC"));
    if let Err(error) = schedules::validate(cron, zone) {
        assert!(!error.contains('\n'), "{error}");
        return;
    }
    let schedule = JobSchedule {
        cron: cron.to_owned(),
        time_zone: zone.to_owned(),
        overlap: OverlapPolicy::default(),
        starting_deadline_ms: None,
        keep_succeeded: 1,
        keep_failed: 1,
    };
    let mut at_ms = 1_700_000_000_000;
    for _ in 0..8 {
        // A schedule may have no next run, such as one for 29 February at the end of the supported date range.
        let Some(next_ms) = schedules::next_after(&schedule, at_ms) else { return };
        assert!(next_ms > at_ms, "the next run is in the future");
        at_ms = next_ms;
    }
    let _ = schedules::next_after(&schedule, u64::MAX);
}

pub fn flags(data: &[u8]) {
    cluster_ctl::fuzzing::check_env_file(data);
    if let Some(text) = text(data) {
        cluster_ctl::fuzzing::check_value_parsers(text);
    }
}

/// The input is a list of command-line arguments, one on each line.
pub fn command_line(data: &[u8]) {
    let Some(text) = text(data) else { return };
    let args: Vec<&str> = text.split('\n').take(64).collect();
    cluster_ctl::fuzzing::check_command_line(&args);
}

pub fn token(data: &[u8]) {
    let Some(text) = text(data) else { return };
    let _ = text.parse::<Role>();
    if let Ok(parsed) = text.parse::<JoinToken>() {
        let printed = parsed.to_string();
        let reparsed: JoinToken = printed.parse().expect("a printed token parses");
        assert!(reparsed.secret.matches(&parsed.secret) && reparsed.ca_digest == parsed.ca_digest);
    }
    if let Ok(secret) = JoinSecret::parse(text) {
        let reparsed = JoinSecret::parse(&secret.expose()).expect("a printed secret parses");
        assert!(reparsed.matches(&secret));
    }
    macro_rules! id {
        ($($kind:ty),*) => {$(
            if let Ok(id) = text.parse::<$kind>() {
                assert_eq!(id.to_string().parse::<$kind>(), Ok(id));
            }
        )*};
    }
    id!(ClusterId, NodeId, ServiceId, TaskId);
}

static CA: LazyLock<ClusterCa> =
    LazyLock::new(|| ClusterCa::create("c1", 1_700_000_000).expect("a CA"));

/// Parses the input as a certificate in DER or PEM, and as a CSR from an unauthenticated client.
pub fn certificate(data: &[u8]) {
    if let Ok(leaf) = LeafCertificate::from_der(data) {
        let _ = leaf.is_valid_at(1_700_000_000);
    }
    if let Some(text) = text(data) {
        let _ = LeafCertificate::from_pem(text);
        let _ = CaDigest::from_pem(text);
    }
    let subject =
        Subject { role: Role::Worker, node_id: "n1".into(), cluster_id: CA.cluster_id().into() };
    let validity = Duration::from_secs(3600);
    if let Ok(chain) = CA.sign(data, &subject, 1_700_000_000, validity) {
        // The CA must ignore the subject that the CSR requests.
        let leaf = LeafCertificate::from_pem(&chain).expect("the signed certificate parses");
        assert_eq!(leaf.subject, subject);
    }
}

/// Parses the input as a shim protocol message, a log line, a signal and a container id. For user lookup, it is also
/// split at zero bytes into a user name, a `passwd` file and a `group` file.
pub fn container(data: &[u8]) {
    let _ = serde_json::from_slice::<protocol::ShimRequest>(data);
    let _ = serde_json::from_slice::<protocol::ShimReply>(data);
    if let Some(line) = LogLine::decode(data) {
        let mut encoded = Vec::new();
        line.encode(&mut encoded);
        let record = encoded.strip_suffix(b"\n").expect("a record ends with a newline");
        assert_eq!(LogLine::decode(record), Some(line), "the log line does not round-trip");
    }
    let Some(text) = text(data) else { return };
    let _ = text.parse::<Signal>();
    if let Ok(id) = text.parse::<ContainerId>() {
        assert_eq!(id.as_str(), text);
    }
    let mut parts = text.splitn(3, '\0');
    let mut part = || parts.next().unwrap_or_default();
    let _ = shim::resolve_user(part(), part(), part());
}

/// Parses the input as mesh frames, as a mesh connection preamble and as a subnet flag.
pub fn mesh(data: &[u8]) {
    use cluster_network::mesh::fuzzing;
    fuzzing::frames(data);
    if let Some(bytes) = data.first_chunk::<{ fuzzing::PREAMBLE }>() {
        fuzzing::preamble(bytes);
    }
    if let Some(text) = text(data)
        && let Ok(subnet) = text.parse::<cluster_network::Subnet>()
    {
        assert!(subnet.contains(subnet.gateway()), "{text}");
    }
}

/// Parses the input as a DNS query from a task, as an upstream resolver's response and as `resolv.conf`.
pub fn dns(data: &[u8]) {
    use cluster_network::dns::fuzzing;
    fuzzing::fuzz_query(data);
    fuzzing::fuzz_upstream_response(data);
    if let Some(text) = text(data) {
        fuzzing::fuzz_resolv_conf(text);
    }
}

/// Parses the input as the kernel's conntrack and WireGuard dumps, as a peer's probe of the direct route, and as
/// service changes for the router's firewall rules.
pub fn router(data: &[u8]) {
    use cluster_network::router::fuzzing;
    fuzzing::parse_conntrack_dump(data);
    fuzzing::parse_wireguard_status(data);
    fuzzing::parse_probe(data);
    fuzzing::check_element_batches(data);
}

/// The first line is the server, the rest is the login.
pub fn mail_server(data: &[u8]) {
    use cluster_model::alerts::mail::{SmtpServer, parse_login};
    let Some((server, rest)) = text(data).and_then(|text| text.split_once('\n')) else { return };
    if let Ok(SmtpServer { host, port, .. }) = SmtpServer::parse(server) {
        assert!(port > 0 && !host.is_empty() && !host.contains(['@', '/', ' ']), "{server}");
    }
    if let Some((user, password)) = parse_login(rest.as_bytes()) {
        assert!(![user, password].concat().contains(['\r', '\n', '\0']));
    }
}

/// The first line is the address, and the rest is the credentials.
pub fn backup_target(data: &[u8]) {
    let Some((address, credentials)) = text(data).and_then(|text| text.split_once('\n')) else {
        return;
    };
    if let Err(error) = cluster_restic::RepositoryTarget::new(address, credentials.as_bytes()) {
        assert!(!error.to_string().contains('\n'), "{error}");
    }
}

/// The first line is the address, and the rest is the headers. A printed address must have the same host and port, and
/// no login.
pub fn log_target(data: &[u8]) {
    use cluster_model::log_target::{LogTargetAddress, parse_headers};
    let Some((url, secret)) = text(data).and_then(|text| text.split_once('\n')) else { return };
    let _ = parse_headers(secret.as_bytes());
    let Ok(parsed) = LogTargetAddress::parse(url) else { return };
    let Ok(reparsed) = LogTargetAddress::parse(&parsed.to_string()) else { return };
    assert_eq!((reparsed.host, reparsed.port, reparsed.login), (parsed.host, parsed.port, None));
}
