//! Checks the built library. Being an integration test, this also makes `cargo test` build it.

use kvorum_launcher::library::built_library;
use std::fs;

#[test]
fn library_is_an_extension_module_without_libpython() {
    let library = fs::read(built_library("kvorum-python").unwrap()).unwrap();
    let contains = |text: &[u8]| library.windows(text.len()).any(|window| window == text);
    assert!(contains(b"PyInit__native") && !contains(b"libpython3"));
}
