//! Which services and containers form an application, and what it is called here.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use cluster_compose::stack::LABEL as STACK;
use serde_json::Value;

use crate::fields::text;
use crate::{Application, Kind, Member, Snapshot};

pub const PROJECT: &str = "com.docker.compose.project";
/// It leaves room for the keys of services in our names of 63 characters.
const NAME_MAX: usize = 54;
/// A longer name does not fit twice, as that of the stack and that of its one service.
const TWICE_MAX: usize = 31;

/// All applications, by name, with their members and their folders below `folder`; a [`crate::Draft`] adds the rest.
pub fn applications(docker: &Snapshot, folder: &Path) -> Vec<Application> {
    let mut groups: BTreeMap<(Kind, String), Vec<Member>> = BTreeMap::new();
    let services = docker.services.iter().map(|json| service(docker, json));
    for (kind, name, member) in services.chain(docker.containers.iter().map(container)) {
        groups.entry((kind, name)).or_default().push(member);
    }
    let mut taken = BTreeSet::new();
    let application = |((kind, name), mut members): ((Kind, String), Vec<Member>)| {
        let name = unused(slug(&name, NAME_MAX), &mut taken);
        if matches!(kind, Kind::Service | Kind::Container) {
            let key = if name.len() > TWICE_MAX { "main" } else { &name };
            members.iter_mut().for_each(|member| key.clone_into(&mut member.key));
        }
        members
            .sort_by(|a, b| (&a.key, a.name.len(), &a.name).cmp(&(&b.key, b.name.len(), &b.name)));
        if kind == Kind::Stack {
            // `shop_web` and a `web` with the label of `shop` are two services.
            let mut keys = BTreeSet::new();
            members
                .iter_mut()
                .for_each(|member| member.key = unused(member.key.clone(), &mut keys));
        }
        Application {
            folder: folder.join(&name),
            name,
            kind,
            members,
            networks: Vec::new(),
            secrets: Vec::new(),
            configs: Vec::new(),
            volumes: Vec::new(),
            images: Vec::new(),
            files: Vec::new(),
            env_files: Vec::new(),
            profiles: Vec::new(),
            findings: Vec::new(),
        }
    };
    let mut all: Vec<Application> = groups.into_iter().map(application).collect();
    all.sort_by(|a, b| a.name.cmp(&b.name));
    all
}

fn service(docker: &Snapshot, json: &Value) -> (Kind, String, Member) {
    let (id, name) = (text(&json["ID"]), text(&json["Spec"]["Name"]));
    let stack = text(&json["Spec"]["Labels"][STACK]);
    let member = Member {
        id: id.to_owned(),
        name: name.to_owned(),
        key: name.strip_prefix(&format!("{stack}_")).unwrap_or(name).to_owned(),
        json: json.clone(),
        tasks: docker.tasks.iter().filter(|task| task["ServiceID"] == id).cloned().collect(),
    };
    match stack {
        "" => (Kind::Service, name.to_owned(), member),
        stack => (Kind::Stack, stack.to_owned(), member),
    }
}

fn container(json: &Value) -> (Kind, String, Member) {
    let labels = &json["Config"]["Labels"];
    let name = text(&json["Name"]).trim_start_matches('/');
    let member = Member {
        id: text(&json["Id"]).to_owned(),
        name: name.to_owned(),
        key: text(&labels["com.docker.compose.service"]).to_owned(),
        json: json.clone(),
        tasks: Vec::new(),
    };
    // `compose run` writes `True`. An image that Compose built hands the other labels on to any container.
    let is_of_project = labels["com.docker.compose.oneoff"] == "False" && !member.key.is_empty();
    match text(&labels[PROJECT]) {
        project if is_of_project && !project.is_empty() => {
            (Kind::Project, project.to_owned(), member)
        }
        _ => (Kind::Container, name.to_owned(), member),
    }
}

/// A text as a name of ours, which is also safe as that of a folder.
pub fn slug(text: &str, length_max: usize) -> String {
    let good = |c: char| if c.is_ascii_alphanumeric() || "._".contains(c) { c } else { '-' };
    let slug: String = text.chars().map(good).take(length_max).collect();
    match slug.trim_matches(['-', '.', '_']) {
        "" => "unnamed".to_owned(),
        slug => slug.to_owned(),
    }
}

/// The name, with a number if it is taken.
pub fn unused(name: String, taken: &mut BTreeSet<String>) -> String {
    let numbered = (2..taken.len() + 3).map(|number| format!("{name}-{number}"));
    let free = [name.clone()].into_iter().chain(numbered).find(|name| !taken.contains(name));
    let free = free.unwrap_or_else(|| name.clone());
    taken.insert(free.clone());
    free
}

impl Member {
    /// A container that neither runs nor is about to.
    pub fn is_stopped(&self) -> bool {
        self.json["State"]["Running"] == false
    }
}

impl Application {
    /// Nothing of it runs: the remains of a `docker run`, or a project that was stopped or has moved.
    pub fn is_stopped(&self) -> bool {
        self.members.iter().all(Member::is_stopped)
    }

    /// Its services in a Compose file.
    pub fn keys(&self) -> BTreeSet<&str> {
        self.members.iter().map(|member| member.key.as_str()).collect()
    }
}
