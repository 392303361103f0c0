//! The refusal of joins, window functions and the like, with the Python lines that run the statement in DuckDB.

use super::{QueryError, SourceLocation, Table};
use crate::text::escaped;
use sqlparser::{
    keywords::Keyword,
    tokenizer::{Token, TokenWithSpan},
};

/// Tables that a refusal shows.
const TABLES_MAX: usize = 8;

/// `tables` are those of the statement. It is not repeated, because its literals may be keys or values.
pub fn not_supported(what: &str, place: SourceLocation, tables: &[Table]) -> QueryError {
    let example = [Table::Keyspace("orders".to_owned())];
    let tables = if tables.is_empty() { &example[..] } else { tables };
    let mut lines = "import duckdb".to_owned();
    if tables.iter().any(|table| matches!(table, Table::Keyspace(_))) {
        lines += ", kvorum\n  client = kvorum.connect(\"HOST:PORT\")";
    }
    for table in tables {
        if let Table::Keyspace(name) = table {
            let name = escaped(name, 64);
            lines += &format!("\n  duckdb.register({name:?}, client.keyspace({name:?}).dataset(nested=True))");
        }
    }
    let first = match &tables[0] {
        Table::File(path) => format!("'{}'", escaped(path, 200)),
        Table::Keyspace(name) if name.contains('-') => format!("\\\"{}\\\"", escaped(name, 64)),
        Table::Keyspace(name) => escaped(name, 64),
    };
    let message = format!(
        "{what} are not supported: a query reads one keyspace or file, row by row or in groups. DuckDB does it from \
         Python (for Polars, see docs/guide/queries.md):\n  {lines}\n  duckdb.sql(\"SELECT … FROM {first} …\").show()"
    );
    QueryError::Syntax { message, place }
}

/// Where a token is, within one pair of parentheses.
#[derive(Clone, Copy, PartialEq)]
enum Position {
    /// In no `SELECT`, as in `extract(year from at)`.
    Expression,
    /// In a `SELECT`, outside its `FROM`.
    Select,
    BeforeTable,
    AfterTable,
}

/// The first tables that the `SELECT`s of a text read. It takes tokens, because some forms are refused unparsed.
pub fn tables_in(tokens: &[TokenWithSpan]) -> Vec<Table> {
    let tokens: Vec<_> = tokens.iter().map(|it| &it.token).filter(|it| !matches!(it, Token::Whitespace(_))).collect();
    let mut tables = Vec::new();
    let mut subqueries = Vec::new();
    let mut outer = Vec::new();
    let mut position = Position::Expression;
    let mut previous = Keyword::NoKeyword;
    for (index, token) in tokens.iter().enumerate() {
        if let [Token::Word(name), Token::Word(word), Token::LParen, ..] = &tokens[index..]
            && word.keyword == Keyword::AS
        {
            subqueries.push(Table::Keyspace(name.value.clone()));
        }
        let keyword = if let Token::Word(word) = token { word.keyword } else { Keyword::NoKeyword };
        position = match (position, token, keyword) {
            (Position::BeforeTable, Token::LParen, _) => {
                outer.push(Position::AfterTable);
                Position::BeforeTable
            }
            (_, Token::LParen | Token::LBracket, _) => {
                outer.push(position);
                Position::Expression
            }
            (_, Token::RParen | Token::RBracket, _) => outer.pop().unwrap_or(position),
            (_, _, Keyword::SELECT | Keyword::WITH | Keyword::VALUES)
            | (Position::AfterTable, _, Keyword::BY | Keyword::WINDOW) => Position::Select,
            (Position::Select, _, Keyword::FROM) if previous != Keyword::DISTINCT => Position::BeforeTable,
            (Position::AfterTable, Token::Comma, _) | (_, _, Keyword::JOIN | Keyword::LATERAL) => Position::BeforeTable,
            (Position::BeforeTable, ..) => {
                if let Some(table) = table_at(&tokens[index..])
                    && tables.len() < TABLES_MAX
                    && !tables.contains(&table)
                    && !subqueries.contains(&table)
                {
                    tables.push(table);
                }
                Position::AfterTable
            }
            _ => position,
        };
        previous = keyword;
    }
    tables
}

/// `None` for a table function that reads no file.
fn table_at(tokens: &[&Token]) -> Option<Table> {
    match tokens {
        [Token::SingleQuotedString(path), ..] | [_, Token::LParen, Token::SingleQuotedString(path), ..] => {
            Some(Table::File(path.clone()))
        }
        [_, Token::LParen, ..] => None,
        [stem, Token::Period, extension, ..] => Some(Table::File(format!("{stem}.{extension}"))),
        [Token::Word(word), ..] if word.value.contains(['.', '/']) => Some(Table::File(word.value.clone())),
        [Token::Word(word), ..] => Some(Table::Keyspace(word.value.clone())),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use sqlparser::{dialect::DuckDbDialect, tokenizer::Tokenizer};

    #[test]
    fn every_table_is_found_once() {
        for (text, expected) in [
            ("select 1 from a x left join b on x.n in [c, d], \"e-f\", a order by g, h", "a b e-f"),
            ("with w as (select 1 from a) select 1 from w, (b join c using (d, e))", "a b c"),
            ("select extract(year from at), n is distinct from m from a where n in (select 1 from b)", "a b"),
            ("select 1 from a, lateral unnest(tags) t(tag) union select b, c from d", "a d"),
            ("select 1 from 'a.csv' join read_csv('b.csv', header = true), c.csv", "'a.csv' 'b.csv' 'c.csv'"),
            (")) select from", ""),
        ] {
            let tokens = Tokenizer::new(&DuckDbDialect {}, text).tokenize_with_location().unwrap();
            let names = tables_in(&tokens).into_iter().map(|table| match table {
                Table::Keyspace(name) => name,
                Table::File(path) => format!("'{path}'"),
            });
            assert_eq!(names.collect::<Vec<_>>().join(" "), expected, "{text}");
        }
    }
}
