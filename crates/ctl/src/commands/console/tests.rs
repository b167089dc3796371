//! Tests of the console against a scripted manager, without a browser.

use std::fmt::Debug;
use std::io::Read as _;
use std::net::TcpStream;
use std::time::Duration;

use cluster_client::Context;
use cluster_console::actions::{Action, ActionKind};
use cluster_model::ClusterVersion;
use cluster_pb::control::v1 as pb;
use cluster_pb::types::v1 as types;
use cluster_wire::spec::{service_spec_from_pb, service_spec_to_pb};
use cluster_wire::{ApiError, Code};
use tokio::runtime::Runtime;

use super::*;
use crate::testing::fake::{FakeManager, ManagerScript};
use crate::testing::{ca, clusterctl, context};

const TIMEOUT: Duration = Duration::from_secs(60);
const BACKUP_ID: &str = "0123456789abcdef";

fn task_spec(image: &str, variable: &str) -> Option<types::TaskSpec> {
    let container = types::ContainerSpec {
        image: image.into(),
        env: vec![variable.into()],
        ..Default::default()
    };
    Some(types::TaskSpec { container: Some(container), ..Default::default() })
}

fn paused_service() -> types::Service {
    let spec = types::ServiceSpec {
        name: "web".into(),
        replicas: 2,
        task: task_spec("web:2", "CACHE=eager"),
        ..Default::default()
    };
    // A manager returns a spec with all its defaults.
    let spec = service_spec_to_pb(&service_spec_from_pb(spec).unwrap());
    let rollout = types::Rollout {
        kind: "update".into(),
        state: "paused".into(),
        from: 1,
        to: 2,
        ..Default::default()
    };
    types::Service {
        id: "s1".into(),
        version: 7,
        revision: 2,
        desired: 2,
        spec: Some(spec),
        rollout: Some(rollout),
        routing: Some(types::Routing {
            routes: vec![cluster_values::route::route("web.test").unwrap()],
            ..Default::default()
        }),
        ..Default::default()
    }
}

/// A cluster whose service `web` has paused its update to revision 2, and whose volume `db` has lost its node.
fn script() -> ManagerScript {
    let task = types::Task {
        id: "t1".into(),
        service_name: "web".into(),
        slot: 1,
        revision: 2,
        observed_state: "failed".into(),
        oom: true,
        started_at_ms: 1,
        ..Default::default()
    };
    let line = pb::LogLine { text: b"loading <b>all</b> prices".to_vec(), ..Default::default() };
    let second = Some(pb::SecondCopy {
        node: "worker-2".into(),
        state: "late".into(),
        ..Default::default()
    });
    let part = pb::VolumePart {
        name: "1".into(),
        node: "worker-1".into(),
        node_down: true,
        second,
        ..Default::default()
    };
    let revision = |number, task| types::Revision { number, task, ..Default::default() };
    let backup = pb::Backup {
        id: BACKUP_ID.into(),
        at_ms: 1,
        method: "snapshot".into(),
        ..Default::default()
    };
    let alert = pb::Trouble {
        kind: "update_failed".into(),
        object: "web".into(),
        text: "web paused its update".into(),
        ..Default::default()
    };
    let script = ManagerScript {
        service: pb::GetServiceResponse { service: Some(paused_service()), ..Default::default() },
        nodes: vec![types::Node {
            id: "n1".into(),
            version: 3,
            name: "worker-1".into(),
            role: "worker".into(),
            labels: [("zone".into(), "a".into())].into(),
            ..Default::default()
        }],
        volumes: vec![pb::Volume {
            name: "db".into(),
            spec: Some(Default::default()),
            parts: vec![part],
            ..Default::default()
        }],
        revisions: vec![
            revision(2, task_spec("web:2", "CACHE=eager")),
            revision(1, task_spec("web:1", "CACHE=lazy")),
        ],
        explanation: pb::ExplainResponse {
            slots: vec![pb::SlotExplanation { task: Some(task), ..Default::default() }],
            ..Default::default()
        },
        logs: vec![pb::LogsResponse { item: Some(pb::logs_response::Item::Line(line)) }],
        forecast: pb::ForecastResponse { replaced: 1, ..Default::default() },
        ..Default::default()
    };
    script
        .with_handler(|_: &pb::CreateProposalRequest| {
            Ok(pb::CreateProposalResponse {
                proposal: Some(Default::default()),
                warnings: Vec::new(),
            })
        })
        .with_handler(move |_: &pb::ListBackupsRequest| {
            Ok(pb::ListBackupsResponse {
                part: "db/1".into(),
                backups: vec![backup.clone()],
                ..Default::default()
            })
        })
        .with_handler(move |_: &pb::ListAlertsRequest| {
            Ok(pb::ListAlertsResponse { troubles: vec![alert.clone()], ..Default::default() })
        })
}

