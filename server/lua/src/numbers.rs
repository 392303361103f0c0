//! Conversions of Lua's numbers, mostly to text.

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

/// The value of a two's complement number of 1 to 8 bytes.
pub fn sign_extended(bits: u64, bytes: usize) -> i64 {
    let unused = 64 - 8 * bytes;
    (bits << unused) as i64 >> unused
}

/// Replaces Luau's `luai_num2str`, through which `..`, `tostring` and every library turn a number into a string. It
/// prints 17 digits where Lua 5.1 prints 14, and has no setting. It is the only function of its object file, so the
/// linker, which finds this one first, leaves that file out. Returns the end of the text.
#[expect(unsafe_code, reason = "Luau has no hook for the conversion of numbers")]
#[unsafe(export_name = "_Z12luai_num2strPcd")]
unsafe extern "C" fn write_text(buffer: *mut u8, number: f64) -> *mut u8 {
    let text = text(number);
    // SAFETY: Luau passes a buffer of 48 bytes, and the text has at most 21.
    unsafe {
        buffer.copy_from_nonoverlapping(text.as_ptr(), text.len());
        buffer.add(text.len())
    }
}

/// As C's `%.14g` prints it, which Lua 5.1 and `cjson` use.
pub fn text(number: f64) -> String {
    const DIGITS: i32 = 14;
    if number.is_nan() {
        return if number.is_sign_negative() { "-nan" } else { "nan" }.to_owned();
    }
    if number.is_infinite() || number == 0.0 {
        return number.to_string();
    }
    if number.fract() == 0.0 && number.abs() < 1e14 {
        return (number as i64).to_string();
    }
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
