//! Formats the numbers in tables and plots.

/// Formats a figure with three significant digits and thousands separators.
pub fn number(value: f64) -> String {
    match value.abs() {
        0.0 => "0".to_owned(),
        ..0.1 => format!("{value:.3}"),
        ..9.995 => format!("{value:.2}"),
        ..99.95 => format!("{value:.1}"),
        magnitude => {
            let unit = 10f64.powf(magnitude.log10().floor() - 2.0).max(1.0);
            grouped(&format!("{:.0}", (value / unit).round() * unit))
        }
    }
}

/// Inserts thousands separators.
pub fn grouped(digits: &str) -> String {
    let mut text = String::new();
    for (index, digit) in digits.char_indices() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}
