//! The cluster version on the wire: the response header that reports a manager's version, and the check of the version
//! that a request requires.

use cluster_model::ClusterVersion;
use cluster_pb::VersionRequirement;
use tonic::metadata::MetadataMap;

use crate::{ApiError, Code, contacts};

/// Name of the header that reports the manager's version in each response to a client.
pub const HEADER: &str = "cluster-understands";

/// Returns the version of the manager that sent a response.
pub fn from_headers(headers: &MetadataMap) -> ClusterVersion {
    let reported = headers.get(HEADER).and_then(|value| value.to_str().ok()?.parse::<u32>().ok());
    // Managers of 0.2.0 sent the list of managers, but not their version.
    let fallback = if headers.contains_key(contacts::HEADER) {
        ClusterVersion::V0_2
    } else {
        ClusterVersion::V0_1
    };
    reported.map_or(fallback, Into::into)
}

/// Rejects a request field that a manager of this version would silently ignore.
pub fn check_supported(
    requirement: &VersionRequirement,
    manager_version: ClusterVersion,
) -> Result<(), ApiError> {
    if ClusterVersion::from(requirement.version) <= manager_version {
        return Ok(());
    }
    // Report the path relative to the container, as managers do for the fields of a service.
    let field = requirement.path.rsplit("task.container.").next().unwrap_or_default();
    let problem = "the managers are of an earlier release, which does not know this; leave it out until they are upgraded";
    Err(ApiError { code: Code::OlderManager, ..ApiError::invalid_field(field, problem) })
}

#[cfg(test)]
mod tests {
    use cluster_pb::control::v1 as pb;
    use cluster_pb::min_version;
    use cluster_pb::types::v1::{self as types, Release};

    use super::*;

    #[test]
    fn response_headers_identify_each_release() {
        let mut headers = MetadataMap::new();
        assert_eq!(from_headers(&headers), ClusterVersion::V0_1);
        headers.insert(contacts::HEADER, "10.0.0.1:7100".parse().unwrap());
        assert_eq!(from_headers(&headers), ClusterVersion::V0_2);
        headers.insert(HEADER, 9.into());
        assert!((ClusterVersion::V0_3..ClusterVersion::V0_4).contains(&from_headers(&headers)));
    }

    #[test]
    fn protobuf_and_model_have_the_same_versions() {
        let in_protobuf =
            (1..=u8::MAX).filter(|number| Release::try_from(i32::from(*number)).is_ok());
        let in_model = [
            ClusterVersion::V0_2,
            ClusterVersion::V0_3,
            ClusterVersion::V0_4,
            ClusterVersion::CURRENT,
        ];
        assert_eq!(in_protobuf.map(ClusterVersion).collect::<Vec<_>>(), in_model);
    }

    #[test]
    fn fields_of_0_4_are_not_sent_to_managers_of_0_3() {
        let target = Some(pb::AlertTarget { header_secret: "token".into(), ..Default::default() });
        let requirements = [
            min_version(&pb::CreateAlertTargetRequest { target }),
            min_version(&pb::UpdateClusterRequest { lease_ms: Some(0), ..Default::default() }),
            min_version(&pb::RestoreVolumeRequest {
                partners: vec![Default::default()],
                ..Default::default()
            }),
        ];
        for requirement in requirements.map(Option::unwrap) {
            assert_eq!(
                check_supported(&requirement, ClusterVersion(9)).unwrap_err().code,
                Code::OlderManager
            );
            check_supported(&requirement, ClusterVersion::V0_4).unwrap();
        }
        assert_eq!(min_version(&pb::UpdateClusterRequest::default()), None);
    }

    #[test]
    fn newest_nested_field_is_reported_with_its_path() {
        let volume =
            Some(types::VolumeSpec { protection: Some(Default::default()), ..Default::default() });
        let mounts = vec![types::Mount::default(), types::Mount { volume, ..Default::default() }];
        let container = Some(types::ContainerSpec {
            mounts,
            options: Some(Box::default()),
            ..Default::default()
        });
        let task = Some(types::TaskSpec { container, ..Default::default() });
        let spec = Some(types::ServiceSpec { task, ..Default::default() });
        let requirement =
            min_version(&pb::CreateServiceRequest { spec, ..Default::default() }).unwrap();
        let message = check_supported(&requirement, ClusterVersion::V0_2).unwrap_err().message;
        assert!(message.starts_with("field `mounts[1].volume.protection`: "), "{message}");
        check_supported(&requirement, ClusterVersion::V0_3).unwrap();
    }
}
