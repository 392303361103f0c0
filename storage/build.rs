//! Compiles the C++ adapter to RocksDB's encrypted file system, against the headers of the version that is linked.

fn main() {
    let source = "src/engine/rocks/encrypted_env.cc";
    println!("cargo::rerun-if-changed={source}");
    #[cfg(feature = "rocks")]
    {
        let sources = std::env::var("DEP_ROCKSDB_CARGO_MANIFEST_DIR").expect("librocksdb-sys names its directory");
        let mut build = cc::Build::new();
        build.cpp(true).std("c++20").define("NDEBUG", None).flag("-isystem").flag(format!("{sources}/rocksdb/include"));
        build.file(source).compile("kvorum_encrypted_env");
    }
}
