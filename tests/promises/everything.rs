//! A manager that answers each question with everything that its answer can hold, whatever was asked: so
//! programs of any release show every field that they know.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use cluster_identity::{
    Ca, Context, DEFAULT_VALIDITY, Protocol, Role, Subject, TlsIdentity, TlsServer, now_unix,
    serve_tls,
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

/// What every text is.
pub const TEXT: &str = "text";

/// What becomes of a question, by the name of its call.
type Answer = dyn Fn(&str) -> Result<Vec<u8>, Status> + Send + Sync;

/// Serves on loopback until it is dropped.
pub struct FakeManager {
    _runtime: Runtime,
}

impl FakeManager {
    /// Starts it, and writes a context file for it.
    pub fn start(context: &Path, answer: Arc<Answer>) -> Self {
        let ca = Ca::create("c1", now_unix()).expect("a CA");
        let member = |role, node_id: &str| {
            let subject =
                Subject { role, node_id: node_id.to_owned(), cluster_id: "c1".to_owned() };
            ca.issue(&subject, now_unix(), DEFAULT_VALIDITY).expect("a certificate")
        };
        let identity = TlsIdentity::new(member(Role::Manager, "m1")).expect("an identity");
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.expect("a runtime");
        let address: SocketAddr = runtime.block_on(async move {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
            let address = listener.local_addr().expect("the port");
            let incoming = serve_tls(listener, TlsServer::new(&identity, Protocol::Grpc));
            let server = tonic::transport::Server::builder().add_service(Control(answer));
            tokio::spawn(server.serve_with_incoming(incoming));
            address
        });
        Context::new("everything", vec![address.to_string()], &member(Role::Admin, "a1"))
            .and_then(|made| made.save(context))
            .expect("the context is written");
        Self { _runtime: runtime }
    }
}

#[derive(Clone)]
struct Control(Arc<Answer>);

impl tonic::server::NamedService for Control {
    const NAME: &'static str = "cluster.control.v1.Control";
}

impl Service<http::Request<Body>> for Control {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Infallible>;

    fn poll_ready(&mut self, _: &mut TaskContext<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let call = request.uri().path().rsplit('/').next().unwrap_or_default().to_owned();
        let say = Say((self.0)(&call));
        Box::pin(async move {
            let mut grpc = tonic::server::Grpc::new(ProstCodec::<Encoded, ()>::default());
            let mut answer = grpc.unary(say, request).await;
            answer
                .headers_mut()
                .insert(version::HEADER, (cluster_pb::types::v1::Release::Release04 as u32).into());
            Ok(answer)
        })
    }
}

struct Say(Result<Vec<u8>, Status>);

impl Service<Request<()>> for Say {
    type Response = Response<Encoded>;
    type Error = Status;
    type Future = std::future::Ready<Result<Self::Response, Status>>;

    fn poll_ready(&mut self, _: &mut TaskContext<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Request<()>) -> Self::Future {
        std::future::ready(self.0.clone().map(|bytes| Response::new(Encoded(bytes))))
    }
}

/// A message that is there as bytes.
#[derive(Debug, Default)]
struct Encoded(Vec<u8>);

impl prost::Message for Encoded {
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

/// The definitions of today's messages; older programs pass over what they do not know.
pub struct Definitions(FileDescriptorSet);

impl Definitions {
    pub fn today() -> Self {
        Self(FileDescriptorSet::decode(cluster_pb::DESCRIPTORS).expect("the definitions"))
    }

    /// The full answer to a call. Of a choice each `turn` takes another one.
    pub fn answer(&self, call: &str, turn: usize) -> Vec<u8> {
        let mut out = Vec::new();
        self.fill(self.message_of(call), turn, &mut out);
        out
    }

