//! The custom backend of the caching guide: it runs, and the guide shows all of it.

#[path = "../../examples/custom_backend.rs"]
mod custom_backend;

#[test]
fn custom_backend_example_runs() {
    custom_backend::main().unwrap();
}

#[test]
fn caching_guide_shows_the_example_as_it_is() {
    let example = include_str!("../../examples/custom_backend.rs");
    let (_header, code) = example.split_once("\n\n").unwrap();
    assert!(include_str!("../../../docs/guide/caching.md").contains(code), "copy the example into the guide");
}
