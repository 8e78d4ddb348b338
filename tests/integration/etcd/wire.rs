//! Calls etcd's methods by name, with messages in protobuf's JSON mapping. Bytes fields are written
//! as text, with one character per byte.

use std::sync::LazyLock;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use futures::channel::mpsc::{UnboundedSender, unbounded};
use kontiki_tests::processes::DEADLINE;
use prost::Message as _;
use prost_reflect::{
    DescriptorPool, DynamicMessage, MessageDescriptor, MethodDescriptor, SerializeOptions,
};
use serde_json::{Value, json};
use tokio::time::timeout;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status, Streaming};

static POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(kontiki_etcd::pb::FILE_DESCRIPTOR_SET).unwrap());

/// Looks up a method by a name such as `KV.Put`.
fn method(name: &str) -> MethodDescriptor {
    let (service, method) = name.split_once('.').unwrap();
    let service = POOL.services().find(|found| found.name() == service).unwrap();
    service.methods().find(|found| found.name() == method).unwrap()
}

/// Applies `change` to the strings in a message that represent bytes.
fn map_bytes(value: &mut Value, has_names: bool, is_bytes: bool, change: fn(&str) -> String) {
    match value {
        Value::String(text) if is_bytes => *text = change(text),
        Value::Array(all) => {
            all.iter_mut().for_each(|one| map_bytes(one, has_names, is_bytes, change))
        }
        Value::Object(fields) => fields.iter_mut().for_each(|(name, field)| {
            let is_bytes = ["key", "range_end", "value", "keys"].contains(&name.as_str())
                || (has_names && name == "name");
            map_bytes(field, has_names, is_bytes, change);
        }),
        _ => {}
    }
}

/// Encodes a request's bytes fields in base64, as the gateway expects.
pub(crate) fn to_wire(name: &str, mut request: Value) -> Value {
    let encode = |text: &str| {
        BASE64_STANDARD.encode(text.chars().map(|char| char as u8).collect::<Vec<_>>())
    };
    map_bytes(
        &mut request,
        name.starts_with("Lock") || name.starts_with("Election"),
        false,
        encode,
    );
    request
}

/// Decodes a response's bytes fields from base64.
pub(crate) fn from_wire(name: &str, mut response: Value) -> Value {
    let decode =
        |text: &str| BASE64_STANDARD.decode(text).unwrap().into_iter().map(char::from).collect();
    map_bytes(
        &mut response,
        name.starts_with("Lock") || name.starts_with("Election"),
        false,
        decode,
    );
    response
}

/// Parses a 64-bit number, which JSON encodes as a string and omits if it is zero.
pub(crate) fn number(value: &Value) -> i64 {
    value.as_str().map_or(0, |text| text.parse().unwrap())
}

pub(crate) fn revision(response: &Value) -> i64 {
    number(&response["header"]["revision"])
}

#[derive(Clone)]
struct Dynamic(MessageDescriptor);

impl Codec for Dynamic {
    type Encode = DynamicMessage;
    type Decode = DynamicMessage;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        self.clone()
    }

    fn decoder(&mut self) -> Self {
        self.clone()
    }
}

impl Encoder for Dynamic {
    type Item = DynamicMessage;
    type Error = Status;

    fn encode(
        &mut self,
        message: DynamicMessage,
        buffer: &mut EncodeBuf<'_>,
    ) -> Result<(), Status> {
        message.encode(buffer).map_err(|error| Status::internal(error.to_string()))
    }
}

impl Decoder for Dynamic {
    type Item = DynamicMessage;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<DynamicMessage>, Status> {
        Ok(Some(DynamicMessage::decode(self.0.clone(), buffer).unwrap()))
    }
}

/// An open call.
pub(crate) struct Stream {
    name: String,
    requests: UnboundedSender<DynamicMessage>,
    responses: Streaming<DynamicMessage>,
}

fn message(name: &str, request: Value) -> DynamicMessage {
    DynamicMessage::deserialize(method(name).input(), to_wire(name, request)).unwrap()
}

fn failure(status: Status) -> Value {
    json!({ "code": status.code() as i32, "message": status.message() })
}

impl Stream {
    pub(crate) fn send(&self, request: Value) {
        self.requests.unbounded_send(message(&self.name, request)).unwrap();
    }

