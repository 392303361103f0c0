//! Compiles the C++ adapters for what RocksDB's C API lacks, against the headers of the version that is linked.

fn main() {
    let adapters = ["src/engine/rocks/encrypted_env.cc", "src/engine/rocks/ingestion.cc"];
    for adapter in adapters {
        println!("cargo::rerun-if-changed={adapter}");
    }
    #[cfg(feature = "rocks")]
    {
        let sources = std::env::var("DEP_ROCKSDB_CARGO_MANIFEST_DIR").expect("librocksdb-sys names its directory");
        let mut build = cc::Build::new();
        build.cpp(true).std("c++20").define("NDEBUG", None).flag("-isystem").flag(format!("{sources}/rocksdb/include"));
        build.files(adapters).compile("kvorum_rocksdb_adapters");
    }
}
