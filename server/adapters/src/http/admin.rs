//! The admin routes: JSON transcoded to and from the gRPC messages by their descriptors.
//!
//! Members have the names of the fields. Integers are numbers, bytes are as in the data routes, and an enum value is
//! its lowercase name without the prefix.

use super::{
    body::{self, Response},
    json::{self, Object},
    problem::Problem,
    request::Request,
    routes::{Input, Part, Route},
    rpc,
};
use hyper::HeaderMap;
use kvorum_server_core::error::Error;
use prost::Message as _;
use prost_reflect::{
    DynamicMessage, EnumDescriptor, FieldDescriptor, Kind, MessageDescriptor, MethodDescriptor, ReflectMessage as _,
    Value as Field,
};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;

pub fn method(route: &Route) -> MethodDescriptor {
    kvorum_server_core::descriptors::method(route.call).expect("a route's call exists")
}

/// The fields that the route's body or query may give. `bound` is the one that its path gives.
pub fn free_fields(route: &Route, bound: &str) -> Vec<FieldDescriptor> {
    let request = method(route).input();
    match route.part {
        Part::All => request.fields().filter(|field| field.name() != bound).collect(),
        Part::Field(name) => request.fields().filter(|field| field.name() == name).collect(),
        Part::Message(name) => message_in(&request, name).fields().collect(),
    }
}

/// The message that the route responds with.
pub fn response(route: &Route) -> MessageDescriptor {
    let reply = method(route).output();
    if let Part::Message(name) = route.part { message_in(&reply, name) } else { reply }
}

fn message_in(outer: &MessageDescriptor, name: &str) -> MessageDescriptor {
    let field = outer.get_field_by_name(name).expect("a route's part exists");
    field.kind().as_message().expect("a route's part is a message").clone()
}

/// The members of the request that the body of a route gives.
fn request_members(route: &Route, bound: &str, mut body: Object) -> Result<Object, Problem> {
    if route.part == Part::All {
        return Ok(body);
    }
    let mut members = Map::new();
    for field in free_fields(route, bound) {
        if let Some(value) = body.take(field.name(), Ok)? {
            members.insert(field.name().to_owned(), value);
        }
    }
    body.finish()?;
    if let Part::Message(name) = route.part {
        members = Map::from_iter([(name.to_owned(), Value::Object(members))]);
    }
    Object::new(String::new(), members.into())
}

/// The values of an enum, by number.
pub fn enum_words(descriptor: &EnumDescriptor) -> BTreeMap<i32, String> {
    let prefix = descriptor.name().to_lowercase() + "_";
    let mut words = BTreeMap::new();
    for value in descriptor.values() {
        let word = value.name().to_lowercase();
        words.insert(value.number(), word.strip_prefix(&prefix).unwrap_or(&word).to_owned());
    }
    words
}

pub async fn call(request: &Request<'_>, bound: &str) -> Result<Response, Problem> {
    let method = method(request.route);
    let document = if request.route.input == Input::None { Object::default() } else { json::parse(&request.body)? };
    if !bound.is_empty() && document.members.contains_key(bound) {
        return Err(Problem::malformed(bound, "is given by the path: leave it out of the body"));
    }
    let mut document = request_members(request.route, bound, document)?;
    let from_path = request.capture(0)?;
    let parameters = request.parameters.iter().map(|(name, value)| (&**name, &**value));
    for (name, text) in parameters.chain([(bound.as_bytes(), &*from_path)]) {
        if let Some(field) = method.input().get_field_by_name(&String::from_utf8_lossy(name)) {
            add_parameter(&mut document, &field, text)?;
        }
    }
    let message = message(&method.input(), document)?.encode_to_vec();
    let reply = rpc::call(request, request.route.call, message).await?;
    let reply = DynamicMessage::decode(method.output(), reply).map_err(Error::internal)?;
    let reply = if let Part::Message(name) = request.route.part {
        // An absent message reads as one with the defaults.
        let part = reply.get_field_by_name(name).expect("a route's part exists");
        message_json(part.as_message().expect("a route's part is a message"))
    } else {
        message_json(&reply)
    };
    Ok(body::json_response(&reply, HeaderMap::new()))
}

