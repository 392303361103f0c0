//! Helpers over the parser's tree: operands, function calls, and the constructs that are refused by name.

use super::Comparison;
use sqlparser::ast::{
    AccessExpr, BinaryOperator, CeilFloorKind, DateTimeField, Expr as Syntax, FunctionArg, FunctionArgExpr,
    FunctionArgumentClause, FunctionArguments, Ident, InTarget, OrderByExpr, Subscript, TrimWhereField,
    Value as Literal,
};

/// The lower-case name and the arguments of a call, also of one with its own syntax such as `extract(year from at)`.
pub fn call_of(syntax: &Syntax) -> Option<(String, Vec<&Syntax>)> {
    let plain = CeilFloorKind::DateTimeField(DateTimeField::NoDateTime);
    let (name, arguments): (&str, Vec<&Syntax>) = match syntax {
        Syntax::Function(call) => {
            let list = if let FunctionArguments::List(list) = &call.args { &list.args[..] } else { &[] };
            let arguments = list.iter().filter_map(|argument| match argument {
                FunctionArg::Unnamed(FunctionArgExpr::Expr(expr)) => Some(expr),
                _ => None,
            });
            return Some((call.name.to_string().to_lowercase(), arguments.collect()));
        }
        Syntax::Extract { field, expr, .. } => {
            return Some((field.to_string().trim_matches('\'').to_lowercase(), vec![expr]));
        }
        Syntax::Ceil { expr, field } if *field == plain => ("ceil", vec![expr]),
        Syntax::Floor { expr, field } if *field == plain => ("floor", vec![expr]),
        Syntax::Position { expr, r#in } => ("strpos", vec![r#in, expr]),
        Syntax::Substring { expr, substring_from: Some(from), substring_for, .. } => {
            ("substr", [&**expr, from].into_iter().chain(substring_for.as_deref()).collect())
        }
        Syntax::Trim { trim_where, trim_what, expr, trim_characters } => {
            let name = match trim_where {
                Some(TrimWhereField::Leading) => "ltrim",
                Some(TrimWhereField::Trailing) => "rtrim",
                Some(TrimWhereField::Both) | None => "trim",
            };
            (name, [&**expr].into_iter().chain(trim_what.as_deref()).chain(trim_characters.iter().flatten()).collect())
        }
        _ => return None,
    };
    Some((name.to_owned(), arguments))
}

/// The expressions directly within one. Syntax that translation refuses has none.
pub fn operands(syntax: &Syntax) -> Vec<&Syntax> {
    match syntax {
        Syntax::Nested(expr)
        | Syntax::IsNull(expr)
        | Syntax::IsNotNull(expr)
        | Syntax::IsTrue(expr)
        | Syntax::IsNotTrue(expr)
        | Syntax::IsFalse(expr)
        | Syntax::IsNotFalse(expr)
        | Syntax::UnaryOp { expr, .. }
        | Syntax::Cast { expr, .. } => vec![expr],
        Syntax::BinaryOp { left, right, .. }
        | Syntax::IsDistinctFrom(left, right)
        | Syntax::IsNotDistinctFrom(left, right)
        | Syntax::AnyOp { left, right, .. }
        | Syntax::AllOp { left, right, .. }
        | Syntax::SimilarTo { expr: left, pattern: right, .. }
        | Syntax::Like { expr: left, pattern: right, .. }
        | Syntax::ILike { expr: left, pattern: right, .. } => vec![left, right],
        Syntax::Between { expr, low, high, .. } => vec![expr, low, high],
        Syntax::In { expr, target: InTarget::List(list), .. } => [&**expr].into_iter().chain(list).collect(),
        Syntax::Array(array) => array.elem.iter().collect(),
        Syntax::CompoundFieldAccess { root, access_chain } => {
            let mut operands = vec![&**root];
            for step in access_chain {
                if let AccessExpr::Subscript(Subscript::Index { index }) = step {
                    operands.push(index);
                }
            }
            operands
        }
        Syntax::Interval(interval) => vec![&interval.value],
        Syntax::Case { operand, conditions, else_result, .. } => {
            let arms = conditions.iter().flat_map(|arm| [&arm.condition, &arm.result]);
            operand.as_deref().into_iter().chain(arms).chain(else_result.as_deref()).collect()
        }
        _ => {
            let mut operands = call_of(syntax).map(|(_, arguments)| arguments).unwrap_or_default();
            if let Syntax::Function(call) = syntax {
                operands.extend(call.within_group.iter().map(|order| &order.expr).chain(call.filter.as_deref()));
                operands.extend(order_of(call).iter().map(|key| &key.expr));
            }
            operands
        }
    }
}

/// The keys of `ORDER BY` within the parentheses of a call.
pub fn order_of(call: &sqlparser::ast::Function) -> &[OrderByExpr] {
    match &call.args {
        FunctionArguments::List(list) => match &list.clauses[..] {
            [FunctionArgumentClause::OrderBy(keys)] => keys,
            _ => &[],
        },
        _ => &[],
    }
}

/// The first node, in preorder, for which `test` has a result.
pub fn find<'a, T>(syntax: &'a Syntax, test: &impl Fn(&'a Syntax) -> Option<T>) -> Option<T> {
    test(syntax).or_else(|| operands(syntax).into_iter().find_map(|operand| find(operand, test)))
}

/// The plural name of an SQL feature that is out of scope, if this node is one.
pub fn unsupported(syntax: &Syntax) -> Option<&'static str> {
    match syntax {
        Syntax::Subquery(_) | Syntax::In { target: InTarget::Subquery(_), .. } | Syntax::Exists { .. } => {
            Some("subqueries")
        }
        Syntax::Function(call) if matches!(call.args, FunctionArguments::Subquery(_)) => Some("subqueries"),
        Syntax::Function(call) if call.over.is_some() => Some("window functions"),
        Syntax::Function(call) if call.name.to_string().eq_ignore_ascii_case("unnest") => Some("calls of unnest"),
        Syntax::Rollup(_) | Syntax::Cube(_) | Syntax::GroupingSets(_) => Some("ROLLUP, CUBE and grouping sets"),
        Syntax::AtTimeZone { .. } => Some("time zones other than UTC"),
        _ => None,
    }
}

