//! Converts numbers to floats. A fraction may be rounded, but a number never becomes zero, infinity or another integer.

pub(super) fn narrow(number: f64) -> Option<f32> {
    let narrow = number as f32;
    (narrow.is_finite() == number.is_finite() && (narrow == 0.0) == (number == 0.0)).then_some(narrow)
}

/// Returns true if a float with this many binary digits holds the integer exactly.
pub(super) fn holds(digits: u32, integer: i128) -> bool {
    let size = integer.unsigned_abs();
    size == 0 || size >> size.trailing_zeros() < 1 << digits
}
