//! Checks the built library. Being an integration test, this also makes `cargo test` build it.

use std::{env, fs};

#[test]
fn library_is_an_extension_module_without_libpython() {
    let name = format!("{}kvorum_python{}", env::consts::DLL_PREFIX, env::consts::DLL_SUFFIX);
    let library = fs::read(env::current_exe().unwrap().with_file_name(name)).unwrap();
    let contains = |text: &[u8]| library.windows(text.len()).any(|window| window == text);
    assert!(contains(b"PyInit__native") && !contains(b"libpython3"));
}
