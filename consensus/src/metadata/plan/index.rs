//! Plans the creation and the drop of an index. The server checks what needs the query language: the type's name.

use super::{PlanBuilder, keyspace_spec::invalid};
use crate::metadata::{Row, check_indexable};
use kvorum_api::{
    AdminError,
    limits::{INDEX_FIELD_BYTES_MAX, INDEXES_MAX},
};
use kvorum_storage::index::IndexSpec;

impl PlanBuilder<'_> {
    pub(super) fn create_index(&mut self, keyspace: &str, field: &str, kind: &str) -> Result<(), AdminError> {
        let mut row = self.existing(keyspace)?.clone();
        check_indexable(row.mode)?;
        if [field, kind].iter().any(|text| text.is_empty() || text.len() > INDEX_FIELD_BYTES_MAX) {
            return Err(invalid(
                "index",
                format!("give a field and a type of 1 to {INDEX_FIELD_BYTES_MAX} bytes each"),
            ));
        }
        let indexes = &mut row.options.indexes;
        if let Some(index) = indexes.iter().find(|index| index.field == field) {
            return Err(AdminError::Exists { what: format!("index {field}:{} of keyspace {keyspace:?}", index.kind) });
        }
        if indexes.len() >= INDEXES_MAX {
            let problem = format!(
                "keyspace {keyspace} has {INDEXES_MAX} indexes, which is the limit: drop one with `kvctl index drop`"
            );
            return Err(invalid("index", problem));
        }
        // The serial grows with every change of the map.
        indexes.push(IndexSpec { id: self.counters.serial, field: field.to_owned(), kind: kind.to_owned() });
        self.keyspace = Some(row.id);
        self.put(Row::Keyspace(row));
        Ok(())
    }

    pub(super) fn drop_index(&mut self, keyspace: &str, field: &str) -> Result<(), AdminError> {
        let mut row = self.existing(keyspace)?.clone();
        let Some(at) = row.options.indexes.iter().position(|index| index.field == field) else {
            let field: String = field.chars().take(INDEX_FIELD_BYTES_MAX).collect();
            let what = format!("index on {field:?} in keyspace {keyspace}: see `kvctl index list {keyspace}`");
            return Err(AdminError::NotFound { what });
        };
        row.options.indexes.remove(at);
        self.keyspace = Some(row.id);
        self.put(Row::Keyspace(row));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use crate::metadata::{
        BootstrapConfig, ClusterMap, KeyspaceSpec, MetadataCommand, NodeRow, Row,
        plan::{plan, plan_bootstrap},
    };
    use kvorum_api::{Mode, NodeId, limits::INDEXES_MAX};
    use kvorum_storage::golden::golden;
    use std::collections::BTreeSet;

    fn new_map() -> ClusterMap {
        let node = NodeRow::of_this_build(NodeId(1), "a:1".to_owned(), "a:2".to_owned(), String::new(), 0);
        let ap = KeyspaceSpec { mode: Some(Mode::Ap), ..KeyspaceSpec::default() };
        let keyspaces = vec![("users".to_owned(), KeyspaceSpec::default()), ("carts".to_owned(), ap)];
        let plan = plan_bootstrap(&BootstrapConfig { nodes: vec![node], keyspaces }, 0).expect("it is valid");
        let mut map = ClusterMap::default();
        for edit in plan.edits {
            map.apply(edit);
        }
        map
    }

    fn run(map: &mut ClusterMap, command: MetadataCommand) -> Result<(), String> {
        for edit in plan(map, &command, 0, &BTreeSet::new()).map_err(|error| error.to_string())?.edits {
            map.apply(edit);
        }
        Ok(())
    }

    fn create(keyspace: &str, field: &str) -> MetadataCommand {
        MetadataCommand::CreateIndex { keyspace: keyspace.into(), field: field.into(), kind: "text".into() }
    }

    #[test]
    fn refusals_name_their_reason() {
        let mut map = new_map();
        assert!(run(&mut map, create("carts", "a")).unwrap_err().contains("--mode cp"));
        assert!(run(&mut map, create("users", "")).unwrap_err().contains("1 to 256 bytes"));
        for number in 0..INDEXES_MAX {
            run(&mut map, create("users", &format!("f{number}"))).unwrap();
        }
        assert!(run(&mut map, create("users", "f0")).unwrap_err().contains("already exists"));
        assert!(run(&mut map, create("users", "a")).unwrap_err().contains("the limit"));
    }

    #[test]
    fn index_survives_an_alter_and_gets_a_new_id_when_created_again() {
        let mut map = new_map();
        let drop = MetadataCommand::DropIndex { keyspace: "users".into(), field: "a".into() };
        run(&mut map, create("users", "a")).unwrap();
        let spec = KeyspaceSpec { has_leases: Some(true), ..KeyspaceSpec::default() };
        run(&mut map, MetadataCommand::AlterKeyspace { name: "users".into(), spec }).unwrap();
        let first = map.keyspace("users").unwrap().options.indexes[0].id;
        run(&mut map, drop.clone()).unwrap();
        assert!(run(&mut map, drop).unwrap_err().contains("there is no index"));
        run(&mut map, create("users", "a")).unwrap();
        assert!(map.keyspace("users").unwrap().options.indexes[0].id > first);
    }

    #[test]
    fn keyspace_format_7_golden_bytes() {
        let mut map = new_map();
        run(&mut map, create("users", "a")).unwrap();
        let mut row = map.keyspace("users").unwrap().clone();
        row.options.has_default_replicas = false;
        row.options.history.keep_ms = 1;
        let with_index = Row::Keyspace(row.clone());
        row.options.indexes.clear();
        let format_6 = Row::Keyspace(row).encode();
        let expected = [&[7][..], &format_6[1..], &golden("u32:1 u64:1 text:a text:text")[..]].concat();
        assert_eq!(with_index.encode(), expected);
        assert_eq!(Row::decode(with_index.key(), expected.into()), Ok(with_index));
    }
}
