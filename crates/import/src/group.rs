//! Groups Swarm services and containers into applications, and chooses their names in the cluster. An *application* is
//! the unit of import, such as a stack or a Compose project, and its *members* are its services or containers.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use cluster_compose::stack::STACK_LABEL;
use serde_json::Value;

use crate::fields::json_str;
use crate::{Application, ApplicationKind, ApplicationMember, DockerSnapshot};

pub const PROJECT_LABEL: &str = "com.docker.compose.project";
/// Maximum length of an application name. It leaves space for the service key within the cluster's limit of 63
/// characters.
const MAX_APP_NAME_LEN: usize = 54;
/// Maximum length of a standalone service's or container's name that also serves as its service key. With a longer
/// name, the key is `main`.
const MAX_NAME_LEN_AS_KEY: usize = 31;

/// Returns all applications sorted by name, with their members and their directories under `dir`.
/// [`crate::ComposeDraft`] later adds their networks, secrets, configs, volumes and images.
pub fn group_applications(docker: &DockerSnapshot, dir: &Path) -> Vec<Application> {
    let mut groups: BTreeMap<(ApplicationKind, String), Vec<ApplicationMember>> = BTreeMap::new();
    let services = docker.services.iter().map(|json| classify_service(docker, json));
    for (kind, name, member) in services.chain(docker.containers.iter().map(classify_container)) {
        groups.entry((kind, name)).or_default().push(member);
    }
    let mut taken = BTreeSet::new();
    let build_application =
        |((kind, name), mut members): ((ApplicationKind, String), Vec<ApplicationMember>)| {
            let name = unique_name(slug(&name, MAX_APP_NAME_LEN), &mut taken);
            if matches!(kind, ApplicationKind::Service | ApplicationKind::Container) {
                let key = if name.len() > MAX_NAME_LEN_AS_KEY { "main" } else { &name };
                members.iter_mut().for_each(|member| key.clone_into(&mut member.key));
            }
            members.sort_by(|a, b| {
                (&a.key, a.name.len(), &a.name).cmp(&(&b.key, b.name.len(), &b.name))
            });
            if kind == ApplicationKind::Stack {
                // `shop_web` and a service `web` with the stack label `shop` would otherwise get the same key.
                let mut keys = BTreeSet::new();
                members
                    .iter_mut()
                    .for_each(|member| member.key = unique_name(member.key.clone(), &mut keys));
            }
            Application {
                folder: dir.join(&name),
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
    let mut sorted: Vec<Application> = groups.into_iter().map(build_application).collect();
    sorted.sort_by(|a, b| a.name.cmp(&b.name));
    sorted
}

fn classify_service(
    docker: &DockerSnapshot,
    json: &Value,
) -> (ApplicationKind, String, ApplicationMember) {
    let (id, name) = (json_str(&json["ID"]), json_str(&json["Spec"]["Name"]));
    let stack = json_str(&json["Spec"]["Labels"][STACK_LABEL]);
    let member = ApplicationMember {
        id: id.to_owned(),
        name: name.to_owned(),
        key: name.strip_prefix(&format!("{stack}_")).unwrap_or(name).to_owned(),
        json: json.clone(),
        tasks: docker.tasks.iter().filter(|task| task["ServiceID"] == id).cloned().collect(),
    };
    match stack {
        "" => (ApplicationKind::Service, name.to_owned(), member),
        stack => (ApplicationKind::Stack, stack.to_owned(), member),
    }
}

fn classify_container(json: &Value) -> (ApplicationKind, String, ApplicationMember) {
    let labels = &json["Config"]["Labels"];
    let name = json_str(&json["Name"]).trim_start_matches('/');
    let member = ApplicationMember {
        id: json_str(&json["Id"]).to_owned(),
        name: name.to_owned(),
        key: json_str(&labels["com.docker.compose.service"]).to_owned(),
        json: json.clone(),
        tasks: Vec::new(),
    };
    // Compose sets `oneoff` to `False` on a project's regular containers, and `compose run` sets it to `True`. The
    // project and service labels alone prove nothing, because any container inherits them from an image that Compose
    // built.
    let is_in_project = labels["com.docker.compose.oneoff"] == "False" && !member.key.is_empty();
    match json_str(&labels[PROJECT_LABEL]) {
        project if is_in_project && !project.is_empty() => {
            (ApplicationKind::Project, project.to_owned(), member)
        }
        _ => (ApplicationKind::Container, name.to_owned(), member),
    }
}

/// Converts text to a valid cluster object name, which is also safe as a directory name.
pub fn slug(text: &str, max_len: usize) -> String {
    let sanitize = |c: char| if c.is_ascii_alphanumeric() || "._".contains(c) { c } else { '-' };
    let slug: String = text.chars().map(sanitize).take(max_len).collect();
    match slug.trim_matches(['-', '.', '_']) {
        "" => "unnamed".to_owned(),
        slug => slug.to_owned(),
    }
}

/// Returns `name`, with a numeric suffix if it is already in `taken`, and adds the result to `taken`.
pub fn unique_name(name: String, taken: &mut BTreeSet<String>) -> String {
    let numbered = (2..taken.len() + 3).map(|number| format!("{name}-{number}"));
    let free = [name.clone()].into_iter().chain(numbered).find(|name| !taken.contains(name));
    let free = free.unwrap_or_else(|| name.clone());
    taken.insert(free.clone());
    free
}

impl ApplicationMember {
    /// Whether the member is a container that is neither running nor restarting.
    pub fn is_stopped(&self) -> bool {
        self.json["State"]["Running"] == false
    }
}

impl Application {
    /// Whether all members are stopped, as for an exited `docker run` container or a stopped or migrated project.
    pub fn is_stopped(&self) -> bool {
        self.members.iter().all(ApplicationMember::is_stopped)
    }

    /// Returns the application's service keys in the Compose file.
    pub fn service_keys(&self) -> BTreeSet<&str> {
        self.members.iter().map(|member| member.key.as_str()).collect()
    }
}
