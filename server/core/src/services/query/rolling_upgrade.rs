//! The shard tasks of a coordinator that runs the last release.
//!
//! It merges this node's partial result by its own plan, so this node must make the same one or refuse.

use super::QueryFailure;
use kvorum_analytics::{
    LogicalType,
    schema::{ColumnSource, Field, Schema},
};
use kvorum_api::proto;

/// The schema that such a coordinator plans with: its indexes declare their types. Any other sends no indexes.
pub fn with_index_types(schema: Option<Schema>, bindings: &proto::QueryBindings) -> Option<Schema> {
    if bindings.indexes.is_empty() {
        return schema;
    }
    let declared = schema.iter().flat_map(Schema::typed_fields);
    let mut columns: Vec<(Field, LogicalType)> = declared.map(|(field, logical)| (field.clone(), logical)).collect();
    for index in &bindings.indexes {
        let Some(logical) = LogicalType::from_word(&index.r#type) else { continue };
        if columns.iter().all(|(field, _)| field.name != index.field) {
            let field = Field { name: index.field.clone(), kind: logical.physical(), origin: ColumnSource::Field };
            columns.push((field, logical));
        }
    }
    Schema::with_types(columns).ok()
}

/// Such a coordinator asks for estimates once an exact aggregate has run out of memory.
pub fn refuse_estimates(request: &proto::ShardQueryRequest) -> Result<(), QueryFailure> {
    if request.approximate {
        let problem = "the exact aggregate needs more memory than query.memory_max: ask for an estimate with \
                       approx_count_distinct, approx_median or approx_quantile";
        return Err(QueryFailure::Invalid(problem.to_owned()));
    }
    Ok(())
}
