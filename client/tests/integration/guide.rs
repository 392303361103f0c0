//! The custom backend that the caching guide links to.

#[path = "../../examples/custom_backend.rs"]
mod custom_backend;

#[test]
fn custom_backend_example_runs() {
    custom_backend::main().unwrap();
}