fn start_manager(script: ManagerScript) -> (FakeManager, Context) {
    let ca = ca("c1");
    let manager = FakeManager::start(&ca, script);
    let context = context(&ca, "test", vec![manager.address.to_string()]);
    (manager, context)
}

/// Returns all requests that change something.
fn writes(manager: &FakeManager) -> Vec<String> {
    fn of<Q: Clone + Debug + 'static>(manager: &FakeManager) -> Vec<String> {
        manager.received::<Q>().iter().map(|request| format!("{request:?}")).collect()
    }
    let kinds = [
        of::<pb::UpdateServiceRequest>,
        of::<pb::RollBackServiceRequest>,
        of::<pb::SteerRolloutRequest>,
        of::<pb::RemoveServiceRequest>,
        of::<pb::UpdateNodeRequest>,
        of::<pb::PauseHostRequest>,
        of::<pb::UpdateVolumeRequest>,
        of::<pb::BackUpVolumeRequest>,
        of::<pb::MoveVolumeRequest>,
        of::<pb::RestoreVolumeRequest>,
        of::<pb::TakeOverVolumeRequest>,
        of::<pb::DecideProposalRequest>,
        of::<pb::CreateProposalRequest>,
        of::<pb::RequireIsolationRequest>,
        of::<pb::DeployBranchRequest>,
        of::<pb::RemoveBranchRequest>,
        of::<pb::InviteUserRequest>,
        of::<pb::UpdateUserRequest>,
        of::<pb::RevokeUserRequest>,
    ];
    kinds.iter().flat_map(|of| of(manager)).collect()
}

#[test]
fn shown_command_makes_the_same_request_as_the_button() {
    use ActionKind::*;
    let runtime = Runtime::new().unwrap();
    for &kind in ActionKind::ALL {
        // A bar separates the two values of an action. The last column has the flags with which the command neither asks nor waits.
        let (target, values, flags): (&str, &[&str], &[&str]) = match kind {
            Scale | DeployTag | RollBack => ("web", &["3"], &["--detach"]),
            Restart | PauseRollout | ResumeRollout | Promote => ("web", &[""], &["--detach"]),
            Approve => ("17", &[""], &["--yes", "--detach"]),
            Reject => ("17", &[""], &[]),
            RemoveService => ("web", &[""], &[]),
            Drain => ("worker-1", &[""], &["--detach"]),
            Undrain => ("worker-1", &[""], &[]),
            PauseHost => ("*.example.com", &["", "Back at noon"], &[]),
            ResumeHost => ("*.example.com", &[""], &[]),
            SetVariable => ("web", &["CACHE|lazy", "NEW|a b"], &["--detach"]),
            RemoveVariable => ("web", &["CACHE"], &["--detach"]),
            SetLimits => ("web", &["64M|0.5", "|2"], &["--detach"]),
            AddDomain => ("web", &["shop.test|8080", "shop.test/api"], &["--detach"]),
            RemoveDomain => ("web", &["web.test"], &["--detach"]),
            RequireIsolation => ("shop", &["runsc", "|auto"], &[]),
            ExtendBranch | RemoveBranch => ("shop-pr-1", &[""], &[]),
            InviteUser => ("anna", &["", "viewer", "deployer|shop blog"], &[]),
            SignOutUser | RemoveUser => ("anna", &[""], &[]),
            Protect => ("db", &["copy", "backups"], &["--yes", "--detach"]),
            BackUp | MoveVolume => ("db/1", &["worker-2"], &["--detach"]),
            Restore => ("db/1", &[BACKUP_ID], &["--yes", "--detach"]),
            TakeOver => ("db/1", &["", "off"], &["--yes", "--detach"]),
        };
        let modes =
            [false, true].into_iter().filter(|proposes| !proposes || kind.can_be_proposed());
        for (proposes, value) in
            modes.flat_map(|proposes| values.iter().map(move |value| (proposes, value)))
        {
            let (manager, context) =
                start_manager(script().with_handler(|_: &pb::ListBranchesRequest| {
                    let (stack, origin, name) = ("shop-pr-1".into(), "shop".into(), "pr-1".into());
                    let branches = vec![pb::Branch { stack, origin, name, ..Default::default() }];
                    Ok(pb::ListBranchesResponse { branches, ..Default::default() })
                }));
            let mut client = Client::new(&context, TIMEOUT).unwrap();
            let (value, extra) = value.split_once('|').unwrap_or((value, ""));
            let action = Action::new(kind, target, value).with_extra(extra);
            let mut plan = runtime.block_on(action.plan(&mut client)).unwrap();
            assert_eq!(writes(&manager), [""; 0], "{kind:?}");
            if proposes {
                plan.request = plan.request.into_proposal(&client, "a reason");
                plan.arguments.extend(["--propose", "a reason"].map(str::to_owned));
            }
            runtime.block_on(Box::pin(plan.request.send(&mut client))).unwrap();
            let arguments: Vec<&str> =
                plan.arguments.iter().map(String::as_str).chain(flags.iter().copied()).collect();
            let output = clusterctl(&context, &arguments);
            let [button, command] = writes(&manager)
                .try_into()
                .unwrap_or_else(|writes| panic!("{arguments:?}: {writes:?} {output:?}"));
            assert_eq!(button, command, "{arguments:?}");
        }
    }
}

