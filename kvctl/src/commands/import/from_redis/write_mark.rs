//! Notices that a Redis was written during its copy, which may then lack keys or have old values.

use super::connection::{Connection, Server};

/// Redis counts its changes since its last save. A save therefore hides the changes before it.
pub struct WriteMark {
    changes: u64,
    saved_at: u64,
}

impl WriteMark {
    pub async fn of(server: &Server) -> anyhow::Result<WriteMark> {
        let info = Connection::open(server).await?.text(&["INFO", "persistence"]).await?;
        let number = |name: &str| info.lines().find_map(|line| line.strip_prefix(name)?.parse().ok()).unwrap_or(0);
        Ok(WriteMark { changes: number("rdb_changes_since_last_save:"), saved_at: number("rdb_last_save_time:") })
    }

    pub async fn check_unchanged(&self, server: &Server) -> anyhow::Result<()> {
        let now = WriteMark::of(server).await?;
        let counted_before = if now.saved_at == self.saved_at { self.changes } else { 0 };
        anyhow::ensure!(
            now.changes <= counted_before,
            "the Redis was written during the copy, so keys may be missing or old: stop its writers and repeat this, or \
             accept that with --allow-stale"
        );
        Ok(())
    }
}
