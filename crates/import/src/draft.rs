//! An application as a Compose tree, which Docker runs too, with remarks on what the tree cannot say. Values in,
//! values out.
//!
//! What Compose has a key for is written even if the cluster does not honour it: reading the file again reports that.

mod container;
pub mod daemon;
mod deploy;
mod host;
mod images;
mod mounts;
mod networks;
mod process;
mod secrets;
mod service;
pub mod subnets;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};

use cluster_compose::Node;
use cluster_compose::stack::LABEL as STACK;
use cluster_input::quote::shortened;
use serde_json::Value;

use crate::fields::{Fields, text};
use crate::group::{PROJECT, slug, unused};
use crate::tree::{Block, block};
use crate::{Application, Kind, Member, Snapshot, Topic, Weight};

/// The newest that `docker stack deploy` of 20.10 reads.
const VERSION: &str = "3.9";
const SECTIONS: [&str; 4] = ["networks", "volumes", "secrets", "configs"];
const VALUE_SHOWN_MAX: usize = 100;

pub struct Draft {
    pub root: Node,
    pub(crate) remarks: Vec<Remark>,
}

/// A finding that has no line yet.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Remark {
    /// Keys from the top of the file; items of lists go by their text or `target`.
    pub path: Vec<String>,
    pub weight: Weight,
    pub text: String,
    pub blocks: bool,
    /// It says how the tree was written, so it does not hold for a project's own files.
    pub is_of_tree: bool,
    pub topic: Topic,
}

impl Draft {
    /// Also gives the application its networks, secrets, configs, volumes and images.
    pub fn of(application: &mut Application, docker: &Snapshot) -> Self {
        let members = application.members.clone();
        let mut writer = Writer {
            docker,
            application,
            key: String::new(),
            sections: BTreeMap::new(),
            remarks: Vec::new(),
        };
        let mut services = block();
        for replicas in members.chunk_by(|a, b| a.key == b.key) {
            writer.key.clone_from(&replicas[0].key);
            let service = match writer.application.kind.is_of_swarm() {
                true => service::write(&mut writer, &replicas[0]),
                false => container::write(&mut writer, replicas),
            };
            services.put(&replicas[0].key, service);
        }
        writer.remark_on_unused();
        daemon::remark(&mut writer);
        let mut root = block();
        if writer.application.kind.is_of_swarm() {
            root.text("version", VERSION);
        }
        root.block("services", &mut services);
        for name in SECTIONS {
            root.block(name, &mut writer.sections.remove(name).unwrap_or_default().block);
        }
        Self { root: root.done(), remarks: writer.remarks }
    }
}

impl Remark {
    pub fn new(weight: Weight, path: &[&str], text: impl Into<String>) -> Self {
        let path = path.iter().map(|step| (*step).to_owned()).collect();
        Self {
            path,
            weight,
            text: text.into(),
            blocks: false,
            is_of_tree: false,
            topic: Topic::Other,
        }
    }

    pub fn about(self, topic: Topic) -> Self {
        Self { topic, ..self }
    }

    pub fn blocking(path: &[&str], text: impl Into<String>) -> Self {
        Self { blocks: true, ..Self::new(Weight::NeedsYou, path, text) }
    }

    /// The note on an object of the application that no service uses. `section` is one of [`SECTIONS`].
    pub fn unused(section: &str, name: &str) -> Self {
        let kind = section.trim_end_matches('s');
        let text = format!("no service uses {kind} {name}, so it stays on Docker");
        Self::new(Weight::Note, &[section], text)
    }
}

/// What the parts of a draft share.
struct Writer<'a> {
    docker: &'a Snapshot,
    application: &'a mut Application,
    /// Of the service that is being written.
    key: String,
    sections: BTreeMap<&'static str, Section>,
    remarks: Vec<Remark>,
}

/// One of [`SECTIONS`].
#[derive(Default)]
struct Section {
    block: Block,
    /// By Docker's names.
    keys: BTreeMap<String, String>,
}

impl Writer<'_> {
    /// The key of an object at the top of the file. At its first use `declare` is given the key, and writes it.
    fn declared(
        &mut self,
        section: &'static str,
        name: &str,
        wanted: &str,
        declare: impl FnOnce(&mut Self, &str) -> Node,
    ) -> String {
        let known = self.sections.entry(section).or_default();
        if let Some(key) = known.keys.get(name) {
            return key.clone();
        }
        let mut taken: BTreeSet<String> = known.keys.values().cloned().collect();
        let key = unused(slug(wanted, usize::MAX), &mut taken);
        known.keys.insert(name.to_owned(), key.clone());
        let node = declare(self, &key);
        self.sections.entry(section).or_default().block.put(&key, node);
        key
    }

    /// A name without that of the application before it.
    fn short<'n>(&self, name: &'n str) -> &'n str {
        name.strip_prefix(&format!("{}_", self.application.name)).unwrap_or(name)
    }

    /// Whether an object with these labels was made for this application.
    fn owns(&self, labels: &Value) -> bool {
        let (label, own) = match (self.application.kind, self.application.members.first()) {
            (Kind::Stack, Some(Member { json, .. })) => (STACK, &json["Spec"]["Labels"]),
            (Kind::Project, Some(Member { json, .. })) => (PROJECT, &json["Config"]["Labels"]),
            _ => return false,
        };
        labels[label] == own[label]
    }

    /// On the service that is being written.
    fn remark(&mut self, weight: Weight, below: &[&str], text: impl Into<String>) {
        let path = [&["services", &self.key], below].concat();
        self.remarks.push(Remark::new(weight, &path, text));
    }

    fn remark_on_tree(&mut self, weight: Weight, below: &[&str], text: impl Into<String>) {
        let path = [&["services", &self.key], below].concat();
        self.remarks.push(Remark { is_of_tree: true, ..Remark::new(weight, &path, text) });
    }

    /// Reports every field that nobody took.
    fn remark_on_rest(&mut self, path: &[&str], fields: Fields) {
        for (field, value) in fields.rest() {
            self.remarks.push(Remark::new(Weight::Difference, path, not_carried(&field, &value)));
        }
    }

    fn remark_on_unused(&mut self) {
        let docker = self.docker;
        let lists = [&docker.networks, &docker.volumes, &docker.secrets, &docker.configs];
        for (section, objects) in SECTIONS.into_iter().zip(lists) {
            for object in objects {
                let object = object.get("Spec").unwrap_or(object);
                let name = text(&object["Name"]);
                let is_used =
                    self.sections.get(section).is_some_and(|it| it.keys.contains_key(name));
                if self.owns(&object["Labels"]) && !is_used {
                    self.remarks.push(Remark::unused(section, name));
                }
            }
        }
    }
}

fn not_carried(field: &str, value: &Value) -> String {
    format!(
        "{field} is {} on Docker, and is not carried",
        shortened(&value.to_string(), VALUE_SHOWN_MAX)
    )
}

/// Without the labels that Docker's tools write for themselves.
fn own_labels(mut labels: Vec<(String, String)>) -> Vec<(String, String)> {
    let of_tools = ["com.docker.stack.", "com.docker.compose.", "com.docker.volume.anonymous"];
    labels.retain(|(key, _)| !of_tools.iter().any(|start| key.starts_with(start)));
    labels
}
