use std::ops::ControlFlow;

use cluster_client::Exit;
use cluster_pb::control::v1 as pb;
use serde_json::{Value, json};

use super::keys::ViewOptions;
use super::rows::{SortColumn, UsageRows};
use super::screen::render_lines;
use crate::testing::fake::ManagerScript;
use crate::testing::run;

fn usage_response() -> pb::GetUsageResponse {
    let web_usage = pb::InUse {
        cpu_microcores: 1_420_000,
        memory_bytes: 612 << 20,
        receive_rate: 1_200_000,
        transmit_rate: 8_900_000,
        write_rate: 140_000,
        cpu_permille: Some(470),
        ..Default::default()
    };
    let db_usage =
        pb::InUse { memory_bytes: 2 << 30, memory_permille: Some(950), ..Default::default() };
    let service = |name: &str, in_use, unmeasured| pb::ServiceUsage {
        name: name.into(),
        running: 3,
        desired: 3,
        in_use,
        unmeasured,
        ..Default::default()
    };
    let last_hour = Some(pb::Failures { count: 1, more: false, cause: "out of memory".into() });
    let db = pb::ServiceUsage { last_hour, ..service("db", Some(db_usage), 0) };
    let task = |name: &str| pb::TaskUsage { name: name.into(), ..Default::default() };
    pb::GetUsageResponse {
        services: vec![service("cache", None, 3), db, service("web", Some(web_usage), 1)],
        tasks: vec![task("web.10"), task("web.2")],
        nodes: vec![pb::NodeUsage {
            name: "w1".into(),
            state: "down".into(),
            ..Default::default()
        }],
        notices: vec!["no numbers from w2: older release".into()],
    }
}

fn top(args: &[&str]) -> crate::testing::CliOutput {
    run(ManagerScript::default().with_handler(|_: &pb::GetUsageRequest| Ok(usage_response())), args)
        .0
}

fn first_column<'a>(lines: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    lines.map(|line| line.split(' ').next().unwrap()).collect()
}

#[test]
fn prints_once_without_terminal_and_marks_unmeasured_values() {
    let output = top(&["top"]);
    let expected = "\
SERVICE   TASKS   CPU       LIMIT   MEMORY    LIMIT   NET IN/OUT      DISK R/W      LAST HOUR
web       3/3     142.0%+   47%     612MiB+           1.2/8.9 MB/s+   0/140 kB/s+
db        3/3     0.0%              2GiB      95%     0/0 B/s         0/0 B/s       1 failure: out of memory
cache     3/3     -                 -                 -               -
";
    assert_eq!(output.out, expected);
    assert_eq!((output.code, output.err.as_str()), (0, "no numbers from w2: older release\n"));
    assert_eq!(first_column(top(&["top", "web"]).out.lines()), ["TASK", "web.2", "web.10"]);
    assert!(top(&["node", "top"]).out.contains("\nw1     down    -  "));
}

#[test]
fn json_has_null_for_unmeasured_values() {
    let rows: Value = serde_json::from_str(&top(&["top", "-ojson", "--sort=name"]).out).unwrap();
    let column = |name: &str| Value::from_iter((0..3).map(|row| rows[row][name].clone()));
    assert_eq!(column("name"), json!(["cache", "db", "web"]));
    assert_eq!(column("cpu_cores"), json!([null, 0.0, 1.42]));
    assert_eq!(column("memory_ratio"), json!([null, 0.95, null]));
}

#[test]
fn keys_sort_filter_and_quit() {
    let mut content =
        Ok(UsageRows::from_response(&pb::GetUsageRequest::default(), usage_response()));
    let mut options = ViewOptions::new(SortColumn::Cpu);
    for (keys, expected) in [
        ("m", ["db", "web", "cache"]),
        // The left arrow key, then F2.
        ("\x1b[D\x1bOQ", ["db", "web", "cache"]),
        ("a", ["cache", "db", "web"]),
        ("/q\x7fB\rc", ["web", "db", ""]),
        ("\x1b", ["web", "db", "cache"]),
    ] {
        assert!(options.handle_keys(keys.as_bytes()).is_continue());
        let lines = render_lines(&mut content, &options, (200, 10));
        assert_eq!(first_column(lines[1..4].iter().map(String::as_str)), expected, "{keys:?}");
    }
    assert!(matches!(options.handle_keys(b"q"), ControlFlow::Break(Ok(()))));
    let ControlFlow::Break(Err(error)) = options.handle_keys(b"/a\x03") else {
        panic!("Ctrl-C did not interrupt")
    };
    assert_eq!(error.exit, Exit::Interrupted(2));
}

#[test]
fn screen_fills_window_without_overflow() {
    let mut content =
        Ok(UsageRows::from_response(&pb::GetUsageRequest::default(), usage_response()));
    let options = ViewOptions::new(SortColumn::Cpu);
    for (columns, height) in [(1, 1), (20, 2), (80, 5), (80, 24)] {
        let lines = render_lines(&mut content, &options, (columns, height));
        assert_eq!(lines.len(), height);
        assert!(lines.iter().all(|line| line.chars().count() <= columns), "{lines:?}");
    }
    let lines = render_lines(&mut content, &options, (200, 5));
    assert_eq!(lines[2..4], ["… and 2 more lines", "no numbers from w2: older release"]);
}
