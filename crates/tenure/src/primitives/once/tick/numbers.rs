//! The numbers inside ticks. The digits of a fraction of a second are not a number, because `.25` comes before `.5`.

use std::cmp::Ordering;

use super::certainty::is_year;
use super::{DATE_DIGITS, Part, is_separator};

/// The fewest digits of a Unix time, or of a date and a time without separators.
const MIN_TIMESTAMP_DIGITS: usize = 9;

/// A run of digits or of other bytes.
#[derive(Clone, Copy)]
struct Piece<'a> {
    bytes: &'a [u8],
    kind: Kind,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Text,
    Whole,
    Fraction,
    /// The digits after the dot of a short decimal number, which may be a counter or a fraction.
    Unclear,
}

/// Compares ticks that differ in exactly one whole number, and in nothing else.
pub(super) fn compare_counters(one: &str, other: &str) -> Option<Ordering> {
    let one = pieces(one);
    let other = pieces(other);
    let mut differences = one.iter().zip(&other).filter(|(one, other)| one.bytes != other.bytes);
    let (first, second) = differences.next()?;
    let is_counter = first.kind == Kind::Whole && second.kind == Kind::Whole;
    (is_counter && one.len() == other.len() && differences.next().is_none())
        .then(|| Part::of(first.bytes).cmp(&Part::of(second.bytes)))
}

/// Compares ticks that first differ in two unequal whole numbers, if each ends at a separator or at the end.
pub(super) fn compare_leading_counters(one: &str, other: &str) -> Option<Ordering> {
    let one = pieces(one);
    let other = pieces(other);
    let index = one.iter().zip(&other).position(|(one, other)| one.bytes != other.bytes)?;
    let is_counter = |pieces: &[Piece<'_>]| {
        pieces[index].kind == Kind::Whole
            && pieces.get(index + 1).is_none_or(|next| is_separator(next.bytes[0]))
    };
    let order = Part::of(one[index].bytes).cmp(&Part::of(other[index].bytes));
    (is_counter(&one) && is_counter(&other) && order.is_ne()).then_some(order)
}

/// Compares the first whole numbers in which two ticks differ, unless a fraction differs before them.
pub(super) fn compare_first_difference(one: &str, other: &str) -> Ordering {
    let numbers = |tick| pieces(tick).into_iter().filter(|piece| piece.kind != Kind::Text);
    let order = |(one, other): &(Piece<'_>, Piece<'_>)| Part::of(one.bytes).cmp(&Part::of(other.bytes));
    let difference = numbers(one).zip(numbers(other)).find(|pair| order(pair).is_ne());
    difference
        .filter(|(one, other)| one.kind != Kind::Fraction && other.kind != Kind::Fraction)
        .map_or(Ordering::Equal, |pair| order(&pair))
}

/// Returns whether two ticks first differ inside a Unix time or a date with the year first, where `this` is earlier.
pub(super) fn is_earlier_timestamp(last: &str, this: &str) -> bool {
    let last = pieces(last);
    let this = pieces(this);
    let index = last.iter().zip(&this).take_while(|(last, this)| last.bytes == this.bytes).count();
    let Some(later) = last.get(index) else { return false };
    let ends_field = |next: Option<&Piece<'_>>| {
        next.is_none_or(|next| is_separator(next.bytes[0]) || next.bytes == b"T" || next.bytes[0] == b'Z')
    };
    let is_earlier = match this.get(index) {
        Some(earlier) if earlier.kind != Kind::Text => {
            (earlier.bytes.len() == later.bytes.len() || earlier.kind == Kind::Fraction)
                && earlier.bytes < later.bytes
                && ends_field(this.get(index + 1))
                && ends_field(last.get(index + 1))
        }
        // The same time with less precision, which may be followed by its offset.
        rest => rest.is_none_or(|rest| rest.bytes == b"+") && later.kind == Kind::Text,
    };
    let is_in_timestamp = |piece: &&Piece<'_>| {
        piece.kind != Kind::Text || matches!(piece.bytes, [byte] if is_separator(*byte) || *byte == b'T')
    };
    is_earlier && last[..=index].iter().rev().take_while(is_in_timestamp).any(Piece::begins_timestamp)
}

impl Piece<'_> {
    fn begins_timestamp(&self) -> bool {
        match self.bytes.len() {
            4 | DATE_DIGITS => str::from_utf8(&self.bytes[..4]).is_ok_and(is_year),
            length => self.kind != Kind::Text && length >= MIN_TIMESTAMP_DIGITS,
        }
    }
}

fn pieces(tick: &str) -> Vec<Piece<'_>> {
    let runs: Vec<&[u8]> =
        tick.as_bytes().chunk_by(|one, next| one.is_ascii_digit() == next.is_ascii_digit()).collect();
    let kind = |index: usize| match runs[index] {
        [first, ..] if !first.is_ascii_digit() => Kind::Text,
        _ if follows_seconds(&runs[..index]) => Kind::Fraction,
        digits if index == 2 && matches!(runs[..], [_, b"." | b",", _]) => match digits {
            [b'0', _, ..] => Kind::Fraction,
            _ => Kind::Unclear,
        },
        _ => Kind::Whole,
    };
    (0..runs.len()).map(|index| Piece { bytes: runs[index], kind: kind(index) }).collect()
}

/// Returns whether the runs `before` end with the seconds of a time and a decimal mark.
fn follows_seconds(before: &[&[u8]]) -> bool {
    let [time @ .., b"." | b","] = before else { return false };
    let numbers = time.iter().filter(|run| run[0].is_ascii_digit());
    let lengths: Vec<usize> = numbers.map(|digits| digits.len()).collect();
    match (time, &lengths[..]) {
        ([.., b":", _], [.., 2, 2]) => true,
        (_, [.., seconds]) if *seconds >= MIN_TIMESTAMP_DIGITS => true,
        // A date and a time.
        (_, [.., 8, 6] | [.., 4, 2, 2, 6] | [.., 8, 2, 2, 2] | [.., 4, 2, 2, 2, 2, 2]) => true,
        _ => false,
    }
}
