//! Passes the names of the enabled `bug-NAME` features to `planted.rs`.

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    let features = std::env::var("CARGO_CFG_FEATURE").unwrap_or_default();
    let bugs: Vec<&str> = features.split(',').filter(|feature| feature.starts_with("bug-")).collect();
    println!("cargo:rustc-env=KVORUM_BUG_FEATURES={}", bugs.join(","));
}
