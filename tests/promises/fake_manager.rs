//! A fake manager that responds to every RPC with all response fields set, regardless of the request. This makes the
//! `clusterctl` of any release print every field that it knows.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use cluster_identity::{
    AlpnProtocol, ClusterCa, Context, DEFAULT_VALIDITY, Role, Subject, TlsIdentity, TlsServer,
    now_unix, serve_tls,
};
use cluster_wire::version;
use prost::Message as _;
use prost::bytes::{Buf, BufMut};
use prost::encoding::{DecodeContext, WireType, encode_key, encode_varint, skip_field};
use prost_types::field_descriptor_proto::Type;
use prost_types::{DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet};
use tokio::runtime::Runtime;
use tonic::codegen::{BoxFuture, Context as TaskContext, Poll, Service, http};
use tonic::{Request, Response, Status, body::Body};
use tonic_prost::ProstCodec;

use crate::protocol::map_entry;

/// The value of every string field.
pub const TEXT: &str = "text";

/// Produces the encoded response for an RPC, given its method name.
type RpcHandler = dyn Fn(&str) -> Result<Vec<u8>, Status> + Send + Sync;

/// Serves on loopback until it is dropped.
pub struct FakeManager {
    _runtime: Runtime,
}

impl FakeManager {
    /// Starts the server, and writes a context file for it.
    pub fn start(context: &Path, handler: Arc<RpcHandler>) -> Self {
        let ca = ClusterCa::create("c1", now_unix()).expect("a CA");
        let issue = |role, node_id: &str| {
            let subject =
                Subject { role, node_id: node_id.to_owned(), cluster_id: "c1".to_owned() };
            ca.issue(&subject, now_unix(), DEFAULT_VALIDITY).expect("a certificate")
        };
        let identity = TlsIdentity::new(issue(Role::Manager, "m1")).expect("an identity");
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.expect("a runtime");
        let address: SocketAddr = runtime.block_on(async move {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
            let address = listener.local_addr().expect("the port");
            let incoming = serve_tls(listener, TlsServer::new(&identity, AlpnProtocol::Grpc));
            let server = tonic::transport::Server::builder().add_service(FakeControl(handler));
            tokio::spawn(server.serve_with_incoming(incoming));
            address
        });
        Context::new("everything", vec![address.to_string()], &issue(Role::Admin, "a1"))
            .and_then(|created| created.save(context))
            .expect("the context is written");
        Self { _runtime: runtime }
    }
}

#[derive(Clone)]
struct FakeControl(Arc<RpcHandler>);

impl tonic::server::NamedService for FakeControl {
    const NAME: &'static str = "cluster.control.v1.Control";
}

impl Service<http::Request<Body>> for FakeControl {
    type Response = http::Response<Body>;
    type Error = !;
    type Future = BoxFuture<Self::Response, !>;

    fn poll_ready(&mut self, _: &mut TaskContext<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let method = request.uri().path().rsplit('/').next().unwrap_or_default().to_owned();
        let service = FixedResponse((self.0)(&method));
        Box::pin(async move {
            let mut grpc = tonic::server::Grpc::new(ProstCodec::<EncodedMessage, ()>::default());
            let mut response = grpc.unary(service, request).await;
            response
                .headers_mut()
                .insert(version::HEADER, (cluster_pb::types::v1::Release::Release04 as u32).into());
            Ok(response)
        })
    }
}

struct FixedResponse(Result<Vec<u8>, Status>);

impl Service<Request<()>> for FixedResponse {
    type Response = Response<EncodedMessage>;
    type Error = Status;
    type Future = std::future::Ready<Result<Self::Response, Status>>;

    fn poll_ready(&mut self, _: &mut TaskContext<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Request<()>) -> Self::Future {
        std::future::ready(self.0.clone().map(|bytes| Response::new(EncodedMessage(bytes))))
    }
}

/// A protobuf message that is already encoded.
#[derive(Debug, Default)]
struct EncodedMessage(Vec<u8>);

impl prost::Message for EncodedMessage {
    fn encode_raw(&self, out: &mut impl BufMut) {
        out.put_slice(&self.0);
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire: WireType,
        input: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), prost::DecodeError> {
        skip_field(wire, tag, input, context)
    }

    fn encoded_len(&self) -> usize {
        self.0.len()
    }

    fn clear(&mut self) {
        self.0.clear();
    }
}

/// The current protobuf descriptors. Older binaries ignore the fields that they do not know.
pub struct ProtoDescriptors(FileDescriptorSet);

impl ProtoDescriptors {
    pub fn current() -> Self {
        Self(FileDescriptorSet::decode(cluster_pb::DESCRIPTORS).expect("the descriptors"))
    }

    /// Returns the response to an RPC with all fields set. Each `variant` selects other enum values and `oneof` fields.
    pub fn full_response(&self, rpc: &str, variant: usize) -> Vec<u8> {
        let mut out = Vec::new();
        self.fill(self.response_type(rpc), variant, &mut out);
        out
    }