/// Adds a part of the URL as the member that a body would have.
fn add_parameter(document: &mut Object, field: &FieldDescriptor, text: &[u8]) -> Result<(), Problem> {
    let text = String::from_utf8_lossy(text);
    let value = match field.kind() {
        Kind::String => Value::from(&*text),
        Kind::Bool => json::parse_flag(&text).map_or(Value::Null, Value::from),
        _ => text.parse::<u64>().map_or(Value::Null, Value::from),
    };
    match document.members.get_mut(field.name()) {
        Some(Value::Array(elements)) => elements.push(value),
        Some(_) => return Err(Problem::malformed(field.name(), "is given twice: keep one")),
        None if field.is_list() => _ = document.members.insert(field.name().to_owned(), vec![value].into()),
        None => _ = document.members.insert(field.name().to_owned(), value),
    }
    Ok(())
}

fn message(descriptor: &MessageDescriptor, mut document: Object) -> Result<DynamicMessage, Problem> {
    if descriptor.full_name() == "kv.v1.Grant" {
        document.refuse_null("keyspace", "name one, or leave the member out for the whole cluster")?;
        document.refuse_null("prefix", "name one, or leave the member out for the whole keyspace")?;
    }
    let mut message = DynamicMessage::new(descriptor.clone());
    for field in descriptor.fields() {
        let Some(value) = document.take(field.name(), Ok)? else { continue };
        let path = document.path_of(field.name());
        let kind = field.kind();
        let set = field.containing_oneof().and_then(|oneof| oneof.fields().find(|other| message.has_field(other)));
        if let Some(other) = set {
            return Err(Problem::malformed(&path, format!("is given together with {}: keep one", other.name())));
        }
        let value = if field.is_list() {
            let elements = json::array(value).map_err(|problem| Problem::malformed(&path, problem))?.into_iter();
            let element = |(index, element)| single(&kind, format!("{path}[{index}]"), element);
            Field::List(elements.enumerate().map(element).collect::<Result<_, _>>()?)
        } else {
            single(&kind, path.clone(), value)?
        };
        message.try_set_field(&field, value).map_err(|error| Problem::malformed(&path, error))?;
    }
    document.finish()?;
    Ok(message)
}

fn single(kind: &Kind, path: String, value: Value) -> Result<Field, Problem> {
    let converted = match kind {
        Kind::Message(descriptor) => return message(descriptor, Object::new(path, value)?).map(Field::Message),
        Kind::Enum(descriptor) => {
            let words = enum_words(descriptor);
            match words.iter().find(|(_, word)| value.as_str() == Some(word.as_str())) {
                Some((number, _)) => Ok(Field::EnumNumber(*number)),
                None => Err(format!("use {}", words.values().cloned().collect::<Vec<_>>().join(", "))),
            }
        }
        Kind::Bool => json::boolean(value).map(Field::Bool),
        Kind::String => json::string(value).map(Field::String),
        Kind::Bytes => json::bytes(value).map(Field::Bytes),
        Kind::Uint32 | Kind::Fixed32 => json::unsigned(value).map(Field::U32),
        _ => json::unsigned(value).map(Field::U64),
    };
    converted.map_err(|problem| Problem::malformed(&path, problem))
}

/// Every field but the optional ones that are absent.
fn message_json(message: &DynamicMessage) -> Value {
    let mut members = Map::new();
    for field in message.descriptor().fields() {
        if field.supports_presence() && !message.has_field(&field) {
            continue;
        }
        members.insert(field.name().to_owned(), field_json(&field.kind(), &message.get_field(&field)));
    }
    members.into()
}

fn field_json(kind: &Kind, value: &Field) -> Value {
    match value {
        Field::Bool(flag) => (*flag).into(),
        Field::I32(number) => (*number).into(),
        Field::I64(number) => (*number).into(),
        Field::U32(number) => (*number).into(),
        Field::U64(number) => (*number).into(),
        Field::F32(number) => (*number).into(),
        Field::F64(number) => (*number).into(),
        Field::String(text) => text.as_str().into(),
        Field::Bytes(bytes) => json!(json::of_bytes(bytes)),
        Field::EnumNumber(number) => kind.as_enum().and_then(|it| enum_words(it).remove(number)).into(),
        Field::Message(message) => message_json(message),
        Field::List(elements) => elements.iter().map(|element| field_json(kind, element)).collect(),
        Field::Map(entries) => {
            let kind = kind.as_message().map_or(Kind::String, |entry| entry.map_entry_value_field().kind());
            entries.iter().map(|(key, value)| (key.as_str().unwrap_or_default(), field_json(&kind, value))).collect()
        }
    }
}
