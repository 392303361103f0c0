//! Names the commit.

#[path = "../tools/build/commit.rs"]
mod commit;

fn main() {
    commit::name_commit();
}
