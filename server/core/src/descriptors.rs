//! The descriptors of the protocol, for code that handles any of its messages.

use kvorum_api::proto;
use prost_reflect::{DescriptorPool, MethodDescriptor};
use std::sync::LazyLock;

static POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(proto::DESCRIPTORS).expect("the build made them"));

/// The method of a call such as `Kv/Put`.
pub fn method(call: &str) -> Option<MethodDescriptor> {
    let (service, name) = call.split_once('/')?;
    let service = POOL.get_service_by_name(&format!("kv.v1.{service}"))?;
    service.methods().find(|method| method.name() == name)
}
