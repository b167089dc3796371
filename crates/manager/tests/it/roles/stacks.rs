//! Tests of the rights that follow a stack: its allowances, its networks, its masked revisions and its Compose files.

use cluster_model::network::UNENCRYPTED_ROUTES_LABEL;
use cluster_pb::control::v1 as control;
use cluster_pb::control::v1::forecast_request::Change;
use cluster_wire::Code;

use super::{connect_as, container, create_stack, current_update, stack_labels};
use crate::harness::{TestCluster, expect_error};

fn source(stack: &str, text: &str) -> Option<control::StackSource> {
    let files = vec![control::stack_source::File {
        name: "compose.yaml".into(),
        text: text.into(),
        included: false,
    }];
    Some(control::StackSource { stack: stack.into(), files, ..Default::default() })
}

#[tokio::test]
async fn removed_stack_takes_its_allowances_along() {
    let cluster = TestCluster::new().await;
    create_stack(&cluster, "shop", "shop", "value").await;
    create_stack(&cluster, "wiki", "wiki", "value").await;
    connect_as(&cluster, "deployer", &["shop", "wiki"]).await;
    let update =
        control::UpdateUserRequest { name: "deployer-shop-wiki".into(), ..Default::default() };
    let grant = control::UpdateUserRequest {
        allow_current: true,
        add_allow: vec!["port=5432".into()],
        ..update.clone()
    };
    cluster.control(0).update_user(grant).await.unwrap();
    let remove = control::UpdateUserRequest { remove_stacks: vec!["wiki".into()], ..update };
    let response = cluster.control(0).update_user(remove).await.unwrap().into_inner();
    assert_eq!(
        response.rights.unwrap().allow,
        ["route=shop.internal", "port=5432", "network=default"]
    );
    let [withdrawn, unused] = &response.warnings[..] else { panic!("{:?}", response.warnings) };
    assert!(withdrawn.ends_with(": route=wiki.internal"), "{withdrawn}");
    assert!(unused.contains("--allow-rm port=5432`"), "{unused}");
}

#[tokio::test]
async fn operator_learns_which_variables_have_changed() {
    let cluster = TestCluster::new().await;
    create_stack(&cluster, "shop", "text", "old").await;
    let mut update = current_update(&mut cluster.control(0), "shop_web").await;
    container(update.spec.as_mut().unwrap()).env[0] = "PASSWORD=new".into();
    cluster.control(0).update_service(update).await.unwrap();
    let request = control::ListRevisionsRequest { service: "shop_web".into(), stale: false };
    let response = connect_as(&cluster, "operator", &[]).await.list_revisions(request).await;
    let revisions = response.unwrap().into_inner().revisions;
    let differences =
        cluster_client::describe::diff::revision_differences(&revisions[1], &revisions[0]);
    let rows = cluster_client::describe::diff::table_rows(differences.unwrap());
    assert_eq!(rows, [["container.env.PASSWORD", "***", "***"]]);
}

#[tokio::test]
async fn refusals_name_the_action_and_a_role_that_may_do_it() {
    let cluster = TestCluster::new().await;
    let change =
        control::UpdateIngressSettingsRequest { proxy_protocol: Some(true), ..Default::default() };
    let mut operator = connect_as(&cluster, "operator", &[]).await;
    let (_, message) = expect_error(operator.update_ingress_settings(change).await);
    assert!(
        message.ends_with("changing the settings for routes needs the role admin"),
        "{message}"
    );
    let (_, message) =
        expect_error(operator.list_users(control::ListUsersRequest::default()).await);
    assert!(message.ends_with("listing users needs the role admin"), "{message}");

    let mut labels = stack_labels("shop");
    labels.insert(UNENCRYPTED_ROUTES_LABEL.into(), "true".into());
    let network = control::CreateNetworkRequest {
        name: "shop_open".into(),
        labels,
        encrypted: Some(false),
        ..Default::default()
    };
    let (code, message) = expect_error(
        connect_as(&cluster, "deployer", &["shop"]).await.create_network(network).await,
    );
    assert!(code == Code::NotPermitted && message.contains(UNENCRYPTED_ROUTES_LABEL), "{message}");
}

#[tokio::test]
async fn proposer_uploads_only_built_images() {
    let cluster = TestCluster::new().await;
    for (role, built, is_allowed) in
        [("proposer", true, true), ("operator", false, false), ("viewer", true, false)]
    {
        let upload =
            control::LoadImagesRequest { built, chunk: vec![0; 512], ..Default::default() };
        let result =
            connect_as(&cluster, role, &[]).await.load_images(tokio_stream::once(upload)).await;
        assert_eq!(result.is_ok(), is_allowed, "{role}: {result:?}");
    }
}

