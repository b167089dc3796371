//! What the cluster has already.

use std::collections::BTreeMap;

use cluster_client::{Client, Error};
use cluster_compose::stack::{
    ExternalKind, LABEL, Share, Stack, StackService, StoredFile as StackFile,
};
use cluster_model::secrets::FileKind;
use cluster_pb::control::v1::{
    ListFilesRequest, ListNetworksRequest, ListVolumesRequest, Network, ReadConfigRequest,
    StoredFile, Volume,
};
use cluster_pb::types::v1::Service;
use cluster_values::secrets::kind_number;
pub use cluster_values::stack::{name_of, stack_of};

use super::share_index::ShareIndex;
use crate::machines::Machines;

/// Services, volumes, secrets and configs are sorted by name.
pub struct Present {
    pub services: Vec<Service>,
    pub networks: Vec<Network>,
    pub volumes: Vec<Volume>,
    pub secrets: Vec<StoredFile>,
    pub configs: Vec<StoredFile>,
    pub machines: Machines,
    shares: ShareIndex,
}

impl Present {
    pub async fn read(client: &mut Client, stale: bool) -> Result<Self, Error> {
        let files = async |client: &mut Client, kind| {
            let request = ListFilesRequest { stale, kind: kind_number(kind) };
            client.list_files(request).await.map(|answer| answer.files)
        };
        let mut present = Self {
            services: client.all_services(stale).await?,
            networks: client.list_networks(ListNetworksRequest { stale }).await?.networks,
            volumes: client
                .list_volumes(ListVolumesRequest { stale, ..Default::default() })
                .await?
                .volumes,
            secrets: files(client, FileKind::Secret).await?,
            configs: files(client, FileKind::Config).await?,
            machines: Machines::of(client.all_nodes(stale).await?),
            shares: ShareIndex::default(),
        };
        present.volumes.sort_by(|a, b| a.name.cmp(&b.name));
        present.secrets.sort_by(|a, b| a.name.cmp(&b.name));
        present.configs.sort_by(|a, b| a.name.cmp(&b.name));
        present.index_services();
        Ok(present)
    }

    pub async fn reload_services(&mut self, client: &mut Client) -> Result<(), Error> {
        self.services = client.all_services(false).await?;
        self.index_services();
        Ok(())
    }

    fn index_services(&mut self) {
        self.services.sort_by(|a, b| name_of(a).cmp(name_of(b)));
        self.shares = ShareIndex::new(self.services.iter().map(Share::held_by));
    }

    pub fn service(&self, name: &str) -> Option<&Service> {
        self.services.get(self.services.binary_search_by_key(&name, name_of).ok()?)
    }

    pub fn volume(&self, name: &str) -> Option<&Volume> {
        self.volumes.get(self.volumes.binary_search_by_key(&name, |it| &it.name).ok()?)
    }

    /// The services whose routes or web ports may conflict with those of `member`.
    pub fn possible_conflicts(&self, member: &StackService) -> impl Iterator<Item = &Service> {
        self.shares.candidates(Share::wanted_by(member)).into_iter().map(|at| &self.services[at])
    }

    pub fn of_stack(&self, stack: &str) -> impl Iterator<Item = &Service> {
        self.services.iter().filter(move |service| stack_of(service) == Some(stack))
    }

    pub fn file(&self, kind: FileKind, name: &str) -> Option<&StoredFile> {
        let files = match kind {
            FileKind::Secret => &self.secrets,
            FileKind::Config => &self.configs,
        };
        files.get(files.binary_search_by_key(&name, |file| &file.name).ok()?)
    }

    pub fn has(&self, kind: ExternalKind, name: &str) -> bool {
        match kind {
            ExternalKind::Network => {
                name == "default" || self.networks.iter().any(|network| network.name == name)
            }
            ExternalKind::Volume => self.volume(name).is_some(),
            ExternalKind::File(kind) => self.file(kind, name).is_some(),
        }
    }
}

/// Configs that the file has otherwise, as numbers of kinds and names. Contents of secrets cannot be read.
pub async fn changed_configs(
    stack: &Stack,
    present: &Present,
    client: &mut Client,
) -> Result<Vec<(i32, String)>, Error> {
    let mut changed = Vec::new();
    for file in stack.files.iter().filter(|file| file.kind == FileKind::Config) {
        if present.file(file.kind, &file.name).is_none() {
            continue;
        }
        let request = ReadConfigRequest { name: file.name.clone(), version: 0 };
        if client.read_config(request).await?.content != file.content {
            changed.push((kind_number(file.kind), file.name.clone()));
        }
    }
    Ok(changed)
}

/// Secrets whose contents the managers have and show to nobody, so that a new one is seen only by a deploy.
pub fn unseen_secrets(stack: &Stack, present: &Present) -> Option<String> {
    let is_unseen = |file: &&StackFile| {
        file.kind == FileKind::Secret && present.file(file.kind, &file.name).is_some()
    };
    let names: Vec<&str> =
        stack.files.iter().filter(is_unseen).map(|file| file.name.as_str()).collect();
    (!names.is_empty()).then(|| {
        format!(
            "notice: contents of secrets cannot be compared: a deploy stores those that changed ({})",
            names.join(", ")
        )
    })
}

/// Whether the labels of an object are those of the stack.
pub fn is_of(stack: &str, labels: &BTreeMap<String, String>) -> bool {
    labels.get(LABEL).map(String::as_str) == Some(stack)
}

pub fn unknown(stack: &str) -> Error {
    Error::refused(format!("this cluster has no stack `{stack}`"))
        .hint("`clusterctl stack ls` lists them")
}
