//! The part of the cluster's API that Docker's is made of.
//!
//! The generated trait `Control` has some eighty calls, and its streams can only come from a connection. This one lets
//! `clusterctl` give a client, and a manager its own handlers.

use cluster_pb::control::v1 as pb;
use cluster_wire::Failure;
use futures::stream::BoxStream;
use tokio::sync::mpsc;

pub type Streamed<T> = BoxStream<'static, Result<T, Failure>>;

/// Calls a macro with the calls that have one request and one response, as `name(Request) -> Response;`.
#[macro_export]
macro_rules! with_calls {
    ($each:ident) => {
        $each! {
            create_service(CreateServiceRequest) -> CreateServiceResponse;
            update_service(UpdateServiceRequest) -> UpdateServiceResponse;
            remove_service(RemoveServiceRequest) -> RemoveServiceResponse;
            roll_back_service(RollBackServiceRequest) -> RollBackServiceResponse;
            get_service(GetServiceRequest) -> GetServiceResponse;
            get_usage(GetUsageRequest) -> GetUsageResponse;
            get_node(GetNodeRequest) -> GetNodeResponse;
            update_node(UpdateNodeRequest) -> UpdateNodeResponse;
            remove_node(RemoveNodeRequest) -> RemoveNodeResponse;
            get_cluster(GetClusterRequest) -> GetClusterResponse;
            list_managers(ListManagersRequest) -> ListManagersResponse;
            set_login(SetLoginRequest) -> SetLoginResponse;
            list_images(ListImagesRequest) -> ListImagesResponse;
            inspect_image(InspectImageRequest) -> InspectImageResponse;
            resolve_image(ResolveImageRequest) -> ResolveImageResponse;
            list_networks(ListNetworksRequest) -> ListNetworksResponse;
            create_network(CreateNetworkRequest) -> CreateNetworkResponse;
            remove_network(RemoveNetworkRequest) -> RemoveNetworkResponse;
            list_volumes(ListVolumesRequest) -> ListVolumesResponse;
            list_files(ListFilesRequest) -> ListFilesResponse;
            create_file(CreateFileRequest) -> CreateFileResponse;
            label_file(LabelFileRequest) -> LabelFileResponse;
            remove_file(RemoveFileRequest) -> RemoveFileResponse;
            read_config(ReadConfigRequest) -> ReadConfigResponse;
        }
    };
}

macro_rules! declare {
    ($($call:ident($request:ident) -> $response:ident;)*) => {
        /// Each method is the RPC of its name.
        #[async_trait::async_trait]
        pub trait Control: Send + Sync + 'static {
            $(async fn $call(&self, request: pb::$request) -> Result<pb::$response, Failure>;)*

            async fn watch(
                &self,
                request: pb::WatchRequest,
            ) -> Result<Streamed<pb::WatchResponse>, Failure>;

            async fn logs(
                &self,
                request: pb::LogsRequest,
            ) -> Result<Streamed<pb::LogsResponse>, Failure>;

            /// Returns the ways to the program and from it.
            async fn exec(
                &self,
                start: pb::ExecStart,
            ) -> Result<(mpsc::Sender<pb::ExecRequest>, Streamed<pb::ExecResponse>), Failure>;
        }
    };
}

with_calls!(declare);
