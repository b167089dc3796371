//! Runs `route` commands and the ingress settings of `cluster update` against a fake manager.

use std::fs;

use cluster_pb::control::v1::*;
use cluster_values::route::route;

use crate::testing::fake::ManagerScript;
use crate::testing::run;

const DAY_MS: u64 = 24 * 3600 * 1000;
const CERT: &str = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
const KEY: &str = "-----BEGIN EC PRIVATE KEY-----\nBBBB\n-----END EC PRIVATE KEY-----\n";

fn split_args(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn script_with_two_pages() -> ManagerScript {
    let status = |text| RouteStatus {
        route: route(text).ok(),
        service: "web".into(),
        ready: 2,
        desired: 3,
        https: true,
        ..Default::default()
    };
    ManagerScript::default().with_handler(move |request: &ListRoutesRequest| {
        let certificate = Some(RouteCertificate {
            issuer: "Pebble".into(),
            not_after_ms: 62 * DAY_MS + 5,
            ..Default::default()
        });
        Ok(match request.after.as_str() {
            "" => ListRoutesResponse {
                routes: vec![RouteStatus { certificate, ..status("a.example.com/api") }],
                next: "a".into(),
                warnings: vec!["node w1 is too old".into()],
                now_ms: DAY_MS,
                index: 1,
            },
            _ => ListRoutesResponse {
                routes: vec![
                    RouteStatus { problem: "no such name".into(), ..status("b.example.com") },
                    RouteStatus { https: false, paused: true, ..status("::1") },
                ],
                ..Default::default()
            },
        })
    })
}

#[test]
fn routes_are_listed_with_certificates_and_problems() {
    let (output, _manager) = run(script_with_two_pages(), &["route", "ls"]);
    let table = "\
HOST            PATH   SERVICE   READY   CERTIFICATE   EXPIRES   PROBLEM
a.example.com   /api   web       2/3     Pebble        61 days
b.example.com   /      web       2/3     none                    no such name
::1             /      web       2/3     off                     paused: `clusterctl route resume ::1`
";
    assert_eq!(
        (output.out.as_str(), output.err.as_str()),
        (table, "warning: node w1 is too old\n")
    );
    let (output, manager) = run(script_with_two_pages(), &split_args("route ls -o json web"));
    let rows: serde_json::Value = serde_json::from_str(&output.out).unwrap();
    assert_eq!(rows[0]["url"], "https://a.example.com/api");
    assert_eq!(rows[0]["certificate"]["issuer"], "Pebble");
    assert_eq!(rows[2]["url"], "http://[::1]");
    assert!(manager.received::<ListRoutesRequest>().iter().all(|request| request.service == "web"));
}

#[test]
fn pause_resume_and_retry_send_normalized_hosts() {
    let (output, manager) =
        run(ManagerScript::default(), &split_args("route pause A.test. --message Soon"));
    let paused = PauseHostRequest { host: "a.test".into(), paused: true, message: "Soon".into() };
    assert_eq!((output.out.as_str(), manager.received()), ("a.test\n", vec![paused]));
    let (_, manager) = run(ManagerScript::default(), &split_args("route resume a.test"));
    assert!(!manager.received::<PauseHostRequest>()[0].paused);
    let (_, manager) = run(ManagerScript::default(), &split_args("route retry a.test --new-key"));
    assert!(manager.received::<RetryRouteCertificateRequest>()[0].new_key);
    assert!(
        run(ManagerScript::default(), &split_args("route retry a.test"))
            .0
            .err
            .contains("missing or due")
    );
    assert_eq!(run(ManagerScript::default(), &["route", "ca"]).0.out, "PEM\n");
}

#[test]
fn ca_rotation_prints_new_root_and_next_step() {
    let (output, manager) = run(ManagerScript::default(), &split_args("route rotate-ca"));
    assert!(output.out == "NEW\n" && output.err.contains("rotate-ca --finish"), "{output:?}");
    assert!(!manager.received::<RotateRouteCaRequest>()[0].finish);
    let (output, manager) = run(ManagerScript::default(), &split_args("route rotate-ca --finish"));
    assert!(output.out.is_empty() && output.err.contains("remove the old CA"), "{output:?}");
    assert!(manager.received::<RotateRouteCaRequest>()[0].finish);
}

#[test]
fn failed_acme_key_rotation_requires_force() {
    let script = || {
        ManagerScript::default().with_handler(|request: &RotateAcmeKeysRequest| {
            let (directory, error) = ("https://ca.test".to_owned(), "the CA refuses".to_owned());
            let account = AcmeKeyRotation { directory, error, discarded: request.force };
            Ok(RotateAcmeKeysResponse { accounts: vec![account] })
        })
    };
    let (output, _manager) = run(script(), &split_args("route rotate-acme-key"));
    assert_eq!(output.code, 1);
    assert!(output.err.contains("the CA refuses") && output.err.contains("--force"), "{output:?}");
    let (output, _manager) = run(script(), &split_args("route rotate-acme-key --force"));
    assert!(output.code == 0 && output.err.contains("discarded the account"), "{output:?}");
}

#[test]
fn access_log_is_printed_as_plain_json() {
    let line = LogLine { text: b"{\"status\":200}".to_vec(), ..Default::default() };
    let logs = vec![LogsResponse { item: Some(logs_response::Item::Line(line)) }];
    let (output, manager) = run(
        ManagerScript { logs, ..ManagerScript::default() },
        &split_args("route logs -n 5 a.test"),
    );
    assert_eq!(output.out, "{\"status\":200}\n");
    let expected = LogsRequest { route: "a.test".into(), tail: Some(5), ..Default::default() };
    assert_eq!(manager.received::<LogsRequest>(), [expected]);
}

#[test]
fn uploaded_chain_never_includes_the_private_key() {
    let dir = tempfile::tempdir().unwrap();
    let write_file = |name: &str, text: &str| {
        fs::write(dir.path().join(name), text).unwrap();
        dir.path().join(name).display().to_string()
    };
    let key_and_chain = write_file("both.pem", &format!("subject=a\r\n{KEY}{CERT}{CERT}"));
    let upload = |cert: &str, key: &str| {
        run(ManagerScript::default(), &["route", "cert", "*.a.test", "--cert", cert, "--key", key])
    };
    let sent =
        upload(&key_and_chain, &key_and_chain).1.received::<SetRouteCertificateRequest>().remove(0);
    assert_eq!((sent.chain, sent.key.as_str()), (CERT.repeat(2), KEY));
    let (cert, encrypted_key) =
        (write_file("cert.pem", CERT), write_file("key.pem", &KEY.replace("EC", "ENCRYPTED")));
    for (cert, key, expected) in [
        (&encrypted_key, &cert, "--cert: "),
        (&cert, &cert, "BEGIN PRIVATE KEY"),
        (&cert, &encrypted_key, "needs a password"),
        (&cert, &format!("{cert}.absent"), "--key: reading"),
    ] {
        let (output, _manager) = upload(cert, key);
        assert!(output.code == 2 && output.err.contains(expected), "{}", output.err);
    }
    let (_, manager) = run(ManagerScript::default(), &split_args("route cert a.test --rm --now"));
    let removal = SetRouteCertificateRequest { host: "a.test".into(), ..Default::default() };
    assert_eq!(manager.received::<SetRouteCertificateRequest>(), [removal]);
    let (_, manager) = run(ManagerScript::default(), &split_args("route cert a.test --rm"));
    assert!(manager.received::<SetRouteCertificateRequest>()[0].keep_until_replaced);
}

#[test]
fn cert_rm_withdraws_at_once_with_compat_0_3() {
    for (flags, is_kept) in
        [("--compat=0.3", false), ("--compat=0.4", true), ("--compat=0.3 --until-replaced", true)]
    {
        let (_, manager) =
            run(ManagerScript::default(), &split_args(&format!("route cert a.test --rm {flags}")));
        assert_eq!(
            manager.received::<SetRouteCertificateRequest>()[0].keep_until_replaced,
            is_kept,
            "{flags}"
        );
    }
}

#[test]
fn update_sends_only_the_given_ingress_settings() {
    let line = "cluster update --trusted-proxy 10.1.2.3/8 --trusted-proxy ::1 --ingress-nodes none \
                --acme-directory production --proxy-protocol off --acme-eab none";
    let (output, manager) = run(ManagerScript::default(), &split_args(line));
    let items = vec!["10.0.0.0/8".into(), "::1/128".into()];
    let expected = UpdateIngressSettingsRequest {
        trusted_proxies: Some(update_ingress_settings_request::List { items }),
        nodes: Some(Default::default()),
        acme_directory: Some(String::new()),
        proxy_protocol: Some(false),
        acme_eab: Some(AcmeBinding::default()),
        ..Default::default()
    };
    assert_eq!((output.code, manager.received()), (0, vec![expected]), "{}", output.err);
    assert!(manager.received::<UpdateClusterRequest>().is_empty());
    let (_, manager) =
        run(ManagerScript::default(), &split_args("cluster update --snapshot-keep 2"));
    assert!(manager.received::<UpdateIngressSettingsRequest>().is_empty());
}

#[test]
fn info_omits_unset_ingress_settings() {
    let script = ManagerScript::default().with_handler(|_: &GetIngressSettingsRequest| {
        Ok(GetIngressSettingsResponse { acme_email: "a@b.test".into(), ..Default::default() })
    });
    let (output, _manager) = run(script, &["cluster", "info"]);
    assert!(output.out.contains("a@b.test") && !output.out.contains("proxies"), "{}", output.out);
}

#[test]
fn node_rm_reports_keys_and_set_aside_data() {
    let script = ManagerScript::default().with_handler(|_: &RemoveNodeRequest| {
        Ok(RemoveNodeResponse {
            id: "n1".into(),
            certificates: vec!["a.test".into()],
            set_aside: vec!["db/1~7".into()],
        })
    });
    let (output, _manager) = run(script, &split_args("node rm w1"));
    assert!(output.err.contains("set-aside data db/1~7,"), "{}", output.err);
    assert!(
        output.out == "n1\n" && output.err.contains("private keys of a.test;"),
        "{}",
        output.err
    );
}