/// The column that an identifier names; `user.age` is one name.
pub fn column_name(syntax: &Syntax) -> Option<Ident> {
    match syntax {
        Syntax::Identifier(name) => Some(name.clone()),
        Syntax::CompoundIdentifier(parts) => {
            let names: Vec<&str> = parts.iter().map(|part| part.value.as_str()).collect();
            Some(Ident { value: names.join("."), ..parts[0].clone() })
        }
        _ => None,
    }
}

/// The text of a string literal.
pub fn string_of(syntax: &Syntax) -> Option<&str> {
    match syntax {
        Syntax::Value(value) => match &value.value {
            Literal::SingleQuotedString(text) => Some(text),
            _ => None,
        },
        _ => None,
    }
}

/// The digits of a number literal.
pub fn digits_of(syntax: &Syntax) -> Option<&str> {
    match syntax {
        Syntax::Value(value) => match &value.value {
            Literal::Number(text, _) => Some(text),
            _ => None,
        },
        _ => None,
    }
}

/// The expression without the parentheses around it.
pub fn bare(mut syntax: &Syntax) -> &Syntax {
    while let Syntax::Nested(inner) = syntax {
        syntax = inner;
    }
    syntax
}

/// A text that is equal for expressions that differ only in letter case or in the quoting of names.
pub fn normalized(syntax: &Syntax) -> String {
    let text = bare(syntax).to_string();
    let fold = |(index, piece): (usize, &str)| match index % 2 {
        0 => piece.to_lowercase().replace('"', ""),
        _ => format!("'{piece}'"),
    };
    text.split('\'').enumerate().map(fold).collect()
}

/// The comparison that an operator is.
pub fn comparison_of(operator: &BinaryOperator) -> Option<Comparison> {
    match operator {
        BinaryOperator::Eq => Some(Comparison::Equal),
        BinaryOperator::NotEq => Some(Comparison::NotEqual),
        BinaryOperator::Lt => Some(Comparison::Less),
        BinaryOperator::LtEq => Some(Comparison::LessOrEqual),
        BinaryOperator::Gt => Some(Comparison::Greater),
        BinaryOperator::GtEq => Some(Comparison::GreaterOrEqual),
        _ => None,
    }
}
