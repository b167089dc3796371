//! Samples of the commands that the Docker API needs. They belong to version 11 of the command format.

use std::sync::Arc;

use cluster_model::Command;
use cluster_model::secrets::FileKind;
use cluster_model::spec::DockerSocket;

use super::AT_MS;

pub fn commands() -> Vec<(&'static str, Command)> {
    let mut create = super::create_with_options();
    if let Command::WriteService(write) = &mut create {
        let spec = write.change.spec_mut();
        let socket = DockerSocket { target: "/var/run/docker.sock".into(), read_only: true };
        Arc::make_mut(spec).task.container.options.docker_socket = Some(socket);
    }
    let labels = [("team".to_owned(), "shop".to_owned())].into();
    let label_file =
        Command::LabelFile { kind: FileKind::Secret, name: "key".into(), labels, at_ms: AT_MS };
    vec![("create-service-docker-socket", create), ("label-file", label_file)]
}
