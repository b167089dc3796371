//! Docker's `ServiceSpec`, with the fields of API 1.51. Durations are nanoseconds.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// A string map, which is also used for driver options and sysctls.
pub type Labels = BTreeMap<String, String>;

/// Defines Docker's JSON structs. Like Go's `omitempty`, an empty field is omitted unless it is listed under `always`.
macro_rules! records {
    ($(
        $(#[$about:meta])*
        $name:ident { $($(#[$note:meta])* $field:ident $(as $key:literal)?: $type:ty,)* }
        $(, always { $($kept:ident $(as $kept_key:literal)?: $kept_type:ty,)* })?;
    )*) => {$(
        $(#[$about])*
        #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
        #[serde(default, rename_all = "PascalCase")]
        pub struct $name {
            $(
                $(#[$note])*
                #[serde(skip_serializing_if = "is_empty" $(, rename = $key)?)]
                pub $field: $type,
            )*
            $($($(#[serde(rename = $kept_key)])? pub $kept: $kept_type,)*)?
        }
    )*};
}

pub fn is_empty<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Returns `None` if the value equals its type's default.
pub fn non_empty<T: Default + PartialEq>(value: T) -> Option<T> {
    (!is_empty(&value)).then_some(value)
}

records! {
    Spec {
        name: String,
        update_config: Option<UpdateConfig>,
        rollback_config: Option<UpdateConfig>,
        /// Before API 1.25, networks were listed here. This field applies only if the task template lists no networks.
        networks: Vec<Attachment>,
        endpoint_spec: Option<Endpoint>,
    }, always { labels: Labels, task_template: Task, mode: Mode, };

    Mode {
        replicated: Option<Replicated>,
        global: Option<Nothing>,
        replicated_job: Option<ReplicatedJob>,
        global_job: Option<Nothing>,
    };
    /// An object without fields, of which only the presence matters.
    Nothing {};
    Replicated { replicas: Option<u32>, };
    ReplicatedJob { max_concurrent: Option<u32>, total_completions: Option<u32>, };

    UpdateConfig { delay: u64, failure_action: String, monitor: u64, },
    always { parallelism: u64, max_failure_ratio: f64, order: String, };

    Endpoint { mode: String, ports: Vec<Port>, };
    Port {
        name: String,
        protocol: String,
        target_port: u16,
        published_port: u16,
        publish_mode: String,
    };
    /// A service's attachment to a network.
    Attachment { target: String, aliases: Vec<String>, driver_opts: Labels, };

    /// Docker's `TaskTemplate`.
    Task {
        container_spec: Option<Container>,
        resources: Option<Resources>,
        restart_policy: Option<RestartPolicy>,
        placement: Option<Placement>,
        networks: Vec<Attachment>,
        log_driver: Option<Driver>,
        runtime: String,
    }, always { force_update: u64, };

    Resources { limits: Option<Limits>, reservations: Option<Reservations>, };
    Limits { nano_cpus as "NanoCPUs": u64, memory_bytes: u64, pids: i64, };
    Reservations {
        nano_cpus as "NanoCPUs": u64,
        memory_bytes: u64,
        generic_resources: Vec<Generic>,
    };
    /// A reservation of a generic resource, such as a GPU.
    Generic { discrete_resource_spec: Option<Discrete>, named_resource_spec: Option<Nothing>, };
    /// A generic resource that is requested by count.
    Discrete { kind: String, value: u64, };

    RestartPolicy { condition: String, delay: Option<u64>, window: Option<u64>, },
    always { max_attempts: u32, };

    Placement {
        constraints: Vec<String>,
        preferences: Vec<Preference>,
        max_replicas: u32,
        platforms: Vec<Platform>,
    };
    Preference { spread: Option<Spread>, };
    Spread {}, always { spread_descriptor: String, };
    Platform { architecture: String, os as "OS": String, };
    Driver { name: String, options: Labels, };

    Container {
        image: String,
        labels: Labels,
        command: Vec<String>,
        args: Vec<String>,
        hostname: String,
        env: Vec<String>,
        dir: String,
        user: String,
        groups: Vec<String>,
        privileges: Option<Privileges>,
        init: Option<bool>,
        stop_signal: String,
        tty as "TTY": bool,
        open_stdin: bool,
        read_only: bool,
        mounts: Vec<Mount>,
        stop_grace_period: Option<u64>,
        healthcheck: Option<Healthcheck>,
        /// Lines of `/etc/hosts`.
        hosts: Vec<String>,
        dns_config as "DNSConfig": Option<Dns>,
        secrets: Vec<SecretUse>,
        configs: Vec<ConfigUse>,
        isolation: String,
        sysctls: Labels,
        capability_add: Vec<String>,
        capability_drop: Vec<String>,
        ulimits: Vec<Ulimit>,
        oom_score_adj: i32,
    };

    Privileges {
        credential_spec: Option<Labels>,
        selinux as "SELinuxContext": Option<Selinux>,
        seccomp: Option<Confinement>,
        app_armor: Option<Confinement>,
    }, always { no_new_privileges: bool, };
    Selinux {}, always { disable: bool, user: String, role: String, kind as "Type": String, level: String, };
    /// The mode of seccomp or AppArmor.
    Confinement { mode: String, };

    Healthcheck {
        test: Vec<String>,
        interval: u64,
        timeout: u64,
        start_period: u64,
        start_interval: u64,
        retries: u32,
    };
    Dns { nameservers: Vec<String>, search: Vec<String>, options: Vec<String>, };
    Ulimit {}, always { name: String, hard: i64, soft: i64, };

    SecretUse { file: Option<File>, }, always { id as "SecretID": String, name as "SecretName": String, };
    ConfigUse { file: Option<File>, }, always { id as "ConfigID": String, name as "ConfigName": String, };
    File {}, always { name: String, uid as "UID": String, gid as "GID": String, mode: u32, };

    Mount {
        kind as "Type": String,
        source: String,
        target: String,
        read_only: bool,
        bind_options: Option<BindOptions>,
        volume_options: Option<VolumeOptions>,
        tmpfs_options: Option<TmpfsOptions>,
    };
    BindOptions {
        propagation: String,
        non_recursive: bool,
        create_mountpoint: bool,
        read_only_non_recursive: bool,
        read_only_force_recursive: bool,
    };
    VolumeOptions { no_copy: bool, labels: Labels, subpath: String, driver_config: Option<Driver>, };
    TmpfsOptions { size_bytes: u64, mode: u32, options: Vec<Vec<String>>, };
}
