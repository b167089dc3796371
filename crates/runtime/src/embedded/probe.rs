//! Tests whether an external runtime, or user namespaces, work on this host. Only a real container shows that: a runtime
//! that rejects the host's kernel or cgroups still prints its version.

use std::path::Path;
use std::time::Duration;

use cluster_daemon::error_chain;

use crate::embedded::{EmbeddedRuntime, io_error, run_blocking};
use crate::error::{Result, RuntimeError};
use crate::exec::ExecSpec;
use crate::runtime::Runtime;
use crate::shim::external::OciCommand;
use crate::spec::{ContainerId, ContainerSpec, ImageRoot, Mount, RuntimeOptions};

/// The ID of the probe's container. Recovery removes a container with this ID.
pub const CONTAINER_ID: &str = "runtime-probe";
const PROBE_TIMEOUT: Duration = Duration::from_secs(100);
/// The directories of the host's shell and its libraries replace an image, which the node may not have. The file is
/// mounted because every task has such mounts.
const HOST_PATHS: [&str; 5] = ["/usr", "/bin", "/lib", "/lib64", "/etc/hosts"];
const EXIT_CODE: u8 = 7;

/// Only one probe may run at a time. The error is a message for the node's operator.
impl EmbeddedRuntime {
    /// Runs a container with an exec that forks, and returns the runtime's version.
    pub async fn probe_runtime(&self, command: &OciCommand) -> std::result::Result<String, String> {
        let checked = command.clone();
        let version = run_blocking("probe", move || Ok(checked.checked_version())).await;
        let version =
            version.map_err(|error| error_chain(&error))?.map_err(|error| error.to_string())?;
        let mut spec = self.probe_spec(RuntimeOptions {
            runtime: Some(command.name.clone()),
            ..RuntimeOptions::default()
        });
        let host_paths = HOST_PATHS.into_iter().filter(|path| Path::new(path).exists());
        spec.mounts = host_paths
            .map(|path| Mount::Bind { source: path.into(), target: path.into(), ro: true })
            .collect();
        let run_exec = async {
            self.start(&spec.id).await?;
            let script = format!("/bin/sh -c 'exit {EXIT_CODE}'; exit $?");
            let exec =
                ExecSpec { kill_descendants: true, ..ExecSpec::new(["/bin/sh", "-c", &script]) };
            let exit = self.exec(&spec.id, exec).await?.exit.await?;
            if exit.code == Some(EXIT_CODE) {
                return Ok(());
            }
            let reason = "its containers crash when they start a program".to_owned();
            Err(RuntimeError::Refused { id: spec.id.clone(), action: "exec", reason })
        };
        let result = self.with_probe_container(&spec, run_exec).await;
        let name_prefix = format!("{}: ", command.name);
        result.map(|()| version).map_err(|error| error.trim_start_matches(&name_prefix).to_owned())
    }

    /// Creates a container with a user namespace and an idmapped root file system.
    pub async fn probe_user_namespaces(&self) -> std::result::Result<(), String> {
        // The container is never started, so its command does not have to exist.
        let options = RuntimeOptions {
            user_namespace: true,
            filled_later: true,
            ..RuntimeOptions::default()
        };
        self.with_probe_container(&self.probe_spec(options), async { Ok(()) }).await
    }

    fn probe_spec(&self, options: RuntimeOptions) -> ContainerSpec {
        let id = ContainerId::new(CONTAINER_ID).unwrap_or_else(|_| unreachable!("the ID is valid"));
        let layers = vec![self.inner.config.state_dir.join(".probe-layer")];
        let cmd = vec!["sleep".to_owned(), PROBE_TIMEOUT.as_secs().to_string()];
        let image =
            ImageRoot { name: CONTAINER_ID.to_owned(), layers, cmd, ..ImageRoot::default() };
        ContainerSpec { options, ..ContainerSpec::new(id, image) }
    }

    /// Creates the container, awaits `check`, and removes the container.
    async fn with_probe_container(
        &self,
        spec: &ContainerSpec,
        check: impl Future<Output = Result<()>>,
    ) -> std::result::Result<(), String> {
        let layer = &spec.image.layers[0];
        let probe = async {
            self.remove(&spec.id, true).await?;
            tokio::fs::create_dir_all(layer)
                .await
                .map_err(io_error("create the directory", layer))?;
            self.create(spec).await?;
            check.await
        };
        let result = tokio::time::timeout(PROBE_TIMEOUT, probe).await;
        if let Err(error) = self.remove(&spec.id, true).await {
            tracing::warn!(%error, "failed to remove the container of a probe");
        }
        let _ = tokio::fs::remove_dir(layer).await;
        match result {
            Ok(Ok(())) => Ok(()),
            Ok(Err(RuntimeError::Refused { reason, .. })) => Err(reason),
            Ok(Err(error)) => Err(error_chain(&error)),
            Err(_) => Err(format!("a test container did not finish within {PROBE_TIMEOUT:?}")),
        }
    }
}
