//! Tests that a proposer changes nothing alone, and that an approval does only the changes that were shown.

use std::collections::BTreeMap;

use cluster_pb::control::v1 as control;
use cluster_pb::control::v1::control_client::ControlClient;
use cluster_pb::control::v1::decide_proposal_request::Decision;
use cluster_pb::control::v1::forecast_request::Change;
use cluster_pb::types::v1 as types;
use cluster_wire::Code;
use cluster_wire::error::code_of;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tonic::Status;
use tonic::transport::Channel;

use super::{connect_as, container, create_stack, current_update, stack_labels};
use crate::harness::{TestCluster, eventually, spec};

type Client = ControlClient<Channel>;

async fn propose_set(
    client: &mut Client,
    changes: control::ChangeSet,
) -> Result<Option<u64>, Status> {
    let request =
        control::CreateProposalRequest { changes: Some(changes), reason: "a test".into() };
    Ok(client.create_proposal(request).await?.into_inner().proposal.map(|proposal| proposal.number))
}

/// Returns the proposal's number, or `None` if the changes have no effect.
pub async fn propose(client: &mut Client, changes: Vec<Change>) -> Result<Option<u64>, Status> {
    let changes = changes
        .into_iter()
        .map(|change| control::ForecastRequest { change: Some(change), then: Vec::new() });
    propose_set(client, control::ChangeSet { changes: changes.collect(), ..Default::default() })
        .await
}

async fn show(client: &mut Client, number: u64) -> control::GetProposalResponse {
    client.get_proposal(control::GetProposalRequest { number }).await.unwrap().into_inner()
}

async fn decide(
    client: &mut Client,
    number: u64,
    decision: Decision,
    accepted: &[String],
) -> Result<(), Status> {
    let request = control::DecideProposalRequest {
        number,
        decision: decision.into(),
        accepted_disruptions: accepted.to_vec(),
    };
    client.decide_proposal(request).await.map(drop)
}

fn create(name: &str, edit: impl FnOnce(&mut control::CreateServiceRequest)) -> Change {
    let spec = Some(types::ServiceSpec { labels: stack_labels("shop"), ..spec(name, 1, 0) });
    let mut request = control::CreateServiceRequest { spec, keep_tag: true, ..Default::default() };
    edit(&mut request);
    Change::Create(request)
}

fn config(content: &str) -> control::CreateFileRequest {
    control::CreateFileRequest {
        kind: types::FileKind::Config.into(),
        name: "shop_conf".into(),
        content: content.into(),
        ..Default::default()
    }
}

/// Returns the stored objects as text, without the fields that change by themselves. The keys are the names that the
/// differences of a proposal use.
async fn stored_objects(admin: &mut Client) -> BTreeMap<String, String> {
    let mut objects = BTreeMap::new();
    let services = admin.list_services(control::ListServicesRequest::default()).await.unwrap();
    for service in services.into_inner().services {
        let spec = service.spec.unwrap();
        objects.insert(format!("service {}", spec.name), format!("{spec:?} {:?}", service.routing));
    }
    let files = control::ListFilesRequest { kind: types::FileKind::Config.into(), stale: false };
    for file in admin.list_files(files).await.unwrap().into_inner().files {
        objects.insert(format!("config {}", file.name), format!("{file:?}"));
    }
    let volumes = admin.list_volumes(control::ListVolumesRequest::default()).await.unwrap();
    objects.insert("volumes".into(), format!("{:?}", volumes.into_inner().volumes));
    let networks = admin.list_networks(control::ListNetworksRequest::default()).await.unwrap();
    let networks = networks.into_inner().networks.into_iter().map(|network| network.name);
    objects.insert("networks".into(), networks.collect());
    objects
}

