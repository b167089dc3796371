//! The subset of the cluster API on which the Docker API is implemented.
//!
//! The generated gRPC trait `Control` has about eighty methods, and its streams can only come from a connection. The
//! smaller trait in this module is implemented by `clusterctl` with a gRPC client, and by a manager with its own
//! handlers.

use cluster_pb::control::v1 as pb;
use cluster_wire::ApiError;
use futures::stream::BoxStream;
use tokio::sync::mpsc;

pub type RpcStream<T> = BoxStream<'static, Result<T, ApiError>>;

/// Invokes a macro with the list of unary RPCs, each written as `name(Request) -> Response;`.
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
        /// Client for the cluster API. Each method calls the RPC of the same name.
        #[async_trait::async_trait]
        pub trait Control: Send + Sync + 'static {
            $(async fn $call(&self, request: pb::$request) -> Result<pb::$response, ApiError>;)*

            async fn watch(
                &self,
                request: pb::WatchRequest,
            ) -> Result<RpcStream<pb::WatchResponse>, ApiError>;

            async fn logs(
                &self,
                request: pb::LogsRequest,
            ) -> Result<RpcStream<pb::LogsResponse>, ApiError>;

            /// Starts a process in a container, and returns the request sender and the response stream.
            async fn exec(
                &self,
                start: pb::ExecStart,
            ) -> Result<(mpsc::Sender<pb::ExecRequest>, RpcStream<pb::ExecResponse>), ApiError>;
        }
    };
}

with_calls!(declare);
