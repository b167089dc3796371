//! Tests of roles: the calls of each role, and the data that a limited user can read.

mod audit;
mod proposals;
mod stacks;

use std::collections::BTreeMap;

use bytes::Bytes;
use cluster_identity::{Identity, KeyAndCsr, TlsIdentity};
use cluster_model::spec::STACK_NAME_LABEL;
use cluster_pb::control::v1 as control;
use cluster_pb::control::v1::control_client::ControlClient;
use cluster_pb::types::v1 as types;
use cluster_wire::Code;
use cluster_wire::error::code_of;
use prost::Message as _;
use tonic::Status;
use tonic::transport::Channel;
use tower::ServiceExt as _;

use crate::harness::{TestCluster, channel, expect_error, spec};

/// The calls that each role adds to those of the earlier roles. All other calls need an admin if their message is empty:
/// it names neither the caller (`InviteUser`), nor a stack (`CreateVolume`), nor a build (`LoadImages`).
const CALLS: [(&str, &str); 4] = [
    (
        "viewer",
        "Exec Explain GetCaller GetCluster GetDataSettings GetHistory GetIngressSettings GetNode GetProposal GetRouteCa \
         GetService GetStack GetUsage InspectImage ListAlerts ListBackups ListBranches ListFiles ListImages ListManagers \
         ListNetworks ListNodes ListProposals ListQueuedChanges ListRevisions ListRoutes ListServices ListTasks \
         ListVolumes ListWarnings Logs UpdateIngressSettings Watch WatchService",
    ),
    (
        "proposer",
        "CheckChanges CreateProposal DecideProposal Forecast ListMissingLayers ResolveImage",
    ),
    (
        "operator",
        "BackUpVolume MoveVolume PauseHost RollBackService SteerRollout UpdateNode UpdateService WithdrawQueuedChanges",
    ),
    (
        "deployer",
        "CreateFile CreateNetwork CreateService DeployBranch LabelFile ReadConfig ReadStackSource RecordDeploy \
         RemoveBranch RemoveFile RemoveNetwork RemoveService UpdateFile UpdateVolume",
    ),
];

/// Creates a user who is limited to `stacks`, and who may use the network `default`.
async fn create_user(cluster: &TestCluster, role: &str, stacks: &[&str]) -> TlsIdentity {
    let key = KeyAndCsr::generate().unwrap();
    let rights = control::Rights {
        role: role.into(),
        stacks: stacks.iter().map(ToString::to_string).collect(),
        allow: vec!["network=default".into()],
        ..Default::default()
    };
    let request = control::CreateUserRequest {
        name: [&[role], stacks].concat().join("-"),
        csr_der: key.csr_pem.clone().into_bytes(),
        rights: Some(rights),
        ..Default::default()
    };
    let response = cluster.control(0).create_user(request).await.unwrap().into_inner();
    TlsIdentity::new(Identity::new(response.chain, key.key_pem, response.ca).unwrap()).unwrap()
}

pub async fn connect_as(
    cluster: &TestCluster,
    role: &str,
    stacks: &[&str],
) -> ControlClient<Channel> {
    ControlClient::new(channel(
        &cluster.managers[0].address,
        &create_user(cluster, role, stacks).await,
    ))
}

fn control_calls() -> Vec<String> {
    let files = prost_types::FileDescriptorSet::decode(cluster_pb::DESCRIPTORS).unwrap().file;
    let control =
        files.into_iter().flat_map(|file| file.service).find(|service| service.name() == "Control");
    control.unwrap().method.iter().map(|method| method.name().to_owned()).collect()
}

