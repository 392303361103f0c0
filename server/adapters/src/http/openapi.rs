//! The OpenAPI document: paths from the route table, the components of the data routes from `components.json`, and
//! those of the admin routes from the protobuf descriptors.

use super::{
    admin, body,
    routes::{Handler, Input, KEY_IN_QUERY, Part, ROUTES, Route},
    txn::CONDITION_MEMBERS,
};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use serde_json::{Map, Value, json};
use std::sync::LazyLock;

pub fn text() -> &'static str {
    static TEXT: LazyLock<String> = LazyLock::new(|| format!("{:#}\n", document()));
    &TEXT
}

fn reference(section: &str, name: &str) -> Value {
    json!({ "$ref": format!("#/components/{section}/{name}") })
}

fn document() -> Value {
    let mut components: Value = serde_json::from_str(include_str!("components.json")).expect("it is JSON");
    let mut paths = json!({});
    for route in ROUTES {
        paths[route.path][route.method.to_lowercase()] = operation(route, &mut components["schemas"]);
    }
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Kvorum",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "Any node answers any request. Credentials are needed if access control is on.",
        },
        "security": [{}, { "token": [] }, { "password": [] }],
        "paths": paths,
        "components": components,
    })
}

fn operation(route: &Route, schemas: &mut Value) -> Value {
    let in_path = route.path.split('{').filter_map(|rest| rest.split_once('}')).map(|(name, _)| format!("path.{name}"));
    let others = route.parameters().map(|name| match name {
        "key" if route.has_key_in_query() => "required.key".to_owned(),
        _ => name.to_owned(),
    });
    let names = in_path.chain(others);
    let mut parameters: Vec<Value> = names.map(|name| reference("parameters", &name)).collect();
    let successes = route.responses.iter().map(|(status, name)| (status.to_string(), reference("responses", name)));
    let failure = if route.method == "HEAD" { "Failed" } else { "Problem" };
    let failures = ["4XX", "5XX"].map(|range| (range.to_owned(), reference("responses", failure)));
    let mut responses: Value = successes.chain(failures).collect();
    let mut content = match route.input {
        Input::None => None,
        Input::Value => Some(json!({ body::BINARY: { "schema": { "type": "string", "format": "binary" } } })),
        Input::Json(name, _) => Some(json!({ body::JSON: { "schema": reference("schemas", name) } })),
    };
    if let Handler::Admin { bound } = route.handler {
        let fields = admin::free_fields(route, bound);
        let reply = message_schema(&admin::response(route), schemas);
        responses["200"] = json!({ "description": "The reply", "content": { body::JSON: { "schema": reply } } });
        match &mut content {
            Some(content) => content[body::JSON]["schema"] = object_schema(&fields, schemas),
            None => {
                parameters.extend(fields.iter().map(
                    |field| json!({ "name": field.name(), "in": "query", "schema": field_schema(field, schemas) }),
                ))
            }
        }
    }
    let mut operation = json!({
        "operationId": operation_id(route),
        "summary": route.summary,
        "tags": [route.call.split('/').next()],
        "parameters": parameters,
        "responses": responses,
    });
    if let Some(mut content) = content {
        if let Some(json) = content.get_mut(body::JSON) {
            allow_null_members(&mut json["schema"], schemas);
        }
        let is_required = matches!(route.input, Input::Json(..));
        operation["requestBody"] = json!({ "required": is_required, "content": content });
    }
    operation
}

