//! The values of a query's placeholders.
//!
//! **Invariant.** A value travels beside the text of the query, so it cannot change what the query does.

use kvorum_api::proto;

/// The value of a placeholder: `?`, `$1` or `$name`. Numbers, booleans, strings, options and vectors convert into one.
///
/// ```no_run
/// # use kvorum_client::query::Parameter;
/// # async fn example(client: kvorum_client::Client) -> Result<(), kvorum_client::ClientError> {
/// let query = client.keyspace("orders").query("SELECT * WHERE customer IN ? AND day >= ?");
/// let answer = query.param(vec!["O'Hara", "Ito"]).param(Parameter::date("2024-01-31")).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Parameter {
    json: String,
}

/// The node checks the text of a typed value, and refuses the query if it is malformed.
impl Parameter {
    /// SQL null.
    #[must_use]
    pub fn null() -> Parameter {
        Parameter::from_json("null")
    }

    /// An instant, such as `2024-01-31T09:30:00Z`.
    #[must_use]
    pub fn timestamp(text: &str) -> Parameter {
        Parameter::typed("timestamp", text)
    }

    /// A day, such as `2024-01-31`.
    #[must_use]
    pub fn date(text: &str) -> Parameter {
        Parameter::typed("date", text)
    }

    /// A time of day, such as `09:30:00`.
    #[must_use]
    pub fn time(text: &str) -> Parameter {
        Parameter::typed("time", text)
    }

    /// A duration, such as `2 days 3 hours`.
    #[must_use]
    pub fn interval(text: &str) -> Parameter {
        Parameter::typed("interval", text)
    }

    /// An exact number, such as `-12.50`.
    #[must_use]
    pub fn decimal(text: &str) -> Parameter {
        Parameter::typed("decimal", text)
    }

    /// A value as the HTTP API takes it: a JSON scalar, an array, or an object such as `{"date": "2024-01-31"}`.
    pub fn from_json(json: impl Into<String>) -> Parameter {
        Parameter { json: json.into() }
    }

    fn typed(kind: &str, text: &str) -> Parameter {
        Parameter::from_json(format!("{{\"{kind}\":{}}}", quoted(text)))
    }

    /// An empty name makes it the next positional parameter.
    pub(super) fn named(self, name: String) -> proto::QueryParameter {
        proto::QueryParameter { name, json: self.json }
    }
}

/// The JSON string of `text`.
fn quoted(text: &str) -> String {
    let mut json = String::from('"');
    for letter in text.chars() {
        match letter {
            '"' | '\\' => json.extend(['\\', letter]),
            '\0'..='\x1f' => json.push_str(&format!("\\u{:04x}", u32::from(letter))),
            _ => json.push(letter),
        }
    }
    json.push('"');
    json
}

macro_rules! from_literal {
    ($($type:ty),*) => {$(
        impl From<$type> for Parameter {
            fn from(value: $type) -> Parameter {
                Parameter::from_json(value.to_string())
            }
        }
    )*};
}

from_literal!(bool, i32, i64, u32, u64);

impl From<f64> for Parameter {
    fn from(number: f64) -> Parameter {
        // As text it keeps every bit, and may be infinite.
        Parameter::typed("double", &format!("{number:e}"))
    }
}

impl From<&str> for Parameter {
    fn from(text: &str) -> Parameter {
        Parameter::from_json(quoted(text))
    }
}

impl From<String> for Parameter {
    fn from(text: String) -> Parameter {
        text.as_str().into()
    }
}

impl<T: Into<Parameter>> From<Option<T>> for Parameter {
    fn from(value: Option<T>) -> Parameter {
        value.map_or_else(Parameter::null, Into::into)
    }
}

impl<T: Into<Parameter>> From<Vec<T>> for Parameter {
    fn from(values: Vec<T>) -> Parameter {
        let items: Vec<String> = values.into_iter().map(|value| value.into().json).collect();
        Parameter::from_json(format!("[{}]", items.join(",")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_cannot_leave_its_json_string() {
        let list = Parameter::from(vec![Some("a\",\"b\\\n"), None]);
        assert_eq!(list.json, r#"["a\",\"b\\\u000a",null]"#);
        assert_eq!(Parameter::date("\"}").json, r#"{"date":"\"}"}"#);
    }
}