/// Sends a random request as the proposer. Returns the number of the proposal that it created, if any.
async fn send_random_request(
    proposer: &mut Client,
    random: &mut StdRng,
    newest: u64,
) -> Option<u64> {
    let mut update = current_update(proposer, "shop_web").await;
    update.spec.as_mut().unwrap().replicas = random.random_range(0..4);
    let remove = control::RemoveServiceRequest { service: "shop_new".into(), version: None };
    let roll_back =
        control::RollBackServiceRequest { id: update.id.clone(), version: update.version, to: 0 };
    let kinds = [
        Change::Update(update.clone()),
        Change::Remove(remove),
        Change::RollBack(roll_back),
        create("shop_new", |_| ()),
    ];
    let changes = (0..random.random_range(1..4))
        .map(|_| kinds[random.random_range(0..kinds.len())].clone())
        .collect();
    let number = random.random_range(newest.max(10) - 9..=newest);
    let result = match random.random_range(0..7) {
        0 | 1 => propose(proposer, changes).await,
        2 => {
            let files = vec![config(&format!("content {}", random.random_range(0..3)))];
            propose_set(proposer, control::ChangeSet { files, ..Default::default() }).await
        }
        3 | 4 => decide(proposer, number, Decision::Withdraw, &[]).await.map(|()| None),
        5 => Err(decide(proposer, number, Decision::Approve, &[]).await.unwrap_err()),
        _ => Err(proposer.update_service(update).await.unwrap_err()),
    };
    result.ok().flatten()
}

#[tokio::test]
async fn random_series_of_a_proposer_change_only_what_an_approver_saw() {
    let cluster = TestCluster::new().await;
    create_stack(&cluster, "shop", "text", "value").await;
    let (mut admin, mut proposer) =
        (cluster.control(0), connect_as(&cluster, "proposer", &[]).await);
    let (mut random, mut newest) = (StdRng::seed_from_u64(1), 1);
    let (mut before, mut approved) = (stored_objects(&mut admin).await, 0);
    for _ in 0..1_000 {
        for _ in 0..random.random_range(1..4) {
            newest = Box::pin(send_random_request(&mut proposer, &mut random, newest))
                .await
                .unwrap_or(newest);
        }
        assert_eq!(stored_objects(&mut admin).await, before);

        // The proposal may be missing, closed, or outdated by an earlier approval.
        let number = random.random_range(newest.max(4) - 3..=newest);
        let Ok(preview) = admin.get_proposal(control::GetProposalRequest { number }).await else {
            continue;
        };
        let preview = preview.into_inner();
        let is_approved =
            decide(&mut admin, number, Decision::Approve, &preview.disruptions).await.is_ok();
        let after = stored_objects(&mut admin).await;
        for object in before
            .keys()
            .chain(after.keys())
            .filter(|object| before.get(*object) != after.get(*object))
        {
            let is_in_preview =
                preview.differences.iter().any(|difference| difference.object == *object);
            assert!(is_approved && is_in_preview, "{object} has changed: {preview:?}");
        }
        approved += u32::from(after != before);
        before = after;
    }
    assert!(approved > 50, "only {approved} proposals were carried out");
}