    /// The answer with nothing in it but an object that has no field set.
    pub fn bare_answer(&self, call: &str) -> Vec<u8> {
        let mut out = Vec::new();
        for field in
            self.message_of(call).field.iter().filter(|field| field.r#type() == Type::Message)
        {
            put_bytes(field, &[], &mut out);
        }
        out
    }

    /// Turns after which each value of each choice was there.
    pub fn turns(&self) -> usize {
        let messages = self.0.file.iter().flat_map(|file| &file.message_type);
        let enums =
            messages.flat_map(|message| &message.enum_type).map(|values| values.value.len());
        enums.max().unwrap_or(1)
    }

    fn message_of(&self, call: &str) -> &DescriptorProto {
        let calls =
            self.0.file.iter().flat_map(|file| &file.service).flat_map(|service| &service.method);
        let found = calls.into_iter().find(|method| method.name() == call);
        let name = found.unwrap_or_else(|| panic!("there is no call {call}")).output_type();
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

    fn values(&self, message: &DescriptorProto, name: &str) -> &EnumDescriptorProto {
        let short = name.rsplit('.').next();
        let own =
            message.enum_type.iter().find(|values| Some(values.name()) == short).map(|v| v.name());
        let all = self.0.file.iter().flat_map(|file| {
            file.enum_type.iter().chain(file.message_type.iter().flat_map(|m| &m.enum_type))
        });
        let found = all.into_iter().find(|values| Some(values.name()) == own.or(short));
        found.unwrap_or_else(|| panic!("there is no enum {name}"))
    }

    fn fill(&self, message: &DescriptorProto, turn: usize, out: &mut Vec<u8>) {
        for field in &message.field {
            if !is_chosen(message, field, turn) || field.name() == "next" {
                // A page after this one would be asked for, for ever.
                continue;
            }
            let repeated = field.label() == prost_types::field_descriptor_proto::Label::Repeated;
            for turn in turn..=turn + usize::from(repeated && map_entry(message, field).is_none()) {
                self.put(message, field, turn, out);
            }
            if field.name() == "labels" && map_entry(message, field).is_some() {
                put_bytes(field, &entry(STACK, TEXT), out);
            }
        }
    }

    fn put(
        &self,
        message: &DescriptorProto,
        field: &FieldDescriptorProto,
        turn: usize,
        out: &mut Vec<u8>,
    ) {
        match field.r#type() {
            Type::String | Type::Bytes => put_bytes(field, TEXT.as_bytes(), out),
            Type::Message => {
                let mut inner = Vec::new();
                self.fill(self.message(field.type_name()), turn, &mut inner);
                put_bytes(field, &inner, out);
            }
            Type::Enum => {
                let values = &self.values(message, field.type_name()).value;
                let value = values[turn % values.len()].number();
                put_number(field, u64::try_from(value).expect("no negative value"), out);
            }
            Type::Bool => put_number(field, 1, out),
            Type::Uint32 | Type::Uint64 | Type::Int32 | Type::Int64 => {
                put_number(field, turn as u64 + 1, out)
            }
            other => panic!("{}: nothing is known of {other:?}", field.name()),
        }
    }
}

/// The label by which `clusterctl stack` knows what belongs together.
const STACK: &str = "com.docker.stack.namespace";

/// An entry of a map, as a message.
fn entry(key: &str, value: &str) -> Vec<u8> {
    let mut out = Vec::new();
    for (number, text) in [(1, key), (2, value)] {
        encode_key(number, WireType::LengthDelimited, &mut out);
        encode_varint(text.len() as u64, &mut out);
        out.extend_from_slice(text.as_bytes());
    }
    out
}

/// Of a `oneof` one field is there.
fn is_chosen(message: &DescriptorProto, field: &FieldDescriptorProto, turn: usize) -> bool {
    let Some(choice) = field.oneof_index else { return true };
    let same = message.field.iter().filter(|other| other.oneof_index == Some(choice));
    let names: Vec<&str> = same.map(|other| other.name()).collect();
    names[turn % names.len()] == field.name()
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
