//! Runs a real manager for `cargo xtask bench check`, which counts the instructions of its lists, writes and loops.
//!
//! The manager has one thread, the simulation's clock and randomness, and connections in memory, so counts are repeatable.
//! Cachegrind prints the count so far at each call of [`end_case`], and the line printed there names it.

#[path = "manager/cluster.rs"]
mod cluster;
#[path = "manager/loopback.rs"]
mod loopback;
#[path = "manager/sessions.rs"]
mod sessions;

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use cluster_model::rights::{Allowance, Rights, UserRole, check_command};
use cluster_model::spec::STACK_NAME_LABEL;
use cluster_model::{Command, ServiceId, ServiceSpec, State};
use cluster_pb::control::v1 as pb;
use cluster_pb::types::v1::FileKind;
use cluster_sim::os;
use nix::sys::wait::waitpid;
use nix::unistd::{ForkResult, fork};
use tokio::time::sleep;

use cluster::{BenchCluster, INITIAL_NODES};

/// Time to leave the manager idle: the longest period of any loop that visits all objects.
const IDLE_TIME: Duration = Duration::from_secs(60);

fn main() -> Result<()> {
    let services = std::env::args().nth(1).and_then(|count| count.parse().ok());
    let services = services.context("usage: cluster-manager-counts SERVICES")?;
    let directory = tempfile::tempdir()?;
    cluster_planner::checks::disable();
    os::start_simulation(1);
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build()?;
    let cases = Box::pin(async {
        run(Box::pin(BenchCluster::start(directory.path())).await?, services).await
    });
    os::with_host_clock(0, || runtime.block_on(cases))
}

/// Cachegrind reports only when a process exits, so this forks a child, which inherits the count and exits at once.
/// Callgrind could report at a function call, but it is many times slower on this program.
#[expect(unsafe_code, reason = "there is no safe way to fork")]
fn end_case(name: &str) {
    println!("{name}");
    // SAFETY: The child only calls `_exit`, which is async-signal-safe.
    match unsafe { fork() }.expect("failed to fork") {
        // SAFETY: `_exit` has no preconditions.
        ForkResult::Child => unsafe { nix::libc::_exit(0) },
        ForkResult::Parent { child } => waitpid(child, None).expect("failed to wait for the child"),
    };
}

async fn run(mut cluster: BenchCluster, services: u64) -> Result<()> {
    end_case("setup");
    sleep(IDLE_TIME).await;
    end_case("empty-leader");
    cluster.add_nodes_and_settings(0..INITIAL_NODES).await?;
    end_case("setup");
    for number in 0..services {
        cluster.create_files(number).await?;
    }
    end_case("CreateFile");
    for number in 0..services {
        cluster.create_service(number, None).await?;
    }
    end_case("CreateService");
    for number in 0..services {
        let request = pb::UpdateFileRequest {
            kind: FileKind::Secret.into(),
            name: cluster::name(number),
            content: b"rotated".into(),
            keep_services: true,
        };
        cluster.control.update_file(request).await?;
    }
    end_case("UpdateFile");
    cluster.run_tasks(services).await?;
    cluster.add_nodes_and_settings(INITIAL_NODES..services / 10).await?;
    for number in 0..services / 10 {
        cluster.create_service(services + number, Some(number)).await?;
    }
    sleep(Duration::from_secs(1)).await;
    end_case("setup");
    sleep(IDLE_TIME).await;
    end_case("leader-loops");
    measure_lists(&mut cluster, usize::try_from(services)?).await?;
    Box::pin(measure_backups_and_sessions(&mut cluster, usize::try_from(services)?)).await?;
    // Like `stack rm`, this empties the queue first.
    for service in (services..services + services / 10).map(cluster::name) {
        cluster.control.remove_service(pb::RemoveServiceRequest { service, version: None }).await?;
    }
    end_case("setup");
    for number in 0..services {
        let request = pb::RemoveServiceRequest { service: cluster::name(number), version: None };
        cluster.control.remove_service(request).await?;
    }
    end_case("RemoveService");
    Box::pin(measure_branches(&mut cluster)).await?;
    measure_rights_check(services)
}

/// This comes last, because the commands of admins are checked while a branch exists.
async fn measure_branches(cluster: &mut BenchCluster) -> Result<()> {
    let policy = cluster_model::branch::BranchPolicy::new("preview.test");
    let (stack, policy) = ("origin".to_owned(), Some(cluster_wire::branch::policy_to_pb(&policy)));
    let branch =
        pb::DeployBranchRequest { origin: stack.clone(), name: "a".into(), ..Default::default() };
    cluster.control.set_branch_policy(pb::SetBranchPolicyRequest { stack, policy }).await?;
    cluster.control.deploy_branch(branch).await?;
    end_case("setup");
    let listed = cluster.control.list_branches(pb::ListBranchesRequest::default()).await?;
    ensure!(listed.get_ref().branches.len() == 1, "ListBranches lacks the branch");
    end_case("ListBranches");
    Ok(())
}

