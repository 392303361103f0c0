//! Names the commit, and lets `kvd` find a prebuilt shared RocksDB without `LD_LIBRARY_PATH`.

#[path = "../tools/build/commit.rs"]
mod commit;

fn main() {
    commit::name_commit();
    println!("cargo:rerun-if-env-changed=ROCKSDB_LIB_DIR");
    if let Ok(directory) = std::env::var("ROCKSDB_LIB_DIR") {
        println!("cargo:rustc-link-arg=-Wl,-rpath,{directory}");
    }
}
