//! A node's configuration and key files. Released builds also read them, so they hold only keys that those know.

use std::{fmt::Display, fs, io, io::Write as _, os::unix::fs::OpenOptionsExt as _, path::Path};

/// Configuration for many nodes on one machine: small journal segments, no ballast.
pub const SMALL_CONFIG: &str =
    "[storage]\njournal_segment = \"34MiB\"\nballast = \"0B\"\nlow_water = \"1MiB\"\n[log]\nformat = \"text\"\n";

/// The start of `[node]`. `identity` holds the lines with the node's id or advertised addresses.
pub fn node_section(identity: &str, data: &Path, [client, peer, admin]: [impl Display; 3]) -> String {
    format!(
        "[node]\n{identity}data = \"{}\"\nlisten_client = \"{client}\"\nlisten_peer = \"{peer}\"\n\
         listen_admin = \"{admin}\"\n",
        data.display()
    )
}

/// The entry of an initial member, which follows `[cluster]`.
pub fn member_section(id: u64, client: impl Display, peer: impl Display) -> String {
    format!("\n[[cluster.nodes]]\nid = {id}\nclient = \"{client}\"\npeer = \"{peer}\"\n")
}

/// Writes a file that only its owner can read, as `kvd` requires of a key file.
pub fn write_private(path: &Path, text: &str) -> io::Result<()> {
    fs::File::options().write(true).create(true).truncate(true).mode(0o600).open(path)?.write_all(text.as_bytes())
}