/// Checks a deployer's creation of a service, in a stack that has all the services.
fn measure_rights_check(services: u64) -> Result<()> {
    let create = |number| {
        let labels = [(STACK_NAME_LABEL.to_owned(), "shop".to_owned())].into();
        let mut spec =
            ServiceSpec { name: format!("shop_{number}"), labels, ..ServiceSpec::default() };
        spec.task.container.image = "web:1".into();
        Command::create_service(ServiceId(number), spec.into(), 1)
    };
    let mut state = State::default();
    for number in 1..=services {
        cluster_model::apply(&mut state, number, &create(number)).reply?;
    }
    let allowed = [Allowance::Network("default".into())].into();
    let (rights, command) = (
        Rights {
            stacks: ["shop".to_owned()].into(),
            allowed,
            ..Rights::unlimited(UserRole::Deployer)
        },
        create(0),
    );
    end_case("setup");
    ensure!(check_command(&state, &rights, &command).is_empty(), "the deployer was refused");
    end_case("rights-check");
    Ok(())
}

async fn measure_backups_and_sessions(cluster: &mut BenchCluster, services: usize) -> Result<()> {
    cluster.add_backups().await?;
    end_case("setup");
    sleep(IDLE_TIME).await;
    end_case("backup-loops");
    // Opening is not counted, because each worker receives the endpoints of all services.
    let mut sessions = sessions::open(cluster, services)?;
    sleep(Duration::from_secs(5)).await;
    end_case("setup");
    sleep(IDLE_TIME).await;
    end_case("session-loops");
    let dispatch = cluster.manager.context().dispatch.clone();
    for _ in 0..100 {
        dispatch.sessions.wake_all();
        sleep(Duration::from_millis(1)).await;
    }
    end_case("session-wakes");
    sessions.try_join_next().transpose()?.transpose()?;
    ensure!(dispatch.sessions.count() == sessions.len(), "some nodes have no session");
    let request = pb::ListBackupsRequest { volume: cluster::name(0), part: "1".into() };
    let listed = cluster.control.list_backups(request).await?.into_inner().backups.len();
    ensure!(listed == services, "ListBackups returned {listed} objects");
    end_case("ListBackups");
    sessions.shutdown().await;
    sleep(Duration::from_secs(1)).await;
    Ok(())
}

async fn measure_lists(cluster: &mut BenchCluster, services: usize) -> Result<()> {
    // An empty list would pass the check at any size, so each list has a minimum length.
    macro_rules! count {
        ($case:literal, $rpc:ident($request:expr).$list:ident >= $least:expr) => {
            let length = cluster.control.$rpc($request).await.context($case)?.get_ref().$list.len();
            ensure!(length >= $least, "{} returned only {length} objects", $case);
            end_case($case);
        };
    }
    let (tenth, page) = (services / 10, services.min(1000));
    let files = |kind: FileKind| pb::ListFilesRequest { kind: kind.into(), stale: false };
    let volumes = pb::ListVolumesRequest { measured: true, ..Default::default() };
    let revisions = pb::ListRevisionsRequest { service: cluster::name(0), stale: false };
    count!("ListServices", list_services(pb::ListServicesRequest::default()).services >= page);
    count!("ListTasks", list_tasks(pb::ListTasksRequest::default()).tasks >= page);
    count!("ListRoutes", list_routes(pb::ListRoutesRequest::default()).routes >= page);
    count!("ListFiles", list_files(files(FileKind::Secret)).files >= services);
    count!("ListFiles-configs", list_files(files(FileKind::Config)).files >= services);
    count!("ListVolumes", list_volumes(volumes).volumes >= services);
    count!("ListNodes", list_nodes(pb::ListNodesRequest::default()).nodes >= tenth);
    count!("ListImages", list_images(pb::ListImagesRequest::default()).nodes >= tenth);
    let layers = pb::ListMissingLayersRequest { diff_ids: vec![format!("sha256:{:064}", 0)] };
    count!("ListMissingLayers", list_missing_layers(layers).diff_ids >= 1);
    count!("ListNetworks", list_networks(pb::ListNetworksRequest::default()).networks >= tenth);
    count!(
        "ListQueuedChanges",
        list_queued_changes(pb::ListQueuedChangesRequest::default()).changes >= tenth
    );
    count!("ListLogins", list_logins(pb::ListLoginsRequest::default()).logins >= tenth);
    count!("ListUsers", list_users(pb::ListUsersRequest::default()).users >= tenth);
    count!("ListLogTargets", list_log_targets(pb::ListLogTargetsRequest::default()).targets >= 1);
    count!("ListAlerts", list_alerts(pb::ListAlertsRequest::default()).targets >= 1);
    count!("ListRevisions", list_revisions(revisions).revisions >= 1);
    count!("ListManagers", list_managers(pb::ListManagersRequest::default()).managers >= 1);
    count!("GetCluster", get_cluster(pb::GetClusterRequest::default()).managers >= 1);
    count!("GetUsage", get_usage(pb::GetUsageRequest::default()).services >= services);
    count!("GetHistory", get_history(pb::GetHistoryRequest::default()).points >= 1);
    let remove = pb::RemoveServiceRequest { service: cluster::name(0), version: None };
    let change = pb::ForecastRequest {
        change: Some(pb::forecast_request::Change::Remove(remove)),
        then: Vec::new(),
    };
    let changes = Some(pb::ChangeSet { changes: vec![change], ..Default::default() });
    cluster
        .control
        .create_proposal(pb::CreateProposalRequest { changes, reason: "unused".into() })
        .await?;
    end_case("CreateProposal");
    count!("ListProposals", list_proposals(pb::ListProposalsRequest::default()).proposals >= 1);
    cluster.control.list_warnings(pb::ListWarningsRequest::default()).await?;
    end_case("ListWarnings");
    let metrics = cluster_manager::metrics::render(cluster.manager.context()).await;
    ensure!(metrics.lines().count() > services, "the metrics lack the services");
    end_case("metrics");
    Ok(())
}
