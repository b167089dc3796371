//! Entry point for the fuzz target. This module is compiled only with the feature `fuzzing`.

use cluster_pb::types::v1::Service;
use cluster_wire::spec::{service_spec_from_pb, service_spec_to_pb};

use crate::filters::QueryFilters;
use crate::route_table;
use crate::spec::{self, ReferencedObjects};
use crate::{lenient, route};

/// Parses the input as a path, as filters and as a service spec. Asserts that a service's task spec is unchanged after
/// its Docker spec is read and sent back as an update.
pub fn request(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    if let Ok((_, path)) = route::split_version(text) {
        route::find(route_table::all(), &http::Method::GET, path);
    }
    drop(QueryFilters::parse(Some(text), &["label"]));

    let refs = ReferencedObjects { networks: &[], secrets: &[], configs: &[] };
    let to_model = |prepared: spec::PreparedSpec| service_spec_from_pb(prepared.spec).ok();
    let sent = serde_json::from_str(text).ok().and_then(|sent| lenient::from_value(&sent).ok());
    let created = sent.and_then(|sent| spec::create(sent, &refs).ok()).and_then(to_model);
    let Some(created) = created else { return };
    let service =
        Service { spec: Some(service_spec_to_pb(&created)), revision: 1, ..Default::default() };
    let updated =
        spec::update(spec::to_docker_spec(&service, &[]), &service, route::API_VERSION, &refs);
    assert_eq!(updated.ok().and_then(to_model).map(|spec| spec.task), Some(created.task));
}
