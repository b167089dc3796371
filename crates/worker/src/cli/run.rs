//! `cluster-worker` itself: checks, first join, the machine's parts, signals.

use std::collections::BTreeMap;
use std::fs;
use std::net::{IpAddr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use cluster_daemon::{
    DataDirLock, Failure, OnError, Scope, build_info, memory, panics, systemd, telemetry,
};
use cluster_identity::net::Net;
use cluster_identity::{Identity, KeyAndCsr, TlsIdentity};
use cluster_image::{ImageStore, RegistryOptions};
use cluster_model::validate;
use cluster_runtime::embedded::cdi_folders;
use cluster_runtime::{EmbeddedConfig, EmbeddedRuntime};
use cluster_volume::replication::Copies;
use cluster_volume::replication::protocol::MeshDialer;
use cluster_volume::replication::protocol::btrfs::SendStreams;
use cluster_volume::transfer::sender::Rsync;
use tokio::sync::watch;

use super::shutdown::extend_stop_timeout;
use super::stop_request::{StopRequest, StopRequests};
use super::{RunArgs, address, network, resources};
use crate::contact::SessionState;
use crate::images::socket::Listening;
use crate::images::{Logins, StoredImages, keep_room};
use crate::managers::join;
use crate::managers::member::Member;
use crate::managers::pulse::Pulse;
use crate::managers::session::Removed;
use crate::node::Parts;
use crate::node::data_dir::DataDir;
use crate::node::describe;
use crate::node::{disk, panic_notice};
use crate::worker::{self, Setup, Worker};
use crate::{ingress, traffic, volumes};

/// Little is computed here; more threads would only cost memory.
const THREADS: usize = 2;
const BLOCKING_THREADS: usize = 16;
const STACK_BYTES: usize = 1 << 20;
/// How long open log streams and the like may take to end.
const DRAIN_MAX: Duration = Duration::from_secs(3);
/// A loop of sessions that did not go round for so long is stuck: each of its steps is bounded by less.
const STUCK_AFTER: Duration = Duration::from_secs(20);

pub(super) fn worker(args: RunArgs) -> anyhow::Result<()> {
    telemetry::init(args.log_format, "info")?;
    panics::record_in(&args.data_dir, "worker");
    memory::keep_private().context("keeping this worker's memory out of core dumps")?;
    if !nix::unistd::geteuid().is_root() {
        bail!("cluster-worker runs containers and must be started as root");
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(THREADS)
        .max_blocking_threads(BLOCKING_THREADS)
        .thread_stack_size(STACK_BYTES)
        .thread_keep_alive(Duration::from_secs(2))
        .enable_all()
        .build()
        .context("starting the async runtime")?;
    let outcome = runtime.block_on(serve(args));
    // Blocking work that hangs must not keep the process.
    runtime.shutdown_timeout(Duration::from_secs(1));
    outcome
}

async fn serve(args: RunArgs) -> anyhow::Result<()> {
    let mut signals = StopRequests::listen()?;
    let data = DataDir::new(std::path::absolute(&args.data_dir)?)
        .with_memory(std::path::absolute(&args.run_dir)?);
    let _lock = DataDirLock::acquire(data.root())?;
    tracing::info!(version = %build_info(), data_dir = %data.root().display(), "worker starting");
    let scope = Scope::root("worker");
    systemd::status("starting");
    let (mut starting, mut is_stopping) = (Box::pin(begin(&args, data.clone(), &scope)), false);
    let (worker, copies, newcomer) = tokio::select! {
        begun = &mut starting => begun?,
        request = signals.recv() => {
            if !request.needs_final_rounds(&data).await {
                tracing::info!("stopping before the start was complete");
                systemd::stopping("stopping");
                return Ok(());
            }
            // Only a started worker can ship the final rounds.
            is_stopping = true;
            starting.as_mut().await?
        }
    };
    drop(starting);
    scope.spawn("status", OnError::Log, report_status(worker.session.clone(), newcomer));
    scope.spawn("watchdog", OnError::Log, watchdog(worker.pulse.clone()));
    let stop_signal = async { if is_stopping { StopRequest::Node } else { signals.recv().await } };
    let outcome = tokio::select! {
        request = stop_signal => {
            if request.needs_final_rounds(&data).await {
                prepare_planned_stop(&copies, &mut signals, &scope).await;
            }
            tracing::info!("worker stopping; containers run on");
            systemd::stopping("stopping; containers run on");
            Ok(())
        }
        failure = scope.failed() => {
            let why = why(failure);
            if why.is::<Removed>() {
                // Nothing runs here any more that a port or a name could lead to.
                traffic::stop(&args.run_dir).await;
            }
            Err(why)
        }
    };
    if let Err(stuck) = scope.drain(DRAIN_MAX).await {
        tracing::warn!(error = %stuck, "not everything ended in time");
    }
    // Only now: its keeper would have started it again.
    if outcome.as_ref().is_err_and(|why| why.is::<Removed>()) {
        ingress::clear(&args.run_dir, &args.cgroup_parent).await;
        ingress::forget(&data);
    }
    outcome
}

/// Stops the tasks of leased volumes and sends their last changes. A second signal ends the wait.
async fn prepare_planned_stop(copies: &Copies, signals: &mut StopRequests, scope: &Scope) {
    systemd::stopping("sending the last changes to second copies");
    let abort = async {
        tokio::select! {
            _ = signals.recv() => {}
            _ = scope.failed() => {}
        }
    };
    tokio::select! {
        () = copies.ship_final_rounds(abort) => {}
        never = extend_stop_timeout() => match never {},
    }
}

fn why(failure: Failure) -> anyhow::Error {
    match failure.kind {
        worker::SESSION => anyhow::Error::new(Removed),
        _ => anyhow::Error::new(failure),
    }
}

/// Reports to systemd that the worker is ready, and its status from then on. A newcomer is ready once a manager has
/// sent its assignments; one that was here before cares for its containers with or without managers.
async fn report_status(mut session: watch::Receiver<SessionState>, newcomer: bool) {
    let (mut is_ready, mut reported) = (false, None);
    loop {
        let present = session.borrow_and_update().present;
        let words = match present {
            true => "in session with a manager",
            false => "no manager answers, trying again; containers run on",
        };
        if !is_ready && (present || !newcomer) {
            systemd::ready(words);
            is_ready = true;
        } else if reported != Some(present) {
            systemd::status(words);
        }
        reported = Some(present);
        if session.changed().await.is_err() {
            return;
        }
    }
}

/// Alive is a worker whose loop of sessions goes round.
async fn watchdog(pulse: Arc<Pulse>) {
    systemd::watchdog(|| {
        let alive = pulse.age() < STUCK_AFTER;
        async move { alive }
    })
    .await;
}

/// Also returns whether it is the first start of this node.
async fn begin(
    args: &RunArgs,
    data: DataDir,
    scope: &Scope,
) -> anyhow::Result<(Worker, Arc<Copies>, bool)> {
    // Before anything is joined.
    let reserve = args.system_reserve.unwrap_or_default();
    let refused = |problem: String| anyhow::anyhow!(problem);
    let capacity = resources::remaining(describe::capacity(), reserve).map_err(refused)?;
    let generic = resources::all_generic(&args.generic_resource).map_err(refused)?;
    systemd::status("joining the cluster, if it is no member yet");
    let (identity, member) = membership(args, &data).await?;
    systemd::status("taking over containers");
    let newcomer = member.boot == 1;
    let managers = [member.managers.as_slice(), &args.join].concat();
    let advertise = match args.advertise {
        Some(address) => address,
        None => address::first(&managers).await,
    };
    let tls = TlsIdentity::new(identity)?;
    let node_id = tls.identity().node_id.clone();
    let store = open_images(&data).await?;
    scope.spawn("image socket", OnError::Log, Listening::open(&data, store.clone())?.run());
    let ingress = ingress::Site {
        run_dir: absolute(&args.run_dir)?,
        cgroup_parent: args.cgroup_parent.clone(),
        listen: args.listen_address(advertise),
        user: cluster_daemon::blocking(ingress::User::find).await??,
    };
    // The traffic process has a socket there.
    fs::create_dir_all(data.ingress()).context("making the folder of ingress")?;
    let network = network::prepare(args, advertise, &data, &node_id, ingress.user).await?;
    let privileged = args.allow_privileged.then(describe::privileged_label);
    let own: BTreeMap<_, _> = privileged.into_iter().chain(args.labels()).collect();
    let mut description = describe::description(
        advertise,
        args.mesh_port,
        member.boot,
        // What a user says of the machine comes first.
        describe::device_labels(&cdi_folders()).into_iter().chain(own.clone()).collect(),
        "embedded",
        panic_notice::refreshed(network.notices()),
    );
    description.capacity = capacity;
    description.generic = generic;
    description.worker.metrics_port = Some(args.metrics_port);
    let parts = Parts {
        runtime: Arc::new(embedded(args, &data)?),
        images: Arc::new(StoredImages {
            store,
            registries: registries(args),
            logins: Logins::default(),
        }),
        network: network.handle(),
        file_systems: Arc::new(volumes::image_files(data.clone())),
        balancers: Arc::new(network.traffic.clone()),
    };
    let allowed_binds = args.allow_bind.iter().map(|folder| {
        folder.canonicalize().with_context(|| format!("field `--allow-bind`: {}", folder.display()))
    });
    let setup = Setup {
        allowed_binds: allowed_binds.collect::<Result<_, _>>()?,
        legacy_defaults: args.legacy_defaults,
        backup_bandwidth_kib: args.backup_bandwidth,
        join: args.join.clone(),
        data,
        tls,
        member,
        description,
        parts,
        ingress: Some(ingress),
        node_metrics: !args.no_node_metrics,
    };
    let (name, carrier) = (setup.member.name.clone(), Arc::new(Rsync::new(&setup.tls)));
    let (dialer, tls) = (Arc::new(MeshDialer::new(&setup.tls)), setup.tls.clone());
    let worker = worker::start(setup, scope).await?;
    let Worker { node, volumes, session, kept_images, .. } = &worker;
    scope.spawn("last lines", OnError::Log, worker.logs.clone().run(node.clone(), dialer.clone()));
    let copies = Copies::new(volumes.clone(), Arc::new(SendStreams), dialer);
    let carrier = Arc::new(copies.carrier(carrier));
    // Data and traffic depend on the loops with `OnError::Shutdown`. If one panics, the worker exits to be restarted.
    scope.spawn("copies", OnError::Shutdown, copies.clone().run());
    scope.spawn("volumes", OnError::Shutdown, cluster_volume::work::run(volumes.clone(), carrier));
    scope.spawn("backups", OnError::Shutdown, cluster_volume::backup::run(volumes.clone()));
    scope.spawn_cooperative("forwarding", OnError::Log, |stop| {
        worker.forwarding.clone().run(args.listen_address(advertise), stop)
    });
    let receiving = volumes::serve_peers(volumes.clone(), copies.clone(), worker.logs.clone());
    scope.spawn("data", OnError::Shutdown, receiving);
    let room = keep_room(node.clone(), kept_images.clone(), args.image_disk_limit);
    scope.spawn("images", OnError::Log, room);
    scope.spawn("measure", OnError::Log, worker.meter.clone().run());
    scope.spawn("disk", OnError::Log, {
        let node = node.clone();
        async move { disk::watch(node.data.root(), &node.health).await }
    });
    scope.spawn("network", OnError::Shutdown, network.look_after(node.clone(), session.clone()));
    if args.advertise.is_none() {
        let follow = address::follow(node.clone(), session.clone(), advertise);
        scope.spawn("address", OnError::Log, follow);
    }
    scope.spawn("panics", OnError::Log, panic_notice::watch(node.announced.notices.clone()));
    serve_metrics(args, advertise, tls, &worker, scope);
    let devices = describe::follow_devices(node.announced.labels.clone(), cdi_folders(), own);
    scope.spawn("devices", OnError::Log, devices);
    tracing::info!(node_id, name, address = %advertise, "ready");
    Ok((worker, copies, newcomer))
}

fn serve_metrics(
    args: &RunArgs,
    advertise: IpAddr,
    tls: TlsIdentity,
    worker: &Worker,
    scope: &Scope,
) {
    if args.metrics_port == 0 {
        return;
    }
    // Prometheus dials the advertised address.
    let ip = match args.listen_address(advertise) {
        any if any.is_unspecified() && advertise.is_ipv6() => Ipv6Addr::UNSPECIFIED.into(),
        ip => ip,
    };
    let (address, path) = ((ip, args.metrics_port).into(), worker.node.data.scraping());
    let serving = worker.scraping.clone().run(address, path, tls, worker.meter.clone());
    scope.spawn("scraping", OnError::Log, serving);
}

/// The kept identity, or a new one from a first join; counts this start.
async fn membership(args: &RunArgs, data: &DataDir) -> anyhow::Result<(Identity, Member)> {
    let token = args.token.as_deref().map(join::token).transpose()?;
    validate::labels("--label", args.labels().iter())
        .map_err(|invalid| anyhow::anyhow!("{invalid}"))?;
    let mut member = Member::load(data)?;
    let identity = match join::kept(data.root(), token.as_ref())? {
        Some(identity) => identity,
        None => {
            let (Some(token), false) = (token, args.join.is_empty()) else {
                return Err(
                    join::Error::NotAMember { dir: data.root().display().to_string() }.into()
                );
            };
            let name = name(args)?;
            let patience = Duration::from_secs(args.join_timeout);
            let key = KeyAndCsr::kept(&data.joining())?;
            let (identity, managers) =
                join::join(&args.join, &token, &name, &key, patience, &Net::default()).await?;
            let mut joined = Member { name, boot: 0, managers: Vec::new() };
            joined.learn(managers);
            // The name first: an identity without one would be a member nobody can name.
            joined.store(data)?;
            identity.store(data.root())?;
            // Best effort: it is never read again.
            let _ = fs::remove_file(data.joining());
            tracing::info!(
                node_id = identity.node_id,
                cluster_id = identity.cluster_id,
                "joined the cluster"
            );
            member = Some(joined);
            identity
        }
    };
    let mut member = match member {
        Some(member) => member,
        None => Member { name: name(args)?, boot: 0, managers: Vec::new() },
    };
    if args.name.as_ref().is_some_and(|name| *name != member.name) {
        tracing::warn!(
            name = member.name,
            "--name is ignored: a node keeps the name it joined with"
        );
    }
    member.boot += 1;
    member.store(data)?;
    Ok((identity, member))
}

fn name(args: &RunArgs) -> anyhow::Result<String> {
    let name = match &args.name {
        Some(name) => name.clone(),
        None => {
            let name = nix::unistd::gethostname().context("reading the host's name")?;
            name.to_string_lossy().into_owned()
        }
    };
    validate::name("--name", &name).map_err(|invalid| anyhow::anyhow!("{invalid}"))?;
    Ok(name)
}

async fn open_images(data: &DataDir) -> anyhow::Result<ImageStore> {
    let path = data.images();
    let opened = tokio::task::spawn_blocking(move || ImageStore::open(&path));
    Ok(opened.await.context("opening the image store")??)
}

fn registries(args: &RunArgs) -> RegistryOptions {
    RegistryOptions {
        insecure: args.insecure_registry.clone(),
        mirrors: args.registry_mirror.clone(),
        helpers: args.registry_helper.clone(),
        certificates: vec![args.registry_certs.clone(), "/etc/docker/certs.d".into()],
        ..RegistryOptions::default()
    }
}

fn embedded(args: &RunArgs, data: &DataDir) -> anyhow::Result<EmbeddedRuntime> {
    let config = EmbeddedConfig {
        state_dir: data.containers(),
        run_dir: absolute(&args.run_dir)?.join("shim"),
        allow_privileged: args.allow_privileged,
        no_new_privileges: args.no_new_privileges,
        ..EmbeddedConfig::below(data.root(), args.cgroup_parent.clone())
    };
    Ok(EmbeddedRuntime::open(config)?)
}

fn absolute(path: &Path) -> anyhow::Result<PathBuf> {
    Ok(std::path::absolute(path)?)
}
