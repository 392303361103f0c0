//! The SQL dialect: DuckDB's, corrected where `sqlparser` reads it differently.
//!
//! `doc -> 'a'` is not a lambda, `count_if(x = 1)` has no named argument, and `||` binds less tightly than `+`.

use sqlparser::{
    dialect::{Dialect, DuckDbDialect, Precedence},
    parser::{Parser, ParserError},
    tokenizer::Token,
};
use std::any::TypeId;

#[derive(Debug)]
pub struct KvorumDialect;

/// Takes these answers from DuckDB's dialect.
macro_rules! as_in_duckdb {
    ($($question:ident)*) => {
        $(fn $question(&self) -> bool {
            DuckDbDialect {}.$question()
        })*
    };
}

impl Dialect for KvorumDialect {
    fn dialect(&self) -> TypeId {
        DuckDbDialect {}.dialect()
    }

    fn is_identifier_start(&self, letter: char) -> bool {
        DuckDbDialect {}.is_identifier_start(letter)
    }

    fn is_identifier_part(&self, letter: char) -> bool {
        DuckDbDialect {}.is_identifier_part(letter)
    }

    fn get_next_precedence(&self, parser: &Parser<'_>) -> Option<Result<u8, ParserError>> {
        let is_concat = parser.peek_token_ref().token == Token::StringConcat;
        is_concat.then(|| Ok(self.prec_value(Precedence::PgOther)))
    }

    as_in_duckdb! {
        supports_trailing_commas supports_filter_during_aggregation supports_group_by_expr
        supports_bitwise_shift_operators supports_named_fn_args_with_assignment_operator supports_dictionary_syntax
        support_map_literal_syntax allow_extract_single_quotes supports_array_typedef_with_brackets
        supports_from_first_select supports_order_by_all supports_select_wildcard_exclude supports_notnull_operator
        supports_select_wildcard_replace supports_comma_separated_trim supports_numeric_literal_underscores
    }
}