/// States in a request's schema, and in those that it refers to, that a `null` member counts as absent, unless it is
/// a condition.
fn allow_null_members(schema: &mut Value, schemas: &mut Value) {
    if let Some(name) = schema["$ref"].as_str().and_then(|path| path.rsplit('/').next()) {
        // Bytes are no object with members. Taking the others out ends the recursion of one that contains itself.
        if name != "Bytes" {
            let mut named = schemas[name].take();
            allow_null_members(&mut named, schemas);
            schemas[name] = named;
        }
        return;
    }
    if let Some(items) = schema.get_mut("items") {
        allow_null_members(items, schemas);
    }
    if let Some(Value::Array(choices)) = schema.get_mut("oneOf") {
        for choice in choices {
            allow_null_members(choice, schemas);
        }
    }
    if schema["additionalProperties"] != false {
        return;
    }
    let required = schema["required"].as_array().cloned().unwrap_or_default();
    let Some(Value::Object(properties)) = schema.get_mut("properties") else { return };
    for (name, property) in properties {
        allow_null_members(property, schemas);
        if !required.iter().any(|required| required == name.as_str()) && !CONDITION_MEMBERS.contains(&name.as_str()) {
            *property = json!({ "anyOf": [property.take(), { "type": "null" }] });
        }
    }
}

/// The name of the call, where that describes the route.
fn operation_id(route: &Route) -> String {
    let name = match (route.handler, route.method) {
        (Handler::Get, "HEAD") => "KvHead".to_owned(),
        (Handler::GetMany, _) => "KvGetMany".to_owned(),
        (Handler::DeleteRange, _) => "KvDeleteRange".to_owned(),
        (Handler::Patch, _) => "KvChangeSet".to_owned(),
        (Handler::Admin { bound: "names" }, _) => "KeyspacesGet".to_owned(),
        _ => route.call.replace('/', ""),
    };
    match route.part {
        Part::All if route.path == KEY_IN_QUERY => name + "ByQuery",
        Part::All => name,
        Part::Field(field) | Part::Message(field) => name + &field[..1].to_uppercase() + &field[1..],
    }
}

/// Adds the schema of a message to `schemas`, and refers to it.
fn message_schema(message: &MessageDescriptor, schemas: &mut Value) -> Value {
    let name = message.full_name();
    if schemas.get(name).is_none() {
        // Ends the recursion of a message that contains itself.
        schemas[name] = Value::Null;
        schemas[name] = object_schema(&message.fields().collect::<Vec<_>>(), schemas);
    }
    reference("schemas", name)
}

fn object_schema(fields: &[FieldDescriptor], schemas: &mut Value) -> Value {
    let mut properties = Map::new();
    for field in fields {
        properties.insert(field.name().to_owned(), field_schema(field, schemas));
    }
    json!({ "type": "object", "properties": properties, "additionalProperties": false })
}

fn field_schema(field: &FieldDescriptor, schemas: &mut Value) -> Value {
    let mut schema = match field.kind() {
        Kind::Message(entry) if field.is_map() => {
            json!({ "type": "object", "additionalProperties": field_schema(&entry.map_entry_value_field(), schemas) })
        }
        Kind::Message(message) => message_schema(&message, schemas),
        Kind::Enum(words) => json!({ "enum": admin::enum_words(&words).into_values().collect::<Value>() }),
        Kind::Bool => json!({ "type": "boolean" }),
        Kind::String => json!({ "type": "string" }),
        Kind::Bytes => reference("schemas", "Bytes"),
        Kind::Double | Kind::Float => json!({ "type": "number" }),
        Kind::Uint32 | Kind::Fixed32 => json!({ "type": "integer", "minimum": 0, "maximum": u32::MAX }),
        Kind::Uint64 | Kind::Fixed64 => json!({ "type": "integer", "minimum": 0, "maximum": u64::MAX }),
        _ => json!({ "type": "integer" }),
    };
    if field.is_list() {
        schema = json!({ "type": "array", "items": schema });
    }
    if let Some(comment) = comment(field) {
        schema["description"] = comment.into();
    }
    schema
}

/// What the `.proto` file says about a field.
fn comment(field: &FieldDescriptor) -> Option<String> {
    let file = field.parent_file();
    let locations = &file.file_descriptor_proto().source_code_info.as_ref()?.location;
    let location = locations.iter().find(|location| location.path == field.path())?;
    let comment = location.leading_comments.as_ref().or(location.trailing_comments.as_ref())?;
    Some(comment.split_whitespace().collect::<Vec<_>>().join(" "))
}