/// Sends an empty message, and returns the code of an immediate error.
async fn call_with_empty_message(channel: Channel, call: &str) -> Option<Code> {
    let body = tonic::body::Body::new(http_body_util::Full::new(Bytes::from_static(&[0; 5])));
    let request = http::Request::post(format!("/cluster.control.v1.Control/{call}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers");
    let response = channel.oneshot(request.body(body).unwrap()).await.unwrap();
    code_of(&Status::from_header_map(response.headers())?)
}

#[tokio::test]
async fn each_role_can_use_exactly_its_calls() {
    let cluster = TestCluster::new().await;
    // The first request for this CA creates it, which needs an admin.
    cluster.control(0).get_route_ca(control::GetRouteCaRequest::default()).await.unwrap();
    let (mut permitted, mut mismatches) = (Vec::new(), Vec::new());
    for (role, added) in CALLS {
        permitted.extend(added.split(' '));
        let channel =
            channel(&cluster.managers[0].address, &create_user(&cluster, role, &["shop"]).await);
        for call in control_calls() {
            let is_refused =
                call_with_empty_message(channel.clone(), &call).await == Some(Code::NotPermitted);
            if is_refused == permitted.contains(&call.as_str()) {
                mismatches.push(format!("{role} calls {call}"));
            }
        }
        let change = control::UpdateIngressSettingsRequest {
            proxy_protocol: Some(false),
            ..Default::default()
        };
        assert_eq!(
            expect_error(ControlClient::new(channel).update_ingress_settings(change).await).0,
            Code::NotPermitted
        );
    }
    assert_eq!(mismatches, Vec::<String>::new());
}

fn stack_labels(stack: &str) -> BTreeMap<String, String> {
    [(STACK_NAME_LABEL.to_owned(), stack.to_owned())].into()
}

fn container(spec: &mut types::ServiceSpec) -> &mut types::ContainerSpec {
    spec.task.as_mut().unwrap().container.as_mut().unwrap()
}

/// Creates the service `STACK_web` and related objects. `text` is in their ordinary fields, and `value` in those that
/// are masked below the role deployer.
async fn create_stack(cluster: &TestCluster, stack: &str, text: &str, value: &str) {
    let mut admin = cluster.control(0);
    let mut labels = stack_labels(stack);
    labels.insert("note".into(), text.into());
    let config = control::CreateFileRequest {
        kind: types::FileKind::Config.into(),
        name: format!("{stack}_conf"),
        labels: labels.clone(),
        content: value.into(),
        template: false,
    };
    admin.create_file(config).await.unwrap();
    let network = control::CreateNetworkRequest {
        name: format!("{stack}_back"),
        labels: labels.clone(),
        ..Default::default()
    };
    admin.create_network(network).await.unwrap();
    let options = [("type", "nfs"), ("device", ":/export"), ("o", value)]
        .map(|(key, value)| (key.into(), value.into()));
    let volume =
        types::VolumeSpec { labels: labels.clone(), options: options.into(), ..Default::default() };
    let volume = control::CreateVolumeRequest {
        name: format!("{stack}_data"),
        spec: Some(volume),
        ..Default::default()
    };
    admin.create_volume(volume).await.unwrap();

    let mut service = types::ServiceSpec { labels, ..spec(&format!("{stack}_web"), 1, 0) };
    *container(&mut service) = types::ContainerSpec {
        image: format!("{text}:1"),
        args: vec![text.into()],
        env: vec![format!("PASSWORD={value}")],
        ..Default::default()
    };
    let route = types::Route {
        host: format!("{text}.internal"),
        port: 80,
        request_headers: [("x-key".to_owned(), value.to_owned())].into(),
        ..Default::default()
    };
    let routing =
        Some(types::Routing { routes: vec![route], scaling: None, removes_omitted: false });
    let create = control::CreateServiceRequest {
        spec: Some(service.clone()),
        routing,
        keep_tag: true,
        ..Default::default()
    };
    let id = admin.create_service(create).await.unwrap().into_inner().id;
    let mut update = current_update(&mut admin, &id).await;
    container(update.spec.as_mut().unwrap()).env.push(format!("SECOND={value}"));
    admin.update_service(update).await.unwrap();

    service.name = format!("{stack}_queued");
    let after = vec![control::Dependency {
        service: format!("{stack}_web"),
        condition: control::dependency::Condition::Healthy.into(),
        ..Default::default()
    }];
    let queue = control::CreateServiceRequest {
        spec: Some(service),
        after,
        keep_tag: true,
        ..Default::default()
    };
    admin.create_service(queue).await.unwrap();
    let mut update = current_update(&mut admin, &id).await;
    container(update.spec.as_mut().unwrap()).env.push(format!("THIRD={value}"));
    proposals::propose(&mut admin, vec![control::forecast_request::Change::Update(update)])
        .await
        .unwrap();
}

/// Returns an update that changes nothing.
async fn current_update(
    client: &mut ControlClient<Channel>,
    service: &str,
) -> control::UpdateServiceRequest {
    let request = control::GetServiceRequest { service: service.into(), stale: false };
    let service = client.get_service(request).await.unwrap().into_inner().service.unwrap();
    let (id, version, spec) = (service.id, service.version, service.spec);
    control::UpdateServiceRequest { id, version, spec, keep_tag: true, ..Default::default() }
}

/// Returns the responses and errors of all reads, for both stacks, as text.
async fn read_everything(client: &mut ControlClient<Channel>) -> String {
    let mut all = Vec::new();
    macro_rules! read {
        ($call:ident, $request:ident { $($field:ident: $value:expr),* }) => {{
            #[allow(clippy::needless_update, reason = "some requests have no further fields")]
            let request = control::$request { $($field: $value,)* ..Default::default() };
            all.push(format!("{:?}", client.$call(request).await));
        }};
    }
    read!(list_services, ListServicesRequest {});
    read!(list_tasks, ListTasksRequest {});
    read!(list_tasks, ListTasksRequest { node: "worker-1".into() });
    read!(list_queued_changes, ListQueuedChangesRequest {});
    read!(list_routes, ListRoutesRequest {});
    read!(list_networks, ListNetworksRequest {});
    read!(list_volumes, ListVolumesRequest {});
    read!(list_files, ListFilesRequest { kind: types::FileKind::Config.into() });
    read!(list_nodes, ListNodesRequest {});
    read!(list_warnings, ListWarningsRequest {});
    read!(list_alerts, ListAlertsRequest { instant: true });
    read!(list_proposals, ListProposalsRequest {});
    read!(get_cluster, GetClusterRequest {});
    read!(get_node, GetNodeRequest { node: "worker-1".into() });
    read!(explain, ExplainRequest { object: "worker-1".into() });
    for (number, stack) in [(1, "shop"), (2, "blog")] {
        let service = || format!("{stack}_web");
        read!(get_service, GetServiceRequest { service: service() });
        read!(list_revisions, ListRevisionsRequest { service: service() });
        read!(list_tasks, ListTasksRequest { service: service() });
        read!(list_routes, ListRoutesRequest { service: service() });
        read!(get_history, GetHistoryRequest { service: service() });
        read!(explain, ExplainRequest { object: service() });
        read!(get_proposal, GetProposalRequest { number: number });
    }
    for stack in ["shop", "blog"] {
        let request = control::ReadConfigRequest { name: format!("{stack}_conf"), version: 0 };
        let content =
            client.read_config(request).await.map(|response| response.into_inner().content);
        all.push(format!("{:?}", content.map(String::from_utf8)));
        let request = control::WatchServiceRequest { service: format!("{stack}_web") };
        if let Ok(stream) = client.watch_service(request).await {
            all.push(format!("{:?}", stream.into_inner().message().await));
        }
    }
    let events = Some(control::EventQuery::default());
    let watch =
        control::WatchRequest { events, objects: true, revisions: true, ..Default::default() };
    let mut stream = client.watch(watch).await.unwrap().into_inner();
    while let Some(response) = stream.message().await.unwrap() {
        all.push(format!("{response:?}"));
    }
    all.join("\n")
}

#[tokio::test]
async fn responses_contain_neither_other_stacks_nor_masked_values() {
    const MARKERS: [&str; 4] = ["shoptext", "shopvalue", "blogtext", "blogvalue"];
    let cluster = TestCluster::new().await;
    let worker = cluster.join_worker("worker-1").await;
    let _session = worker.connect(&cluster.managers[0]).await;
    create_stack(&cluster, "shop", MARKERS[0], MARKERS[1]).await;
    create_stack(&cluster, "blog", MARKERS[2], MARKERS[3]).await;
    let users = [
        (cluster.control(0), [true; 4]),
        (connect_as(&cluster, "deployer", &["shop"]).await, [true, true, false, false]),
        (connect_as(&cluster, "operator", &["shop"]).await, [true, false, false, false]),
        (connect_as(&cluster, "viewer", &[]).await, [true, false, true, false]),
    ];
    for (number, (mut client, expected)) in users.into_iter().enumerate() {
        let text = read_everything(&mut client).await;
        for (marker, is_visible) in MARKERS.into_iter().zip(expected) {
            let line = text.lines().find(|line| line.contains(marker));
            assert_eq!(line.is_some(), is_visible, "user {number}, {marker}: {line:?}");
        }
    }
}

#[tokio::test]
async fn operator_scales_with_masked_values_and_changes_nothing_else() {
    let cluster = TestCluster::new().await;
    create_stack(&cluster, "shop", "text", "hidden").await;
    let mut operator = connect_as(&cluster, "operator", &["shop"]).await;
    let mut scale = current_update(&mut operator, "shop_web").await;
    scale.spec.as_mut().unwrap().replicas = 3;
    let mut with_argument = scale.clone();
    container(with_argument.spec.as_mut().unwrap()).args.push("--debug".into());
    let (code, message) = expect_error(operator.update_service(with_argument).await);
    assert_eq!(code, Code::NotPermitted);
    assert!(message.contains("clusterctl user update operator-shop --role deployer"), "{message}");

    operator.update_service(scale).await.unwrap();
    let mut stored = current_update(&mut cluster.control(0), "shop_web").await.spec.unwrap();
    assert_eq!(stored.replicas, 3);
    assert_eq!(container(&mut stored).env, ["PASSWORD=hidden", "SECOND=hidden"]);

    let demote = control::UpdateUserRequest {
        name: "operator-shop".into(),
        role: "viewer".into(),
        ..Default::default()
    };
    cluster.control(0).update_user(demote).await.unwrap();
    crate::harness::eventually("the new role to apply", async || {
        let status =
            operator.update_service(control::UpdateServiceRequest::default()).await.err()?;
        (code_of(&status) == Some(Code::NotPermitted)).then_some(())
    })
    .await;
}