    /// Returns a response in which only the message fields are present, each of them empty.
    pub fn minimal_response(&self, rpc: &str) -> Vec<u8> {
        let mut out = Vec::new();
        for field in
            self.response_type(rpc).field.iter().filter(|field| field.r#type() == Type::Message)
        {
            put_bytes(field, &[], &mut out);
        }
        out
    }

    /// Returns the number of variants that cover every value of every enum.
    pub fn variant_count(&self) -> usize {
        let messages = self.0.file.iter().flat_map(|file| &file.message_type);
        let enums =
            messages.flat_map(|message| &message.enum_type).map(|values| values.value.len());
        enums.max().unwrap_or(1)
    }

    fn response_type(&self, rpc: &str) -> &DescriptorProto {
        let methods =
            self.0.file.iter().flat_map(|file| &file.service).flat_map(|service| &service.method);
        let found = methods.into_iter().find(|method| method.name() == rpc);
        let name = found.unwrap_or_else(|| panic!("there is no RPC {rpc}")).output_type();
        self.message(name)
    }

    fn message(&self, name: &str) -> &DescriptorProto {
        let short = |file: &str| name.trim_start_matches('.').strip_prefix(file)?.strip_prefix('.');
        let found = self.0.file.iter().find_map(|file| {
            let mut path = short(file.package())?.split('.');
            let first = path.next()?;
            let outer = file.message_type.iter().find(|message| message.name() == first)?;
            path.try_fold(outer, |outer, name| {
                outer.nested_type.iter().find(|inner| inner.name() == name)
            })
        });
        found.unwrap_or_else(|| panic!("there is no message {name}"))
    }

    fn find_enum(&self, message: &DescriptorProto, name: &str) -> &EnumDescriptorProto {
        let short = name.rsplit('.').next();
        let nested =
            message.enum_type.iter().find(|values| Some(values.name()) == short).map(|v| v.name());
        let all = self.0.file.iter().flat_map(|file| {
            file.enum_type.iter().chain(file.message_type.iter().flat_map(|m| &m.enum_type))
        });
        let found = all.into_iter().find(|values| Some(values.name()) == nested.or(short));
        found.unwrap_or_else(|| panic!("there is no enum {name}"))
    }

    fn fill(&self, message: &DescriptorProto, variant: usize, out: &mut Vec<u8>) {
        for field in &message.field {
            if !is_selected(message, field, variant) || field.name() == "next" {
                // A page token in `next` would make the client request further pages forever.
                continue;
            }
            let repeated = field.label() == prost_types::field_descriptor_proto::Label::Repeated;
            for variant in
                variant..=variant + usize::from(repeated && map_entry(message, field).is_none())
            {
                self.put_field(message, field, variant, out);
            }
            if field.name() == "labels" && map_entry(message, field).is_some() {
                put_bytes(field, &encode_map_entry(STACK_LABEL, TEXT), out);
            }
        }
    }

    fn put_field(
        &self,
        message: &DescriptorProto,
        field: &FieldDescriptorProto,
        variant: usize,
        out: &mut Vec<u8>,
    ) {
        match field.r#type() {
            // Clients reject a spec with an unknown mode.
            Type::String if field.name() == "userns" => put_bytes(field, b"auto", out),
            Type::String | Type::Bytes => put_bytes(field, TEXT.as_bytes(), out),
            Type::Message => {
                let mut inner = Vec::new();
                self.fill(self.message(field.type_name()), variant, &mut inner);
                put_bytes(field, &inner, out);
            }
            Type::Enum => {
                let values = &self.find_enum(message, field.type_name()).value;
                let value = values[variant % values.len()].number();
                put_number(field, u64::try_from(value).expect("no negative value"), out);
            }
            // This flag replaces the loss `backup` with `unknown`, and both must appear.
            Type::Bool if field.name() == "may_be_on_node" => {
                put_number(field, variant as u64 % 2, out)
            }
            Type::Bool => put_number(field, 1, out),
            Type::Uint32 | Type::Uint64 | Type::Int32 | Type::Int64 => {
                put_number(field, variant as u64 + 1, out)
            }
            other => panic!("{}: unsupported field type {other:?}", field.name()),
        }
    }
}

/// The label by which `clusterctl stack` groups the objects of a stack.
const STACK_LABEL: &str = "com.docker.stack.namespace";

/// Encodes a map entry as a message.
fn encode_map_entry(key: &str, value: &str) -> Vec<u8> {
    let mut out = Vec::new();
    for (number, text) in [(1, key), (2, value)] {
        encode_key(number, WireType::LengthDelimited, &mut out);
        encode_varint(text.len() as u64, &mut out);
        out.extend_from_slice(text.as_bytes());
    }
    out
}

/// Returns whether `field` is set in this variant. Only one field of each `oneof` is.
fn is_selected(message: &DescriptorProto, field: &FieldDescriptorProto, variant: usize) -> bool {
    let Some(oneof) = field.oneof_index else { return true };
    let members = message.field.iter().filter(|other| other.oneof_index == Some(oneof));
    let names: Vec<&str> = members.map(|other| other.name()).collect();
    names[variant % names.len()] == field.name()
}

fn tag(field: &FieldDescriptorProto) -> u32 {
    u32::try_from(field.number()).expect("a field's number")
}

fn put_bytes(field: &FieldDescriptorProto, bytes: &[u8], out: &mut Vec<u8>) {
    encode_key(tag(field), WireType::LengthDelimited, out);
    encode_varint(bytes.len() as u64, out);
    out.extend_from_slice(bytes);
}

fn put_number(field: &FieldDescriptorProto, number: u64, out: &mut Vec<u8>) {
    encode_key(tag(field), WireType::Varint, out);
    encode_varint(number, out);
}