#[tokio::test]
async fn approval_is_bound_to_the_shown_disruptions_and_survives_a_failover() {
    let mut cluster = TestCluster::with_managers(3).await;
    create_stack(&cluster, "shop", "text", "value").await;
    let mut proposer = connect_as(&cluster, "proposer", &["shop"]).await;
    let mut scale = current_update(&mut proposer, "shop_web").await;
    scale.spec.as_mut().unwrap().replicas = 3;
    let changes = [Change::Update(scale), create("shop_new", |_| ())]
        .map(|change| control::ForecastRequest { change: Some(change), then: Vec::new() });
    let set = control::ChangeSet {
        files: vec![config("new")],
        changes: changes.into(),
        ..Default::default()
    };
    let number = propose_set(&mut proposer, set).await.unwrap().unwrap();

    let leader = cluster.leader(0).await.unwrap();
    let mut admin = cluster.control((leader + 1) % 3);
    let (before, shown) = (stored_objects(&mut admin).await, show(&mut admin, number).await);
    assert!(shown.disruptions.contains(&"shop_new.1 waits for a node".to_owned()), "{shown:?}");
    let refusal =
        decide(&mut admin, number, Decision::Approve, &shown.disruptions[1..]).await.unwrap_err();
    assert_eq!(code_of(&refusal), Some(Code::VersionMoved));
    assert_eq!(stored_objects(&mut admin).await, before);

    let (mut approver, accepted) = (admin.clone(), shown.disruptions.clone());
    let interrupted =
        tokio::spawn(
            async move { decide(&mut approver, number, Decision::Approve, &accepted).await },
        );
    tokio::task::yield_now().await;
    cluster.managers[leader].kill();
    drop(interrupted.await.unwrap());
    eventually("the approval", async || {
        drop(decide(&mut admin, number, Decision::Approve, &shown.disruptions).await);
        let shown =
            admin.get_proposal(control::GetProposalRequest { number }).await.ok()?.into_inner();
        (shown.proposal?.status == "approved").then_some(())
    })
    .await;
    assert_eq!(current_update(&mut admin, "shop_web").await.spec.unwrap().replicas, 3);
    current_update(&mut admin, "shop_new").await;
    let read = control::ReadConfigRequest { name: "shop_conf".into(), version: 2 };
    assert_eq!(admin.read_config(read).await.unwrap().into_inner().content, b"new");
}

#[tokio::test]
async fn proposal_hides_nothing_from_its_approver() {
    let cluster = TestCluster::new().await;
    create_stack(&cluster, "shop", "text", "value").await;
    let (mut admin, mut proposer) =
        (cluster.control(0), connect_as(&cluster, "proposer", &["shop"]).await);

    // The second step would be skipped at the approval, because the config already has its content.
    let twice = control::ChangeSet {
        files: vec![config("harmful"), config("value")],
        ..Default::default()
    };
    assert_eq!(
        code_of(&propose_set(&mut proposer, twice).await.unwrap_err()),
        Some(Code::InvalidField)
    );

    let long = control::ChangeSet {
        files: vec![config(&format!("{}harmful", "a\n".repeat(500)))],
        ..Default::default()
    };
    let number = propose_set(&mut proposer, long).await.unwrap().unwrap();
    assert!(
        show(&mut admin, number)
            .await
            .differences
            .iter()
            .any(|difference| difference.to == "harmful")
    );

    // The first service is queued, so the second one creates the volume, although the trial ignores its options.
    let mount = |request: &mut control::CreateServiceRequest, options: &[(&str, &str)]| {
        let options = options.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect();
        container(request.spec.as_mut().unwrap()).mounts = vec![types::Mount {
            kind: types::mount::Kind::Volume.into(),
            source: "shop_x".into(),
            target: "/x".into(),
            volume: Some(types::VolumeSpec {
                labels: stack_labels("shop"),
                options,
                ..Default::default()
            }),
            ..Default::default()
        }];
    };
    let queued = create("shop_a", |request| {
        let condition = control::dependency::Condition::Healthy.into();
        request.after = vec![control::Dependency {
            service: "shop_web".into(),
            condition,
            ..Default::default()
        }];
        mount(request, &[]);
    });
    let binding = create("shop_b", |request| {
        mount(request, &[("type", "none"), ("o", "bind"), ("device", "/")])
    });
    let number = propose(&mut proposer, vec![queued, binding]).await.unwrap().unwrap();
    let shown = show(&mut admin, number).await;
    assert!(
        shown.differences.iter().any(|difference| difference.field == "waits for"),
        "{shown:?}"
    );
    decide(&mut admin, number, Decision::Approve, &shown.disruptions).await.unwrap();
    let volumes = admin
        .list_volumes(control::ListVolumesRequest::default())
        .await
        .unwrap()
        .into_inner()
        .volumes;
    let volume = volumes.into_iter().find(|volume| volume.name == "shop_x").unwrap();
    assert!(volume.spec.unwrap().options.is_empty());
}