    pub(crate) async fn next(&mut self) -> Result<Value, Value> {
        let response = timeout(DEADLINE, self.responses.message())
            .await
            .expect("a response comes")
            .map_err(failure)?;
        let options = SerializeOptions::new().use_proto_field_name(true);
        let response = response
            .expect("the stream goes on")
            .serialize_with_options(serde_json::value::Serializer, &options);
        Ok(from_wire(&self.name, response.unwrap()))
    }

    /// Returns the next `count` watch events, regardless of how they are batched.
    pub(crate) async fn events(&mut self, count: usize) -> Vec<Value> {
        let mut events = Vec::new();
        while events.len() < count {
            let response = self.next().await.unwrap();
            events.extend(
                response["events"]
                    .as_array()
                    .unwrap_or_else(|| panic!("no events: {response}"))
                    .clone(),
            );
        }
        events
    }
}

/// A connection to one front end.
#[derive(Clone)]
pub(crate) struct Etcd {
    pub addr: String,
    pub channel: Channel,
    /// Whether calls have the metadata `hasleader`.
    pub needs_leader: bool,
    /// The token that calls carry.
    pub token: Option<String>,
}

impl Etcd {
    pub(crate) fn new(addr: &str) -> Self {
        let channel = Endpoint::from_shared(format!("http://{addr}")).unwrap().connect_lazy();
        Self { addr: addr.to_owned(), channel, needs_leader: false, token: None }
    }

    /// Opens a call and sends its first request. The request stream stays open only for
    /// client-streaming methods.
    pub(crate) async fn open(&self, name: &str, first: Option<Value>) -> Result<Stream, Value> {
        let method = method(name);
        let (requests, sent) = unbounded();
        first.into_iter().for_each(|first| requests.unbounded_send(message(name, first)).unwrap());
        if !method.is_client_streaming() {
            requests.close_channel();
        }
        let mut grpc =
            tonic::client::Grpc::new(self.channel.clone()).max_decoding_message_size(usize::MAX);
        let mut request = Request::new(sent);
        if self.needs_leader {
            request.metadata_mut().insert("hasleader", "true".parse().unwrap());
        }
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.parse().unwrap());
        }
        grpc.ready().await.unwrap();
        let path =
            format!("/{}/{}", method.parent_service().full_name(), method.name()).parse().unwrap();
        let responses = grpc
            .streaming(request, path, Dynamic(method.output()))
            .await
            .map_err(failure)?
            .into_inner();
        Ok(Stream { name: name.to_owned(), requests, responses })
    }

    pub(crate) async fn call(&self, name: &str, request: Value) -> Result<Value, Value> {
        self.open(name, Some(request)).await?.next().await
    }

    pub(crate) async fn ok(&self, name: &str, request: Value) -> Value {
        self.call(name, request).await.unwrap_or_else(|error| panic!("{name}: {error}"))
    }

    /// Logs in, and returns a client that sends the token on the same connection.
    pub(crate) async fn login(&self, name: &str, password: &str) -> Self {
        let answer =
            self.ok("Auth.Authenticate", json!({ "name": name, "password": password })).await;
        Self { token: Some(answer["token"].as_str().unwrap().to_owned()), ..self.clone() }
    }

    /// Adds `root` with the password `rootpw`, and `app` with `apppw` and a role `app` for the keys
    /// under `app/`.
    pub(crate) async fn add_root_and_app(&self) {
        let perm = json!({ "permType": "READWRITE", "key": "app/", "range_end": "app0" });
        self.ok("Auth.RoleAdd", json!({ "name": "app" })).await;
        self.ok("Auth.RoleGrantPermission", json!({ "name": "app", "perm": perm })).await;
        for name in ["root", "app"] {
            self.ok("Auth.UserAdd", json!({ "name": name, "password": format!("{name}pw") })).await;
            self.ok("Auth.UserGrantRole", json!({ "user": name, "role": name })).await;
        }
    }

    /// Puts a key, and returns the revision.
    pub(crate) async fn put(&self, key: &str, value: &str) -> i64 {
        revision(&self.ok("KV.Put", json!({ "key": key, "value": value })).await)
    }

    /// Returns the `Range` response for all keys.
    pub(crate) async fn all(&self) -> Value {
        self.ok("KV.Range", json!({ "key": "\0", "range_end": "\0" })).await
    }

    /// Opens a watch stream with one watcher, and waits until it is created.
    pub(crate) async fn watch(&self, create: Value) -> Stream {
        let mut stream =
            self.open("Watch.Watch", Some(json!({ "create_request": create }))).await.unwrap();
        assert_eq!(stream.next().await.unwrap()["created"], true);
        stream
    }
}
