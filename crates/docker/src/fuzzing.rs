//! What the fuzz target calls of this crate. The module exists under the feature `fuzzing` alone.

use cluster_pb::types::v1::Service;
use cluster_wire::spec::{service_spec_from_pb, service_spec_to_pb};

use crate::filters::Filters;
use crate::route_table;
use crate::spec::{self, Known};
use crate::{lenient, route};

/// The input as a path, as filters, and as the spec of a service. A spec that is posted back as it is shown keeps its tasks.
pub fn request(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    if let Ok((_, path)) = route::version(text) {
        route::find(route_table::all(), &http::Method::GET, path);
    }
    drop(Filters::parse(Some(text), &["label"]));

    let known = Known { networks: &[], secrets: &[], configs: &[] };
    let stored = |written: spec::Written| service_spec_from_pb(written.spec).ok();
    let sent = serde_json::from_str(text).ok().and_then(|sent| lenient::read(&sent).ok());
    let created = sent.and_then(|sent| spec::create(sent, &known).ok()).and_then(stored);
    let Some(created) = created else { return };
    let service =
        Service { spec: Some(service_spec_to_pb(&created)), revision: 1, ..Default::default() };
    let updated = spec::update(spec::present(&service, &[]), &service, route::VERSION, &known);
    assert_eq!(updated.ok().and_then(stored).map(|spec| spec.task), Some(created.task));
}
