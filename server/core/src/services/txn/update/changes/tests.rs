//! What changes make of values, and which are refused.

use super::*;
use proptest::prelude::*;

fn apply(value: &str, changes: &str) -> Result<Option<String>, Rejection> {
    Changes::parse(changes).expect(changes).apply(Some(value.as_bytes()).filter(|value| !value.is_empty()))
}

#[test]
fn fields_change_and_the_rest_keeps_its_text() {
    let cases = [
        (r#"{"z": 1e400, "a": {"x" : 1.10}, "n": 1}"#, r#"{"add":{"n":2}}"#, r#"{"z":1e400,"a":{"x" : 1.10},"n":3}"#),
        (r#"{"price":0.1}"#, r#"{"add":{"price":0.2}}"#, r#"{"price":0.3}"#),
        (r#"{"n":9007199254740993}"#, r#"{"add":{"n":1e1}}"#, r#"{"n":9007199254741003}"#),
        (" 5\n", r#"{"add":{"$":{"by":-5,"min":0}}}"#, "0"),
        ("", r#"{"add":{"$":-1}}"#, "-1"),
        ("", r#"{"set":{"user.\"a.b\"":null,"$.user.tags":[1]}}"#, r#"{"user":{"a.b":null,"tags":[1]}}"#),
        (r#"{"a":[{"n":1},2,3],"b":0}"#, r#"{"remove":["a[1]","b","c.d"],"add":{"a[0].n":1}}"#, r#"{"a":[{"n":2},3]}"#),
        ("[1]", "\u{feff}{\"set\":{\"[0]\":\"é\"}}", r#"["é"]"#),
        ("{}", r#"{"add":{"a.n":1},"set":{"a":{"n":2},"first name":"x"}}"#, r#"{"a":{"n":3},"first name":"x"}"#),
    ];
    for (value, changes, expected) in cases {
        assert_eq!(apply(value, changes), Ok(Some(expected.to_owned())), "{changes}");
    }
    assert_eq!(apply("", r#"{"remove":["a"]}"#), Ok(None));
}

#[test]
fn conditions_compare_values_of_one_type() {
    let value = r#"{"n":10,"s":"\u00e9","t":true,"z":null,"o":{},"huge":1e400}"#;
    let holds = |tests: &str| match apply(value, &format!(r#"{{"if":{{{tests}}},"set":{{"x":1}}}}"#)) {
        Ok(_) => true,
        Err(Rejection::Condition) => false,
        Err(other) => panic!("{tests}: {other:?}"),
    };
    for tests in [
        r#""n":10.0, "s":"é", "t":true, "z":null"#,
        r#""n":{">":9,"<=":10}, "s":{">=":"z"}"#,
        r#""n":{"!=":"10"}, "missing":{"!=":1}, "n.below":{"exists":false}"#,
        r#""$":{"exists":true}, "z":{"exists":true}, "huge":{"exists":true}"#,
    ] {
        assert!(holds(tests), "{tests}");
    }
    for tests in [r#""n":"10""#, r#""n":{">":9,"<":10}"#, r#""missing":null"#, r#""missing":{"<":1}"#, r#""o":{"<":1}"#]
    {
        assert!(!holds(tests), "{tests}");
    }
    assert_eq!(apply("", r#"{"if":{"$":{"exists":true}},"add":{"n":1}}"#), Err(Rejection::Condition));
    assert_eq!(apply("9", r#"{"add":{"$":{"by":2,"max":10}}}"#), Err(Rejection::Condition));
    assert_eq!(apply("", r#"{"add":{"$":{"by":-1,"min":0}}}"#), Err(Rejection::Condition));
}

#[test]
fn value_of_another_shape_is_named() {
    let cases = [
        ("hello", r#"{"set":{"a":1}}"#, "not JSON"),
        ("5", r#"{"set":{"a":1}}"#, "no object"),
        ("", r#"{"set":{"a[0]":1}}"#, "no array"),
        ("[]", r#"{"set":{"[0]":1}}"#, "past the end"),
        (r#"{"a":"1"}"#, r#"{"add":{"a":1}}"#, "no number"),
        (r#"{"a":null}"#, r#"{"add":{"a":1}}"#, "no number"),
        (r#"{"a":1,"a":2}"#, r#"{"add":{"a":1}}"#, "twice"),
        ("1e20", r#"{"add":{"$":1e-20}}"#, "28 digits"),
        ("1e400", r#"{"add":{"$":1}}"#, "28 digits"),
        ("1e-400", r#"{"if":{"$":0},"set":{"$":1}}"#, "28 digits"),
    ];
    for (value, changes, cause) in cases {
        let result = apply(value, changes);
        assert!(
            matches!(&result, Err(Rejection::WrongType(problem)) if problem.contains(cause)),
            "{value}: {result:?}"
        );
    }
}

#[test]
fn malformed_changes_are_refused_with_their_cause() {
    let deep = format!(r#"{{"remove":["{}"]}}"#, ["a"; 17].join("."));
    let many = format!(r#"{{"remove":[{}]}}"#, [r#""a""#; 101].join(","));
    let cases = [
        ("[]", "write an object"),
        (r#"{"$set":{"a":1}}"#, "unknown field"),
        (r#"{"if":null,"set":{"a":1}}"#, "expected an object"),
        (r#"{"if":{"a":1}}"#, "changes nothing"),
        (r#"{"if":{"a":{}},"set":{"a":1}}"#, "needs a condition"),
        (r#"{"if":{"a":{"$gt":1}},"set":{"a":1}}"#, "needs a condition"),
        (r#"{"if":{"a":[1]},"set":{"a":1}}"#, "compare its fields"),
        (r#"{"set":{"a":1,"$.a":2}}"#, "given twice"),
        (r#"{"set":{"/a/b":1}}"#, "double quotes"),
        (r#"{"set":{"a.*":1}}"#, "double quotes"),
        (r#"{"set":{"a..b":1}}"#, "double quotes"),
        (r#"{"set":{"a[-1]":1}}"#, "no number from 0"),
        (r#"{"remove":["$"]}"#, "delete the key"),
        (r#"{"add":{"a":"1"}}"#, "needs a number"),
        (r#"{"add":{"a":{"by":1,"min":null}}}"#, "needs a number"),
        (r#"{"add":{"a":{"by":1,"min":2,"max":1}}}"#, "swap them"),
        (&deep, "16 levels"),
        (&many, "100 paths"),
    ];
    for (changes, cause) in cases {
        let problem = Changes::parse(changes).err().expect(changes);
        assert!(problem.contains(cause), "{changes}: {problem}");
    }
}

proptest! {
    #[test]
    fn any_path_is_refused_or_sets_a_field_that_a_condition_finds(path in r#"[ab$é."\[\]01\\]{0,8}"#) {
        let path = serde_json::Value::from(path);
        let set = format!(r#"{{"set":{{{path}:7}}}}"#);
        if let Ok(changes) = Changes::parse(&set)
            && let Ok(Some(value)) = changes.apply(Some(br#"{"a":[1,{"b":2}]}"#))
        {
            let check = format!(r#"{{"if":{{{path}:7}},"add":{{{path}:0}}}}"#);
            prop_assert_eq!(apply(&value, &check), Ok(Some(value.clone())));
        }
    }

    #[test]
    fn any_number_is_refused_or_added(number in r"-?[1-9][0-9]{0,32}(\.[0-9]{1,32})?([eE][+-]?[0-9]{1,11})?") {
        if let Ok(Some(sum)) = apply(&number, r#"{"add":{"$":1}}"#) {
            let expected = number.parse::<f64>().unwrap() + 1.0;
            prop_assert!((sum.parse::<f64>().unwrap() - expected).abs() <= expected.abs().max(1.0) * 1e-12);
        }
    }
}