/// The managers may have to wake a service first.
#[test]
fn backup_waits_longer_than_other_requests() {
    let timeout = Duration::from_millis(1);
    let (_manager, context) =
        start_manager(script().with_handler(move |_: &pb::BackUpVolumeRequest| {
            std::thread::sleep(timeout * 50);
            Ok(pb::BackUpVolumeResponse::default())
        }));
    Runtime::new().unwrap().block_on(async {
        let mut client = Client::new(&context, TIMEOUT).unwrap();
        let plan = Action::new(ActionKind::BackUp, "db/1", "").plan(&mut client).await.unwrap();
        Box::pin(plan.request.send(&mut client.with_timeout(timeout))).await.unwrap();
    });
}

/// A console, and a signed-in session without a browser.
struct Session {
    manager: FakeManager,
    authority: String,
    cookie: String,
    _runtime: Runtime,
}

impl Session {
    fn start(script: ManagerScript) -> Self {
        let (runtime, (manager, context)) = (Runtime::new().unwrap(), start_manager(script));
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let authority = listener.local_addr().unwrap().to_string();
        let cluster = Cluster::new(
            "test".into(),
            Vec::new(),
            Arc::new(move || Client::new(&context, TIMEOUT)),
        );
        let console = Console::new(authority.clone(), vec![cluster], jiff::tz::TimeZone::UTC);
        let link = console.sign_in_link(None);
        runtime.spawn(cluster_console::serve(listener, console));
        let mut session = Self { manager, authority, cookie: String::new(), _runtime: runtime };
        let response =
            session.send("POST /sign-in", &format!("key={}", link.split_once('#').unwrap().1));
        session.cookie = between(&response, "set-cookie: ", ";").to_owned();
        session
    }

    fn send(&self, request_line: &str, form: &str) -> String {
        let (Self { authority, cookie, .. }, length) = (self, form.len());
        let mut stream = TcpStream::connect(authority).unwrap();
        let headers = format!(
            "Host: {authority}\r\nOrigin: http://{authority}\r\nCookie: {cookie}\r\nContent-Length: {length}"
        );
        stream
            .write_all(format!("{request_line} HTTP/1.0\r\n{headers}\r\n\r\n{form}").as_bytes())
            .unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        response
    }

