//! Checks the built library. Cargo builds a `cdylib` for `cargo test` only if its package has an integration test.

use std::{env, fs};

#[test]
fn library_is_an_extension_module_without_libpython() {
    let name = format!("{}kvorum_python{}", env::consts::DLL_PREFIX, env::consts::DLL_SUFFIX);
    let library = fs::read(env::current_exe().unwrap().with_file_name(name)).unwrap();
    let contains = |text: &[u8]| library.windows(text.len()).any(|window| window == text);
    assert!(contains(b"PyInit__native") && !contains(b"libpython3"));
}
