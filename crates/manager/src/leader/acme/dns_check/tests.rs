use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::ProbeResult::{
    ConnectionRefused, ForeignServer, LocalAddress, OwnWorker, Redirect, Unreachable,
};
use super::*;

fn check_result(probes: &[(&str, ProbeResult)]) -> DnsCheckResult {
    DnsCheckResult::Addresses(
        probes.iter().map(|(ip, result)| ProbedAddress(ip.parse().unwrap(), *result)).collect(),
    )
}

#[test]
fn order_needs_a_worker_address_and_no_failing_address() {
    let worker = ("192.0.2.1", OwnWorker);
    assert_eq!(check_result(&[worker]).blocking_problem(), None);
    for other in
        [("192.0.2.2", ConnectionRefused), ("192.0.2.2", Unreachable), ("2001:db8::1", Unreachable)]
    {
        assert_eq!(check_result(&[worker, other]).blocking_problem(), None, "{other:?}");
        assert!(check_result(&[worker, other]).possible_problem().unwrap().starts_with(other.0));
        assert!(check_result(&[other]).blocking_problem().unwrap().contains("route retry"));
    }
    for stale in [ConnectionRefused, ForeignServer, Redirect] {
        let problem = check_result(&[worker, ("2001:db8::1", stale)]).blocking_problem().unwrap();
        assert!(problem.starts_with("2001:db8::1 ") && problem.contains("AAAA"), "{problem}");
    }
    let foreign =
        check_result(&[worker, ("203.0.113.9", ForeignServer)]).blocking_problem().unwrap();
    assert_eq!(foreign, "203.0.113.9 is none of our workers: correct the A record");
    assert!(
        check_result(&[("127.0.1.1", LocalAddress)])
            .blocking_problem()
            .unwrap()
            .contains("/etc/hosts")
    );
}

#[test]
fn loopback_link_local_and_multicast_addresses_are_local() {
    for ip in [
        "127.0.1.1",
        "0.0.0.0",
        "169.254.0.7",
        "224.0.0.1",
        "::",
        "::1",
        "fe80::1",
        "::ffff:127.0.0.1",
    ] {
        assert!(is_local(ip.parse().unwrap()), "{ip}");
    }
    for ip in ["10.0.0.1", "203.0.113.9", "2001:db8::1"] {
        assert!(!is_local(ip.parse().unwrap()), "{ip}");
    }
}

#[tokio::test]
async fn probe_recognizes_workers_only_by_self_check_response() {
    let challenge = AcmeChallenge { token: "token".into(), answer: "answer".into() };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let oversized = format!("200 OK\r\n\r\nanswer{}", " ".repeat(MAX_RESPONSE_BYTES));
    for (response, expected) in [
        ("200 OK\r\n\r\nanswer\n", OwnWorker),
        ("200 OK\r\n\r\ntoken", ForeignServer),
        ("404 Not Found\r\n\r\n", ForeignServer),
        ("301 Moved\r\nlocation: /elsewhere\r\n\r\n", Redirect),
        (&oversized, ForeignServer),
    ] {
        let serve = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = String::new();
            while !request.ends_with("\r\n\r\n") {
                request.push(stream.read_u8().await.unwrap().into());
            }
            assert!(request.starts_with("GET /.well-known/acme-challenge/token "), "{request}");
            assert!(request.contains("host: app.example.com\r\n"), "{request}");
            stream.write_all(format!("HTTP/1.1 {response}").as_bytes()).await.unwrap();
        };
        let ((), result) = tokio::join!(serve, probe(address, "app.example.com", &challenge));
        assert_eq!(result, expected, "{response}");
    }
    // The socket is bound to reserve the port, but it does not listen.
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    assert_eq!(
        probe(closed.local_addr().unwrap(), "app.example.com", &challenge).await,
        ConnectionRefused
    );
}
