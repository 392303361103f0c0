//! The forms in which Lua's numbers become text. Pure.

/// As an argument of a command: a whole number in plain digits, and any other in the shortest exact form.
pub fn argument(number: f64) -> String {
    if number.is_nan() {
        "nan".to_owned()
    } else if number == 0.0 {
        "0".to_owned()
    } else if number.abs() < 1e-6 {
        format!("{number:e}")
    } else {
        number.to_string()
    }
}

/// As a double in a reply.
pub fn double(number: f64) -> String {
    if number.abs() >= 1e19 { format!("{number:e}").replace('e', "e+") } else { argument(number) }
}

/// A finite number as C's `%.14g` prints it, which `cjson` uses.
pub fn json(number: f64) -> String {
    const DIGITS: i32 = 14;
    let scientific = format!("{number:.*e}", DIGITS as usize - 1);
    let (mantissa, exponent) = scientific.split_once('e').expect("a finite number has an exponent");
    let exponent: i32 = exponent.parse().expect("an exponent is an integer");
    if (-4..DIGITS).contains(&exponent) {
        without_trailing_zeros(&format!("{number:.*}", (DIGITS - 1 - exponent) as usize)).to_owned()
    } else {
        format!("{}e{exponent:+03}", without_trailing_zeros(mantissa))
    }
}

fn without_trailing_zeros(text: &str) -> &str {
    if text.contains('.') { text.trim_end_matches('0').trim_end_matches('.') } else { text }
}
