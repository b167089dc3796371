//! Generates the protobuf types and services. The .proto files are compiled by protox, which is written in Rust, so
//! protoc is not required.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use prost::Message as _;
use protox::prost_reflect::{DescriptorPool, FieldDescriptor};

/// The enums and `oneof`s of the packages that `cluster-client` exports, as released in 0.4.0. Programs may match them
/// without `_`, so they can neither become `#[non_exhaustive]` nor, apart from `Release`, gain a variant.
const EXHAUSTIVE_ENUMS: &[&str] = &[
    "CopyFiles.action",
    "DecideProposalRequest.Decision",
    "Dependency.Condition",
    "Disconnect.Policy",
    "EndpointMode",
    "ExecRequest.item",
    "ExecResponse.item",
    "FileKind",
    "ForecastRequest.change",
    "LogsResponse.item",
    "Mount.Kind",
    "PortSpec.Protocol",
    "PortSpec.Source",
    "Probe.check",
    "Release",
    "RestartPolicy.Condition",
    "RestoreVolumeRequest.source",
    "Route.Protocol",
    "Route.Tls",
    "SaveSnapshotResponse.part",
    "Schedule.Overlap",
    "ServiceSpec.Mode",
    "TaskConditions.Failure",
    "TaskConditions.Reason",
    "UpdatePolicy.FailureAction",
    "UpdatePolicy.Order",
    "UpdateScrapingRequest.change",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    // Read the variable at run time, because the checkout may have been moved since this script was compiled.
    let root = PathBuf::from(std::env::var("CARGO_MANIFEST_DIR")?).join("../../proto");
    // The directory is outside this crate, so without this line an edit would not trigger a rebuild.
    println!("cargo:rerun-if-changed={}", root.display());
    let mut files = Vec::new();
    collect_proto_files(&root, &mut files)?;
    files.sort();
    let mut compiler = protox::Compiler::new([&root])?;
    compiler.include_source_info(true).include_imports(true).open_files(&files)?;
    let descriptors = compiler.file_descriptor_set();
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;
    std::fs::write(out.join("versioned_fields.rs"), versioned_fields(&compiler.descriptor_pool()))?;
    let mut config = tonic_prost_build::Config::new();
    config.enable_type_names();
    for name in extensible_enums(&compiler.descriptor_pool()) {
        config.enum_attribute(format!(".{name}"), "#[non_exhaustive]");
    }
    tonic_prost_build::configure()
        .emit_rerun_if_changed(false)
        .btree_map(".")
        // These fields are large and usually absent.
        .boxed(".cluster.types.v1.ContainerSpec.options")
        .boxed(".cluster.types.v1.TaskConditions.closed_ports")
        .bytes(".cluster.raft")
        .codec_path("crate::codec::SmallCodec")
        .compile_fds_with_config(descriptors, config)?;
    Ok(())
}

/// Returns the exported enums and `oneof`s that later releases may extend.
fn extensible_enums(pool: &DescriptorPool) -> Vec<String> {
    let mut names: Vec<String> = pool.all_enums().map(|values| values.full_name().into()).collect();
    for message in pool.all_messages() {
        let oneofs = message.oneofs().filter(|oneof| !oneof.is_synthetic());
        names.extend(oneofs.map(|oneof| oneof.full_name().to_owned()));
    }
    names.retain(|name| {
        let exported = ["cluster.control.v1.", "cluster.types.v1."]
            .iter()
            .find_map(|package| name.strip_prefix(package));
        exported.is_some_and(|name| !EXHAUSTIVE_ENUMS.contains(&name))
    });
    names
}

/// Generates the table for `src/versions.rs`. The protobuf option `since` names the release that introduced a field.
/// The table lists each field that has this option, or whose message type contains such a field at any depth.
fn versioned_fields(pool: &DescriptorPool) -> String {
    let option = pool
        .get_extension_by_name("cluster.types.v1.since")
        .expect("version.proto defines the option");
    let since = |field: &FieldDescriptor| {
        field.options().get_extension(&option).as_enum_number().unwrap_or(0)
    };
    let type_name = |field: &FieldDescriptor| {
        field.kind().as_message().map_or(String::new(), |message| message.full_name().into())
    };
    let all_fields: Vec<FieldDescriptor> =
        pool.all_messages().flat_map(|message| message.fields().collect::<Vec<_>>()).collect();
    let mut versioned_messages = BTreeSet::new();
    loop {
        let fields = all_fields
            .iter()
            .filter(|field| since(field) > 0 || versioned_messages.contains(&type_name(field)));
        let parents: BTreeSet<String> =
            fields.clone().map(|field| field.parent_message().full_name().into()).collect();
        if parents == versioned_messages {
            let rows = fields.map(|field| {
                format!(
                    "VersionedField {{ message: {:?}, number: {}, name: {:?}, since: {}, is_repeated: {}, type_name: {:?} }},\n",
                    field.parent_message().full_name(),
                    field.number(),
                    field.name(),
                    since(field),
                    field.is_list(),
                    type_name(field),
                )
            });
            return format!("[\n{}]", rows.collect::<String>());
        }
        versioned_messages = parents;
    }
}

fn collect_proto_files(dir: &Path, files: &mut Vec<PathBuf>) -> std::io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        println!("cargo:rerun-if-changed={}", path.display());
        if path.is_dir() {
            collect_proto_files(&path, files)?;
        } else if path.extension().is_some_and(|extension| extension == "proto") {
            files.push(path);
        }
    }
    Ok(())
}
