//! The profiles of replicas that run the last release.

use super::{Plan, PlanColumn};
use crate::{
    keyspace::{Profile, VALUE_COLUMN, shapes::Shape, types::MALFORMED},
    query::QueryError,
};

/// Such a replica reads `_value` as null where it is not JSON, and counts the row only in `not_json`.
pub(super) fn refuse_unread_values(plan: &Plan, profile: &Profile) -> Result<(), QueryError> {
    if profile.not_json == profile.malformed.count(&[MALFORMED]) {
        return Ok(());
    }
    let is_needed = |column: &PlanColumn| {
        column.spec.name() == VALUE_COLUMN && column.is_inferred() && !column.reference.is_only_tried
    };
    let Some(index) = plan.columns.iter().position(is_needed) else { return Ok(()) };
    if profile.shapes(index).count_if(|shape| shape <= Shape::Null) + profile.summary_rows() >= profile.rows {
        return Ok(());
    }
    let problem = "a node that is not upgraded yet cannot read a `_value` that is not JSON: finish the upgrade, or ask \
                   for null with try_cast";
    Err(QueryError::Values(problem.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keyspace::fixture::plan;
    use std::sync::Arc;

    #[test]
    fn sum_fails_if_a_replica_has_left_out_a_value() {
        let plan = plan("SELECT sum(_value)", "", &Arc::default());
        for (rows, not_json) in [(2, 0), (3, 1)] {
            let tally = r#"{"count":2,"rank":10,"example":"10"}"#;
            let shapes = format!(r#"[{{"Integer":{tally},"Retyped":{tally}}}]"#);
            let encoded = format!(r#"{{"rows":{rows},"not_json":{not_json},"names":[],"shapes":{shapes}}}"#);
            let profile = Profile::decode(encoded.as_bytes()).unwrap();
            assert_eq!(refuse_unread_values(&plan, &profile).is_err(), not_json > 0);
        }
    }
}