    /// Loads a page until it has all the texts. On a busy machine, a request for one region may time out.
    fn expect(&self, path: &str, texts: &[&str]) -> String {
        let started = std::time::Instant::now();
        loop {
            let page = self.send(&format!("GET {path}"), "");
            let Some(missing) = texts.iter().find(|text| !page.contains(**text)) else {
                return page;
            };
            assert!(started.elapsed() < TIMEOUT, "{path} lacks `{missing}`: {page}");
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Opens a sheet, and returns its hidden fields as the body of a form.
    fn open_sheet(&self, query: &str) -> String {
        let sheet = self.expect(&format!("/c/test/action?{query}"), &["name=\"token\""]);
        let field = |name: &str| {
            format!("&{name}={}", between(&sheet, &format!("name=\"{name}\" value=\""), "\""))
        };
        format!("{query}{}{}", field("version"), field("token"))
    }

    /// Submits a form, and expects the text on the page that follows.
    fn submit(&self, form: &str, text: &str) {
        self.expect(between(&self.send("POST /c/test/action", form), "location: ", "\r"), &[text]);
    }
}

fn between<'a>(text: &'a str, start: &str, end: &str) -> &'a str {
    text.split_once(start)
        .and_then(|(_, rest)| rest.split(end).next())
        .unwrap_or_else(|| panic!("no `{start}` in {text}"))
}

#[test]
fn failed_update_shows_cause_lines_changes_and_forecast_on_one_page() {
    let session = Session::start(script());
    session.expect(
        "/c/test",
        &["The update of web is paused", "href=\"/c/test/services/web\">See why"],
    );
    let texts = [
        "Revision 2 runs out of memory",
        "loading &lt;b&gt;all",
        "<del>lazy</del> → <ins>eager</ins>",
        "1 task is replaced",
        "Roll back to revision 1",
    ];
    session.expect("/c/test/services/web", &texts);
    assert_eq!(writes(&session.manager), [""; 0]);
}

#[test]
fn failed_request_affects_only_its_region() {
    let failure = ApiError::new(Code::Internal, "the history is broken");
    let session = Session::start(
        script().with_failure::<pb::GetHistoryRequest, pb::GetHistoryResponse>(failure),
    );
    session.expect(
        "/c/test/services/web",
        &["The history is broken", Code::Internal.as_str(), "runs out of memory"],
    );
}

#[test]
fn previous_release_gets_no_request_that_it_lacks() {
    let session =
        Session::start(ManagerScript { feature_version: Some(ClusterVersion::V0_3), ..script() });
    let page =
        session.expect("/c/test/services/web", &["runs out of memory", "Roll back to revision 1"]);
    assert!(!page.contains("Timeline") && !page.contains("Failed to read"), "{page}");
    assert!(
        session.manager.received::<pb::ForecastRequest>().is_empty()
            && session.manager.received::<pb::GetUsageRequest>().is_empty()
    );
}

#[test]
fn form_is_executed_once_and_only_for_the_version_that_was_shown() {
    let session = Session::start(script());
    let form = session.open_sheet("do=scale&target=web&value=3");
    session.manager.script.lock().unwrap().service.service.as_mut().unwrap().version += 1;
    session.submit(&form, "something changed after this was shown");
    assert_eq!(writes(&session.manager).len(), 0);
    let form = session.open_sheet("do=scale&target=web&value=3");
    for _ in 0..2 {
        session.submit(&form, "Scale web to 3.");
        assert_eq!(writes(&session.manager).len(), 1);
    }
}

#[test]
fn removal_needs_the_name() {
    let session = Session::start(script());
    let form = session.open_sheet("do=remove&target=web");
    session.submit(&format!("{form}&name=we"), "the name did not match");
    assert_eq!(writes(&session.manager).len(), 0);
    session.submit(&format!("{form}&name=web"), "Remove web.");
    assert_eq!(writes(&session.manager).len(), 1);
}

#[test]
fn unknown_outcome_is_reported_and_not_sent_again() {
    let failure = ApiError::new(Code::UnknownOutcome, "the leader changed");
    let session = Session::start(
        script().with_failure::<pb::UpdateServiceRequest, pb::UpdateServiceResponse>(failure),
    );
    let form = session.open_sheet("do=restart&target=web");
    session.submit(&form, "This may have happened");
    session.submit(&form, "This may have happened");
    assert_eq!(writes(&session.manager).len(), 1);
}

#[test]
fn only_loopback_addresses_are_accepted() {
    assert!(parse_loopback("127.0.0.1").is_ok() && parse_loopback("::1").is_ok());
    assert!(parse_loopback("0.0.0.0").unwrap_err().contains("ssh -L"));
}
