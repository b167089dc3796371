//! `route` and the settings for all routes, against a scripted manager.

use std::fs;

use cluster_pb::control::v1::*;
use cluster_values::route::route;

use crate::testing::fake::Script;
use crate::testing::run;

const DAY_MS: u64 = 24 * 3600 * 1000;
const CERT: &str = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
const KEY: &str = "-----BEGIN EC PRIVATE KEY-----\nBBBB\n-----END EC PRIVATE KEY-----\n";

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn two_pages() -> Script {
    let status = |text| RouteStatus {
        route: route(text).ok(),
        service: "web".into(),
        ready: 2,
        desired: 3,
        https: true,
        ..Default::default()
    };
    Script::default().answer(move |request: &ListRoutesRequest| {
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
    let (ran, _manager) = run(two_pages(), &["route", "ls"]);
    let table = "\
HOST            PATH   SERVICE   READY   CERTIFICATE   EXPIRES   PROBLEM
a.example.com   /api   web       2/3     Pebble        61 days
b.example.com   /      web       2/3     none                    no such name
::1             /      web       2/3     off                     paused: `clusterctl route resume ::1`
";
    assert_eq!((ran.out.as_str(), ran.err.as_str()), (table, "warning: node w1 is too old\n"));
    let (ran, manager) = run(two_pages(), &words("route ls -o json web"));
    let rows: serde_json::Value = serde_json::from_str(&ran.out).unwrap();
    assert_eq!(rows[0]["url"], "https://a.example.com/api");
    assert_eq!(rows[0]["certificate"]["issuer"], "Pebble");
    assert_eq!(rows[2]["url"], "http://[::1]");
    assert!(manager.sent::<ListRoutesRequest>().iter().all(|request| request.service == "web"));
}

#[test]
fn hosts_are_sent_as_routes_name_them() {
    let (ran, manager) = run(Script::default(), &words("route pause A.test. --message Soon"));
    let paused = PauseHostRequest { host: "a.test".into(), paused: true, message: "Soon".into() };
    assert_eq!((ran.out.as_str(), manager.sent()), ("a.test\n", vec![paused]));
    let (_, manager) = run(Script::default(), &words("route resume a.test"));
    assert!(!manager.sent::<PauseHostRequest>()[0].paused);
    let (_, manager) = run(Script::default(), &words("route retry a.test --new-key"));
    assert!(manager.sent::<RetryRouteCertificateRequest>()[0].new_key);
    assert!(run(Script::default(), &words("route retry a.test")).0.err.contains("missing or due"));
    assert_eq!(run(Script::default(), &["route", "ca"]).0.out, "PEM\n");
}

#[test]
fn a_ca_rotation_prints_the_new_root_and_names_the_next_step() {
    let (ran, manager) = run(Script::default(), &words("route rotate-ca"));
    assert!(ran.out == "NEW\n" && ran.err.contains("rotate-ca --finish"), "{ran:?}");
    assert!(!manager.sent::<RotateRouteCaRequest>()[0].finish);
    let (ran, manager) = run(Script::default(), &words("route rotate-ca --finish"));
    assert!(ran.out.is_empty() && ran.err.contains("remove the old CA"), "{ran:?}");
    assert!(manager.sent::<RotateRouteCaRequest>()[0].finish);
}

#[test]
fn an_acme_key_that_was_not_replaced_is_an_error_unless_the_account_is_discarded() {
    let script = || {
        Script::default().answer(|request: &RotateAcmeKeysRequest| {
            let (directory, error) = ("https://ca.test".to_owned(), "the CA refuses".to_owned());
            let account = AcmeKeyRotation { directory, error, discarded: request.force };
            Ok(RotateAcmeKeysResponse { accounts: vec![account] })
        })
    };
    let (ran, _manager) = run(script(), &words("route rotate-acme-key"));
    assert_eq!(ran.code, 1);
    assert!(ran.err.contains("the CA refuses") && ran.err.contains("--force"), "{ran:?}");
    let (ran, _manager) = run(script(), &words("route rotate-acme-key --force"));
    assert!(ran.code == 0 && ran.err.contains("discarded the account"), "{ran:?}");
}

#[test]
fn the_access_log_stays_json() {
    let line = LogLine { text: b"{\"status\":200}".to_vec(), ..Default::default() };
    let logs = vec![LogsResponse { item: Some(logs_response::Item::Line(line)) }];
    let (ran, manager) =
        run(Script { logs, ..Script::default() }, &words("route logs -n 5 a.test"));
    assert_eq!(ran.out, "{\"status\":200}\n");
    let asked = LogsRequest { route: "a.test".into(), tail: Some(5), ..Default::default() };
    assert_eq!(manager.sent::<LogsRequest>(), [asked]);
}

#[test]
fn a_key_never_travels_as_part_of_a_chain() {
    let folder = tempfile::tempdir().unwrap();
    let file = |name: &str, text: &str| {
        fs::write(folder.path().join(name), text).unwrap();
        folder.path().join(name).display().to_string()
    };
    let both = file("both.pem", &format!("subject=a\r\n{KEY}{CERT}{CERT}"));
    let upload = |cert: &str, key: &str| {
        run(Script::default(), &["route", "cert", "*.a.test", "--cert", cert, "--key", key])
    };
    let sent = upload(&both, &both).1.sent::<SetRouteCertificateRequest>().remove(0);
    assert_eq!((sent.chain, sent.key.as_str()), (CERT.repeat(2), KEY));
    let (cert, locked) = (file("cert.pem", CERT), file("key.pem", &KEY.replace("EC", "ENCRYPTED")));
    for (cert, key, said) in [
        (&locked, &cert, "--cert: "),
        (&cert, &cert, "BEGIN PRIVATE KEY"),
        (&cert, &locked, "needs a password"),
        (&cert, &format!("{cert}.absent"), "--key: reading"),
    ] {
        let (ran, _manager) = upload(cert, key);
        assert!(ran.code == 2 && ran.err.contains(said), "{}", ran.err);
    }
    let (_, manager) = run(Script::default(), &words("route cert a.test --rm --now"));
    let removal = SetRouteCertificateRequest { host: "a.test".into(), ..Default::default() };
    assert_eq!(manager.sent::<SetRouteCertificateRequest>(), [removal]);
    let (_, manager) = run(Script::default(), &words("route cert a.test --rm"));
    assert!(manager.sent::<SetRouteCertificateRequest>()[0].keep_until_replaced);
}

#[test]
fn only_the_settings_that_are_named_change() {
    let line = "cluster update --trusted-proxy 10.1.2.3/8 --trusted-proxy ::1 --ingress-nodes none \
                --acme-directory production --proxy-protocol off --acme-eab none";
    let (ran, manager) = run(Script::default(), &words(line));
    let items = vec!["10.0.0.0/8".into(), "::1/128".into()];
    let wanted = UpdateIngressSettingsRequest {
        trusted_proxies: Some(update_ingress_settings_request::List { items }),
        nodes: Some(Default::default()),
        acme_directory: Some(String::new()),
        proxy_protocol: Some(false),
        acme_eab: Some(AcmeBinding::default()),
        ..Default::default()
    };
    assert_eq!((ran.code, manager.sent()), (0, vec![wanted]), "{}", ran.err);
    assert!(manager.sent::<UpdateClusterRequest>().is_empty());
    let (_, manager) = run(Script::default(), &words("cluster update --snapshot-keep 2"));
    assert!(manager.sent::<UpdateIngressSettingsRequest>().is_empty());
}

#[test]
fn settings_are_shown_where_they_are_set() {
    let script = Script::default().answer(|_: &GetIngressSettingsRequest| {
        Ok(GetIngressSettingsResponse { acme_email: "a@b.test".into(), ..Default::default() })
    });
    let (ran, _manager) = run(script, &["cluster", "info"]);
    assert!(ran.out.contains("a@b.test") && !ran.out.contains("proxies"), "{}", ran.out);
}

#[test]
fn the_removal_of_a_node_names_the_keys_and_the_set_aside_data_that_it_had() {
    let script = Script::default().answer(|_: &RemoveNodeRequest| {
        Ok(RemoveNodeResponse {
            id: "n1".into(),
            certificates: vec!["a.test".into()],
            set_aside: vec!["db/1~7".into()],
        })
    });
    let (ran, _manager) = run(script, &words("node rm w1"));
    assert!(ran.err.contains("set-aside data db/1~7,"), "{}", ran.err);
    assert!(ran.out == "n1\n" && ran.err.contains("private keys of a.test;"), "{}", ran.err);
}