#[tokio::test]
async fn compose_files_need_the_right_to_read_values() {
    let cluster = TestCluster::new().await;
    for stack in ["shop", "blog"] {
        create_stack(&cluster, stack, stack, "value").await;
        let request = control::RecordDeployRequest {
            source: source(stack, "PASSWORD: hunter2"),
            ..Default::default()
        };
        cluster.control(0).record_deploy(request).await.unwrap();
    }
    let read =
        |stack: &str| control::ReadStackSourceRequest { stack: stack.into(), ..Default::default() };
    let get = |stack: &str| control::GetStackRequest { stack: stack.into(), stale: false };
    let mut deployer = connect_as(&cluster, "deployer", &["shop"]).await;
    assert!(
        format!("{:?}", deployer.read_stack_source(read("shop")).await.unwrap())
            .contains("hunter2")
    );
    assert_eq!(expect_error(deployer.read_stack_source(read("blog")).await).0, Code::NotFound);
    assert_eq!(deployer.get_stack(get("blog")).await.unwrap().into_inner().deploys, []);
    let overwrite =
        control::RecordDeployRequest { source: source("blog", "planted"), ..Default::default() };
    assert_eq!(expect_error(deployer.record_deploy(overwrite).await).0, Code::NotPermitted);

    let mut update = current_update(&mut cluster.control(0), "shop_web").await;
    container(update.spec.as_mut().unwrap()).env[0] = "PASSWORD=hunter2".into();
    cluster.control(0).update_service(update).await.unwrap();
    let mut operator = connect_as(&cluster, "operator", &[]).await;
    assert_eq!(expect_error(operator.read_stack_source(read("shop")).await).0, Code::NotPermitted);
    // A deploy that fails before it reaches the service leaves its drift.
    let failed = control::RecordDeployRequest {
        source: source("shop", "next"),
        unsent_services: vec!["shop_web".into()],
    };
    cluster.control(0).record_deploy(failed).await.unwrap();
    let stack = operator.get_stack(get("shop")).await.unwrap().into_inner();
    assert!(stack.deploys.len() == 2 && !format!("{stack:?}").contains("hunter2"), "{stack:?}");
    assert_eq!(
        (stack.drift[0].service.as_str(), &stack.drift[0].fields[..]),
        ("shop_web", &["env.PASSWORD".to_owned()][..])
    );
}

#[tokio::test]
async fn proposed_files_are_stored_only_by_the_approval() {
    let cluster = TestCluster::new().await;
    create_stack(&cluster, "shop", "text", "value").await;
    let (mut admin, mut proposer) =
        (cluster.control(0), connect_as(&cluster, "proposer", &[]).await);
    let mut update = current_update(&mut proposer, "shop_web").await;
    update.spec.as_mut().unwrap().replicas = 0;
    let changes =
        vec![control::ForecastRequest { change: Some(Change::Update(update)), then: Vec::new() }];
    let changes = Some(control::ChangeSet {
        changes,
        source: source("shop", "proposed"),
        ..Default::default()
    });
    let created = proposer
        .create_proposal(control::CreateProposalRequest { changes, reason: "a release".into() })
        .await;
    let number = created.unwrap().into_inner().proposal.unwrap().number;
    let read = control::ReadStackSourceRequest { stack: "shop".into(), ..Default::default() };
    assert_eq!(expect_error(admin.read_stack_source(read.clone()).await).0, Code::NotFound);
    let shown =
        admin.get_proposal(control::GetProposalRequest { number }).await.unwrap().into_inner();
    let decision = control::decide_proposal_request::Decision::Approve.into();
    admin
        .decide_proposal(control::DecideProposalRequest {
            number,
            decision,
            accepted_disruptions: shown.disruptions,
        })
        .await
        .unwrap();
    let deploy = admin.read_stack_source(read).await.unwrap().into_inner().deploy.unwrap();
    assert_eq!(
        (deploy.proposed_by.as_str(), deploy.source),
        ("proposer", source("shop", "proposed"))
    );
}

#[tokio::test]
async fn lower_roles_and_other_stacks_cannot_download_a_backup() {
    let cluster = TestCluster::new().await;
    create_stack(&cluster, "shop", "text", "value").await;
    let volume = control::CreateVolumeRequest {
        name: "shop_files".into(),
        spec: Some(cluster_pb::types::v1::VolumeSpec {
            labels: stack_labels("shop"),
            ..Default::default()
        }),
        ..Default::default()
    };
    cluster.control(0).create_volume(volume).await.unwrap();
    let target = control::UpdateDataSettingsRequest {
        backup_to: Some("/dev/null/backups".into()),
        ..Default::default()
    };
    cluster.control(0).update_data_settings(target).await.unwrap();
    for (role, stack, expected) in [
        ("viewer", "shop", Code::NotPermitted),
        ("operator", "shop", Code::NotPermitted),
        ("deployer", "blog", Code::NotFound),
    ] {
        let backup = Some(control::BackupDownload {
            volume: "shop_files".into(),
            id: "0".repeat(8),
            ..Default::default()
        });
        let start =
            control::exec_request::Item::Start(control::ExecStart { backup, ..Default::default() });
        let request = tokio_stream::once(control::ExecRequest { item: Some(start) });
        let (code, message) =
            expect_error(connect_as(&cluster, role, &[stack]).await.exec(request).await);
        assert_eq!(code, expected, "{role}: {message}");
    }
}
