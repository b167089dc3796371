//! Tests of the `alert` subcommands against a fake manager.

use cluster_pb::control::v1 as pb;

use crate::testing::fake::ManagerScript;
use crate::testing::run;

fn split_args(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[test]
fn create_requires_one_destination_and_matching_flags() {
    for line in [
        "alert create ops",
        "alert create ops --webhook https://a.test --mail a@b.test",
        "alert create ops --mail a@b.test --format slack",
        "alert create ops --mail a@b.test --header-secret token",
        "alert create ops --alive https://a.test --when down",
    ] {
        assert!(
            crate::Cli::parse_args(["clusterctl"].into_iter().chain(split_args(line))).is_err(),
            "{line}"
        );
    }
    let line = "alert create ops --mail a@b.test,c@b.test --only stack=shop --when down --lines 0";
    let (output, manager) = run(ManagerScript::default(), &split_args(line));
    assert_eq!((output.code, output.out.as_str()), (0, "ops\n"), "{output:?}");
    assert!(output.err.contains("no service matches `--only stack=shop`"), "{output:?}");
    let sent = manager.received::<pb::CreateAlertTargetRequest>().remove(0).target.unwrap();
    assert_eq!((sent.kind.as_str(), sent.recipients.len()), ("mail", 2));
    assert_eq!(
        (sent.only, sent.only_when_down, sent.lines),
        (vec!["stack=shop".into()], true, Some(0))
    );

    for (host, format) in
        [("discord.com", "discord"), ("ntfy.sh", "text"), ("a.westus.logic.azure.com:443", "teams")]
    {
        let line = format!("alert create ops --webhook https://{host}/KEY");
        let (output, _) = run(ManagerScript::default(), &split_args(&line));
        assert!(
            output.err.contains(&format!("--format {format}")) && !output.err.contains("KEY"),
            "{output:?}"
        );
    }
}

#[test]
fn ls_shows_failing_targets_and_open_alerts() {
    let script = ManagerScript { time_ms: Some(1_000_000), ..ManagerScript::default() }
        .with_handler(|_: &pb::ListAlertsRequest| {
            let (name, kind, format) = ("ops".into(), "webhook".into(), "slack".into());
            let target = pb::AlertTarget {
                name,
                kind,
                format,
                url: "https://a.test".into(),
                ..Default::default()
            };
            let status = pb::AlertTargetStatus {
                target: Some(target),
                waiting: 2,
                failure: "HTTP 404 Not Found".into(),
                failing_since_ms: 850_000,
                ..Default::default()
            };
            let (kind, text) = ("node_down".into(), "worker-2 is down".into());
            let trouble = pb::Trouble { kind, text, since_ms: 790_000, ..Default::default() };
            Ok(pb::ListAlertsResponse {
                targets: vec![status],
                troubles: vec![trouble],
                ..Default::default()
            })
        });
    let (output, _) = run(script, &split_args("alert ls"));
    let lines: Vec<String> = output
        .out
        .lines()
        .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "))
        .collect();
    assert_eq!(
        lines[1],
        "ops slack https://a.test fails for 2 minutes: HTTP 404 Not Found; 2 waiting"
    );
    assert_eq!(lines[4], "node down 3 minutes ago worker-2 is down");
}

#[test]
fn undelivered_test_message_fails_with_reason() {
    let script = ManagerScript::default().with_handler(|_: &pb::TestAlertTargetRequest| {
        Ok(pb::TestAlertTargetResponse { manager: "m1".into(), failure: "HTTP 410 Gone".into() })
    });
    let (output, _) = run(script, &split_args("alert test ops"));
    assert!(
        output.code == 1 && output.err.contains("HTTP 410 Gone") && output.out.is_empty(),
        "{output:?}"
    );
}
