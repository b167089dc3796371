//! Maps Docker's commands and flags to their `clusterctl` equivalents.
//!
//! Remove an entry once `clusterctl` has its command or flag. A test reports obsolete entries for commands, but not for
//! flags.

use super::host_commands;

/// The equivalent of a Docker command.
pub enum CommandMapping {
    /// The same command under another name. The remaining arguments are carried over.
    Alias(&'static str),
    /// There is no direct equivalent. The hint names an alternative, if there is one.
    Hint(&'static str),
    /// The equivalent runs on the host itself. The function builds the hint from the remaining arguments.
    HostCommand(fn(&[String]) -> String),
}

/// The equivalent of a Docker flag.
pub enum FlagMapping {
    Alias(&'static str),
    /// The flag requests the default behaviour, so it is dropped.
    Redundant,
    /// A separate command replaces the flag.
    Command(&'static str),
    Hint(&'static str),
}

use CommandMapping::{Alias, Hint, HostCommand};

const AUTOLOCK_HINT: &str = "`clusterctl cluster autolock on` locks managers, `off` ends it";
const BUILD_HINT: &str = "images are built elsewhere: push them to a registry, or \
                      `docker save app:1 | clusterctl image load -`";
const CERT_VALIDITY_HINT: &str =
    "`clusterctl cluster update --cert-validity` sets how long certificates live";
const CONTAINER_HINT: &str =
    "not yet for a single container; `clusterctl service --help` lists the commands";
const EXEC_DETACH_HINT: &str = "a program ends with its client: to keep it running, make it a service of its own, with \
                    `clusterctl service create`";
const ATTACH_HINT: &str = "`clusterctl service logs --follow SERVICE` shows the output of tasks";
const EVENT_FILTER_HINT: &str = "`--service`, `--stack`, `--node` and `--kind` choose events";
const HEARTBEAT_HINT: &str =
    "it is chosen when the cluster begins: `cluster-manager init --heartbeat-period`";
const CLONE_HINT: &str =
    "`clusterctl volume restore VOLUME --as NEW` makes one from a backup or snapshot";
const TASK_HISTORY_HINT: &str = "the last tasks of each slot are kept; there is no setting for it";
const IMAGE_INSPECT_HINT: &str = "`clusterctl image ls` shows digests and sizes";
const IMAGE_IN_USE_HINT: &str =
    "images that tasks use are not removed by force: remove the service first";
const ROUTE_ADD_HINT: &str =
    "`clusterctl service update --route-add NAME[/PATH] SERVICE` adds or replaces a route";
const ROUTE_RM_HINT: &str =
    "`clusterctl service update --route-rm NAME[/PATH] SERVICE` removes a route";
const LEAVE_HINT: &str = "the cluster lets a machine go: `clusterctl node drain NODE`, then stop cluster-worker \
                     there, then `clusterctl node rm NODE`; a manager: `clusterctl manager rm`";
const LOG_DRIVER_HINT: &str = "logs are kept on the nodes, for `clusterctl service logs`; --log-opt sets how much, and \
                    `clusterctl log-target create` forwards them";
const MOUNT_HINT: &str = "write `--mount type=bind,source=/on/the/node,target=/in/it`, or \
                      `--mount type=volume,source=NAME,target=/in/it`";
const NO_RESOLVE_HINT: &str = "names are always shown; `--output json` has the ids, too";
const SUBNET_HINT: &str = "nodes share the addresses of `--subnet` by themselves";
const EXTERNAL_CA_HINT: &str = "not yet: a CA of your own";
const PASSWORD_HINT: &str =
    "others see command lines: write `--password-stdin`, or leave it out to be asked";
const PRIVILEGED_HINT: &str =
    "a program has the rights of its container: `clusterctl service update --cap-add` gives more";
const PULL_HINT: &str = "workers pull an image when a task needs it";
const RESTART_HINT: &str = "`clusterctl service restart SERVICE` replaces the tasks of a service";
const ROLE_HINT: &str = "another machine becomes a manager, with `cluster-manager join`; `clusterctl manager \
                    promote` lets a spare vote";
const RUN_HINT: &str =
    "`clusterctl service create IMAGE [ARG]...` keeps it running; `run` is for programs that exit";
const SNAPSHOT_HINT: &str = "here snapshots go by time: `--snapshot-every 1h --snapshot-keep 3`";
const COMPOSE_HINT: &str =
    "`clusterctl stack deploy` runs the Compose file of this directory on the cluster";
const START_HINT: &str = "`clusterctl service scale SERVICE=N` starts N tasks";
const STATS_HINT: &str =
    "`clusterctl top` shows the resource use of services, and `clusterctl top SERVICE` its tasks";
const STOP_HINT: &str =
    "`clusterctl service scale SERVICE=0` stops all tasks and keeps the service";
const VOLUME_PRUNE_HINT: &str = "`clusterctl volume ls --unused` lists the volumes that no service uses, and `volume rm` \
                       removes it with its data";
const WINDOWS_HINT: &str = "there are no workers on Windows";

/// Docker's commands, keyed by their subcommand path. The longest matching path wins.
pub const COMMANDS: &[(&str, CommandMapping)] = &[
    ("alert list", Alias("alert ls")),
    ("alert remove", Alias("alert rm")),
    ("attach", Hint(ATTACH_HINT)),
    ("build", Hint(BUILD_HINT)),
    ("builder", Hint(BUILD_HINT)),
    ("buildx", Hint(BUILD_HINT)),
    ("commit", Hint(BUILD_HINT)),
    ("compose", Hint(COMPOSE_HINT)),
    ("config list", Alias("config ls")),
    ("config remove", Alias("config rm")),
    ("container", Hint(CONTAINER_HINT)),
    ("container logs", Alias("service logs")),
    ("container cp", Alias("cp")),
    ("container exec", Alias("exec")),
    ("container ls", Alias("ps")),
    ("container run", Alias("run")),
    ("create", Hint(RUN_HINT)),
    ("image build", Hint(BUILD_HINT)),
    ("image inspect", Hint(IMAGE_INSPECT_HINT)),
    ("image list", Alias("image ls")),
    ("image pull", Hint(PULL_HINT)),
    ("image push", Hint(BUILD_HINT)),
    ("image remove", Alias("image rm")),
    ("images", Alias("image ls")),
    ("info", Alias("cluster info")),
    ("ingress", Hint("`clusterctl route ls` shows the hosts and paths that lead to services")),
    ("deploy", Alias("stack deploy")),
    ("up", Alias("stack deploy")),
    ("kill", Hint(RESTART_HINT)),
    ("load", Alias("image load")),
    ("log-target list", Alias("log-target ls")),
    ("log-target remove", Alias("log-target rm")),
    ("login", Alias("registry login")),
    ("logout", Alias("registry logout")),
    ("logs", Alias("service logs")),
    ("network connect", Hint("`clusterctl service update --network-add NETWORK SERVICE`")),
    ("network disconnect", Hint("`clusterctl service update --network-rm NETWORK SERVICE`")),
    ("network list", Alias("network ls")),
    ("network prune", Hint("`clusterctl network ls` shows which ones no service uses")),
    ("network remove", Alias("network rm")),
    ("node demote", Alias("manager demote")),
    ("node list", Alias("node ls")),
    ("node promote", Alias("manager promote")),
    ("node remove", Alias("node rm")),
    ("pause", Hint(STOP_HINT)),
    ("plugin", Hint("there are no plugins")),
    ("port", Hint("`clusterctl service ls` shows published ports")),
    ("pull", Hint(PULL_HINT)),
    ("push", Hint(BUILD_HINT)),
    ("rename", Hint("a service keeps its name: create another one and remove the first")),
    ("restart", Hint(RESTART_HINT)),
    ("rm", Hint("`clusterctl service rm SERVICE` removes a service and its tasks")),
    ("rmi", Alias("image rm")),
    ("route add", Hint(ROUTE_ADD_HINT)),
    ("route create", Hint(ROUTE_ADD_HINT)),
    ("route list", Alias("route ls")),
    ("route remove", Hint(ROUTE_RM_HINT)),
    ("route rm", Hint(ROUTE_RM_HINT)),
    ("route update", Hint(ROUTE_ADD_HINT)),
    ("save", Hint(BUILD_HINT)),
    ("search", Hint("registries are searched on their own pages")),
    ("secret list", Alias("secret ls")),
    ("secret remove", Alias("secret rm")),
    ("service list", Alias("service ls")),
    ("service remove", Alias("service rm")),
    ("service start", Hint(START_HINT)),
    ("service stop", Hint(STOP_HINT)),
    ("service top", Alias("top")),
    ("stack down", Alias("stack rm")),
    ("stack list", Alias("stack ls")),
    ("stack remove", Alias("stack rm")),
    ("stack up", Alias("stack deploy")),
    ("start", Hint(START_HINT)),
    ("stats", Hint(STATS_HINT)),
    ("stop", Hint(STOP_HINT)),
    ("swarm", Hint("`clusterctl cluster --help` lists the commands for the cluster")),
    ("swarm ca", Alias("cluster ca info")),
    ("swarm init", HostCommand(host_commands::init_hint)),
    ("swarm join", HostCommand(host_commands::join_hint)),
    ("swarm join-token", Alias("cluster token")),
    ("swarm leave", Hint(LEAVE_HINT)),
    ("swarm unlock", Hint("a manager is unlocked on its machine: `cluster-manager unlock`")),
    ("swarm unlock-key", Alias("cluster unlock-key")),
    ("swarm update", Alias("cluster update")),
    (
        "system",
        Hint(
            "`clusterctl cluster info` and `clusterctl image ls` describe the cluster and its images",
        ),
    ),
    ("system df", Alias("image ls")),
    ("system events", Alias("events")),
    ("system info", Alias("cluster info")),
    (
        "system prune",
        Hint("`clusterctl image prune` does it for images; old tasks go by themselves"),
    ),
    ("tag", Hint(BUILD_HINT)),
    ("unpause", Hint(START_HINT)),
    ("update", Hint("`clusterctl service update SERVICE` changes a service")),
    ("volume clone", Hint(CLONE_HINT)),
    (
        "volume export",
        Hint("`clusterctl volume backup` stores a volume; `clusterctl cp` copies files out"),
    ),
    (
        "volume import",
        Hint("`clusterctl volume create --from NODE:PATH` takes a directory of a node"),
    ),
    ("volume list", Alias("volume ls")),
    ("volume prune", Hint(VOLUME_PRUNE_HINT)),
    ("volume remove", Alias("volume rm")),
    (
        "volume rollback",
        Hint("`clusterctl service rollback --with-data`, or `clusterctl volume restore`"),
    ),
    (
        "volume snapshot",
        Hint("`clusterctl volume update --snapshots 3` keeps one from before each update"),
    ),
    ("wait", Hint("`clusterctl service create --mode replicated-job` waits until its tasks end")),
];

/// Docker's flags, keyed by our subcommand path (or only its first word) and the flag.
pub const FLAGS: &[(&str, &str, FlagMapping)] = &[
    ("cluster ca info", "--rotate", FlagMapping::Command("cluster ca rotate")),
    ("cluster ca rotate", "--ca-cert", FlagMapping::Hint(EXTERNAL_CA_HINT)),
    ("cluster ca rotate", "--ca-key", FlagMapping::Hint(EXTERNAL_CA_HINT)),
    ("cluster ca rotate", "--cert-expiry", FlagMapping::Hint(CERT_VALIDITY_HINT)),
    ("cluster ca rotate", "--external-ca", FlagMapping::Hint(EXTERNAL_CA_HINT)),
    ("cluster info", "--size", FlagMapping::Redundant),
    ("cluster unlock-key", "--quiet", FlagMapping::Redundant),
    ("cluster unlock-key", "-q", FlagMapping::Redundant),
    ("cluster update", "--autolock", FlagMapping::Hint(AUTOLOCK_HINT)),
    ("cluster update", "--cert-expiry", FlagMapping::Alias("--cert-validity")),
    ("cluster update", "--dispatcher-heartbeat", FlagMapping::Hint(HEARTBEAT_HINT)),
    ("cluster update", "--external-ca", FlagMapping::Hint(EXTERNAL_CA_HINT)),
    ("cluster update", "--max-snapshots", FlagMapping::Hint(SNAPSHOT_HINT)),
    ("cluster update", "--snapshot-interval", FlagMapping::Hint(SNAPSHOT_HINT)),
    ("cluster update", "--task-history-limit", FlagMapping::Hint(TASK_HISTORY_HINT)),
    ("events", "--filter", FlagMapping::Hint(EVENT_FILTER_HINT)),
    ("events", "--format", FlagMapping::Hint("`--output json` prints one object on each line")),
    ("exec", "--detach", FlagMapping::Hint(EXEC_DETACH_HINT)),
    ("exec", "--detach-keys", FlagMapping::Hint(EXEC_DETACH_HINT)),
    ("exec", "--privileged", FlagMapping::Hint(PRIVILEGED_HINT)),
    ("exec", "-d", FlagMapping::Hint(EXEC_DETACH_HINT)),
    ("image load", "--quiet", FlagMapping::Redundant),
    ("image load", "-q", FlagMapping::Redundant),
    ("image ls", "--all", FlagMapping::Redundant),
    ("image ls", "--digests", FlagMapping::Redundant),
    ("image ls", "--verbose", FlagMapping::Redundant),
    ("image ls", "-a", FlagMapping::Redundant),
    ("image ls", "-v", FlagMapping::Redundant),
    ("image rm", "--force", FlagMapping::Hint(IMAGE_IN_USE_HINT)),
    ("image rm", "-f", FlagMapping::Hint(IMAGE_IN_USE_HINT)),
    ("node", "--pretty", FlagMapping::Redundant),
    ("node ps", "--no-resolve", FlagMapping::Hint(NO_RESOLVE_HINT)),
    ("network create", "--gateway", FlagMapping::Hint(SUBNET_HINT)),
    ("network create", "--ip-range", FlagMapping::Hint(SUBNET_HINT)),
    ("node update", "--role", FlagMapping::Hint(ROLE_HINT)),
    ("ps", "--last", FlagMapping::Hint("`--filter` chooses tasks")),
    ("ps", "--latest", FlagMapping::Hint("`--filter` chooses tasks")),
    ("ps", "--no-resolve", FlagMapping::Hint(NO_RESOLVE_HINT)),
    ("registry login", "--password", FlagMapping::Hint(PASSWORD_HINT)),
    ("registry login", "-p", FlagMapping::Hint(PASSWORD_HINT)),
    ("run", "--detach", FlagMapping::Hint(RUN_HINT)),
    ("run", "--publish", FlagMapping::Hint(RUN_HINT)),
    ("run", "--route", FlagMapping::Hint(RUN_HINT)),
    ("run", "-P", FlagMapping::Hint(RUN_HINT)),
    ("run", "-d", FlagMapping::Hint(RUN_HINT)),
    ("run", "-p", FlagMapping::Hint(RUN_HINT)),
    ("service", "--credential-spec", FlagMapping::Hint(WINDOWS_HINT)),
    ("service", "--isolation", FlagMapping::Hint(WINDOWS_HINT)),
    ("service", "--log-driver", FlagMapping::Hint(LOG_DRIVER_HINT)),
    ("service create", "--cpus", FlagMapping::Alias("--limit-cpu")),
    ("service create", "--memory", FlagMapping::Alias("--limit-memory")),
    ("service create", "--restart", FlagMapping::Hint("`--restart-condition any|on-failure|none`")),
    ("service create", "--volume", FlagMapping::Hint(MOUNT_HINT)),
    ("service create", "-m", FlagMapping::Alias("--limit-memory")),
    ("service create", "-v", FlagMapping::Hint(MOUNT_HINT)),
    ("service inspect", "--pretty", FlagMapping::Redundant),
    ("service logs", "--details", FlagMapping::Hint("`clusterctl service inspect` shows labels")),
    ("service logs", "--no-resolve", FlagMapping::Hint(NO_RESOLVE_HINT)),
    ("service logs", "--no-trunc", FlagMapping::Redundant),
    ("service ps", "--no-resolve", FlagMapping::Hint(NO_RESOLVE_HINT)),
    ("service rm", "--force", FlagMapping::Redundant),
    ("service rm", "-f", FlagMapping::Redundant),
    ("service update", "--rollback", FlagMapping::Command("service rollback")),
    ("top", "--no-stream", FlagMapping::Alias("--once")),
];

/// Looks up the longest matching prefix of `path`. Returns its length in words and its mapping.
pub fn find_command(path: &[&str]) -> Option<(usize, &'static CommandMapping)> {
    (1..=path.len()).rev().find_map(|word_count| {
        let prefix = path[..word_count].join(" ");
        let found = COMMANDS.iter().find(|(entry_path, _)| *entry_path == prefix);
        found.map(|(_, mapping)| (word_count, mapping))
    })
}

pub fn find_flag(path: &str, flag_name: &str) -> Option<&'static FlagMapping> {
    let noun = path.split(' ').next().unwrap_or_default();
    let lookup = |path: &str| {
        FLAGS.iter().find(|(entry_path, flag, _)| *entry_path == path && *flag == flag_name)
    };
    lookup(path).or_else(|| lookup(noun)).map(|(_, _, mapping)| mapping)
}
