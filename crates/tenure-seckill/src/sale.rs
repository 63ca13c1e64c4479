//! Sales, requests and orders, as plain values that are validated once.

use std::fmt;
use std::ops::RangeInclusive;

use serde::{Deserialize, Deserializer, Serialize, de};
use smol_str::SmolStr;
use uuid::Uuid;

use crate::utc;

const MAX_NAME_BYTES: usize = 64;
/// The most items in one sale, and in one order.
pub(crate) const MAX_ITEMS: usize = 1000;
/// The most units of an item in one order, and in a sale's initial stock.
const MAX_QUANTITY: u32 = 1_000_000;
/// The end of the year 9999. Every database can still add a payment period to it.
const LATEST_MS: i64 = 253_402_300_800_000;
/// A time between 1970 and this one, which is in 1973, was meant in seconds.
const EARLIEST_MS: i64 = 100_000_000_000;
const MIN_PAY_WITHIN_MS: i64 = 1000;

/// The name of a sale, an item or a buyer, or an idempotency key.
///
/// A name has 1 to 64 visible ASCII characters other than `"`, `,`, `;` and `\`, which covers the user ids of common
/// login services. Sales and items appear in paths, so their names must also be [`plain`](Name::plain).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct Name(SmolStr);

impl Name {
    fn validated(text: SmolStr) -> Result<Name, String> {
        let is_allowed = |byte: u8| byte.is_ascii_graphic() && !matches!(byte, b'"' | b',' | b';' | b'\\');
        if (1..=MAX_NAME_BYTES).contains(&text.len()) && text.bytes().all(is_allowed) {
            return Ok(Name(text));
        }
        Err(format!("a name must have 1 to {MAX_NAME_BYTES} ASCII characters, without blanks, \" , ; and \\"))
    }

    /// Returns the text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Checks that the name is valid for a sale or an item.
    ///
    /// # Errors
    /// If it has a character other than a letter, digit, dot, dash or underscore, or if it is `.` or `..`.
    pub fn plain(&self) -> Result<(), String> {
        if matches!(self.as_str(), "." | "..") {
            return Err(format!(
                "\"{self}\" cannot name a sale or an item, because HTTP clients remove it from a path"
            ));
        }
        if self.0.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-')) {
            return Ok(());
        }
        Err(format!(
            "\"{self}\" cannot name a sale or an item: the name must consist of letters, digits, dots, dashes and underscores"
        ))
    }
}

impl TryFrom<String> for Name {
    type Error = String;

    fn try_from(text: String) -> Result<Name, String> {
        text.parse()
    }
}

impl std::str::FromStr for Name {
    type Err = String;

    fn from_str(text: &str) -> Result<Name, String> {
        Name::validated(text.into())
    }
}

impl<'de> Deserialize<'de> for Name {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Name, D::Error> {
        Name::validated(SmolStr::deserialize(deserializer)?).map_err(de::Error::custom)
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The terms of a sale. Times are milliseconds since 1970.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sale {
    /// The sale's name.
    pub id: Name,
    /// The first moment at which orders are accepted.
    pub opens_at: i64,
    /// The first moment at which orders are no longer accepted.
    pub closes_at: i64,
    /// The most units in one order, over all items. A buyer has one live order at a time.
    pub most_per_order: u32,
    /// How long an order waits for its payment.
    pub pay_within_ms: i64,
}

impl Sale {
    fn check_hours(&self) -> Result<(), &'static str> {
        if (0..self.closes_at).contains(&self.opens_at) && self.closes_at <= LATEST_MS {
            return Ok(());
        }
        Err("opens_at must be before closes_at, and both must be between 1970 and the year 10000")
    }

    /// Checks all terms.
    ///
    /// # Errors
    /// A description that names the invalid field.
    pub fn validate(&self) -> Result<(), String> {
        self.id.plain()?;
        check_time("opens_at", self.opens_at)?;
        check_time("closes_at", self.closes_at)?;
        self.check_hours()?;
        check_most_per_order(self.most_per_order)?;
        check_pay_within(self.pay_within_ms)
    }

    /// Checks only the terms that differ from `before`. A stored sale may predate a rule, and must stay editable.
    pub(crate) fn validate_change(&self, before: &Sale) -> Result<(), String> {
        if self.opens_at != before.opens_at {
            check_time("opens_at", self.opens_at)?;
        }
        if self.closes_at != before.closes_at {
            check_time("closes_at", self.closes_at)?;
        }
        if self.opens_at != before.opens_at || self.closes_at != before.closes_at {
            self.check_hours()?;
        }
        if self.pay_within_ms != before.pay_within_ms {
            check_pay_within(self.pay_within_ms)?;
        }
        check_most_per_order(self.most_per_order)
    }

    /// Returns a warning if the payment period is valid, but so short that it was probably meant in seconds.
    pub(crate) fn payment_period_warning(&self) -> Option<String> {
        let period = self.pay_within_ms;
        (period < 60_000).then(|| {
            let seconds = period as f64 / 1000.0;
            format!("pay_within_ms is {period}, so unpaid orders expire after {seconds} s; for {period} s, send {period}000")
        })
    }
}

fn check_time(field: &str, time: i64) -> Result<(), String> {
    if (1..EARLIEST_MS).contains(&time) {
        return Err(format!("{field} is {time}, which is {}: it must be in milliseconds", utc(time)));
    }
    Ok(())
}

fn check_most_per_order(units: u32) -> Result<(), String> {
    if units == 0 { Err("most_per_order is 0, but must be at least 1".to_owned()) } else { Ok(()) }
}

fn check_pay_within(period: i64) -> Result<(), String> {
    if (MIN_PAY_WITHIN_MS..=LATEST_MS).contains(&period) {
        return Ok(());
    }
    Err(format!(
        "pay_within_ms is {period}, but must be from {MIN_PAY_WITHIN_MS} to {LATEST_MS} milliseconds"
    ))
}

/// A change to the terms of a sale. A field that is `None` stays as it is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Terms {
    /// As in [`Sale`].
    pub opens_at: Option<i64>,
    /// As in [`Sale`].
    pub closes_at: Option<i64>,
    /// As in [`Sale`].
    pub most_per_order: Option<u32>,
    /// As in [`Sale`]. It applies only to later orders.
    pub pay_within_ms: Option<i64>,
}

impl Terms {
    /// Returns the sale with these changes applied.
    #[must_use]
    pub fn of(&self, sale: &Sale) -> Sale {
        Sale {
            id: sale.id.clone(),
            opens_at: self.opens_at.unwrap_or(sale.opens_at),
            closes_at: self.closes_at.unwrap_or(sale.closes_at),
            most_per_order: self.most_per_order.unwrap_or(sale.most_per_order),
            pay_within_ms: self.pay_within_ms.unwrap_or(sale.pay_within_ms),
        }
    }
}

/// A quantity of one item.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Line {
    /// The item's name.
    pub item: Name,
    /// The number of units.
    pub quantity: u32,
}

/// An item of which fewer units are available than a buyer asked for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shortage {
    /// The item's name.
    pub item: Name,
    /// The units that are available.
    pub available: i64,
}

/// The items of an order, or a sale's initial stock.
///
/// Each item occurs once. The lines are sorted by name, so that all transactions lock their rows in the same order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Vec<Line>")]
pub struct Basket(Vec<Line>);

impl Basket {
    /// Validates a sale's initial stock. Unlike in an order, an item may have no units.
    pub(crate) fn initial_stock(lines: Vec<Line>) -> Result<Basket, String> {
        lines.iter().try_for_each(|line| line.item.plain())?;
        Basket::validated(lines, 0..=MAX_QUANTITY)
    }

    fn validated(mut lines: Vec<Line>, quantities: RangeInclusive<u32>) -> Result<Basket, String> {
        if !(1..=MAX_ITEMS).contains(&lines.len()) {
            return Err(format!("a sale or an order must have 1 to {MAX_ITEMS} items, not {}", lines.len()));
        }
        lines.sort_by(|left, right| left.item.cmp(&right.item));
        if let Some(pair) = lines.windows(2).find(|pair| pair[0].item == pair[1].item) {
            return Err(format!("the item \"{}\" is listed twice, but must be listed once", pair[0].item));
        }
        if let Some(Line { item, quantity }) = lines.iter().find(|line| !quantities.contains(&line.quantity))
        {
            let (min, max) = quantities.into_inner();
            return Err(format!("the quantity of \"{item}\" is {quantity}, but must be from {min} to {max}"));
        }
        Ok(Basket(lines))
    }

    /// Returns the lines, sorted by item.
    #[must_use]
    pub fn lines(&self) -> &[Line] {
        &self.0
    }

    /// Returns the number of units over all items.
    #[must_use]
    pub fn units(&self) -> u64 {
        self.0.iter().map(|line| u64::from(line.quantity)).sum()
    }

    /// Returns the first item of which too few units are `available`.
    pub(crate) fn shortage(&self, available: impl Fn(&Name) -> i64) -> Option<Shortage> {
        self.0.iter().find_map(|line| {
            let units = available(&line.item);
            (units < i64::from(line.quantity))
                .then(|| Shortage { item: line.item.clone(), available: units.max(0) })
        })
    }
}

impl TryFrom<Vec<Line>> for Basket {
    type Error = String;

    fn try_from(lines: Vec<Line>) -> Result<Basket, String> {
        Basket::validated(lines, 1..=MAX_QUANTITY)
    }
}

/// A request to buy.
#[derive(Clone, Debug)]
pub struct Purchase {
    /// The sale.
    pub sale: Name,
    /// The buyer.
    pub buyer: Name,
    /// The idempotency key. A request with the same key gets the same order.
    pub request: Name,
    /// The items and their quantities.
    pub basket: Basket,
}

/// The state of an order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum State {
    /// The order holds its units and waits for its payment.
    Reserved,
    /// The order is paid.
    Paid,
    /// The order is paid and shipped.
    Shipped,
    /// The buyer or the operator cancelled the order. Its units were returned.
    Cancelled,
    /// The order was not paid in time. Its units were returned.
    Expired,
    /// The order is paid but holds no units, so the payment must be refunded.
    RefundDue,
    /// The payment was refunded.
    Refunded,
}

impl State {
    pub(crate) const ALL: [State; 7] = [
        State::Reserved,
        State::Paid,
        State::Shipped,
        State::Cancelled,
        State::Expired,
        State::RefundDue,
        State::Refunded,
    ];

    /// Whether the order holds its units.
    pub(crate) fn has_units(self) -> bool {
        matches!(self, State::Reserved | State::Paid | State::Shipped)
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            State::Reserved => "reserved",
            State::Paid => "paid",
            State::Shipped => "shipped",
            State::Cancelled => "cancelled",
            State::Expired => "expired",
            State::RefundDue => "refund-due",
            State::Refunded => "refunded",
        }
    }
}

/// An order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    /// The order's number, a UUID that sorts by creation time.
    pub number: String,
    /// The sale.
    pub sale: Name,
    /// The buyer.
    pub buyer: Name,
    /// The items and their quantities.
    pub lines: Vec<Line>,
    /// The order's state.
    pub state: State,
    /// The payment deadline, in milliseconds since 1970 by the database's clock.
    pub pay_until: i64,
}

impl Order {
    /// Returns when the order was created, in milliseconds since 1970 by the clock of the node that created it.
    #[must_use]
    pub fn created_at(&self) -> Option<i64> {
        let (seconds, nanoseconds) = Uuid::try_parse(&self.number).ok()?.get_timestamp()?.to_unix();
        Some(i64::try_from(seconds).ok()? * 1000 + i64::from(nanoseconds / 1_000_000))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sales_that_no_clock_can_reach_are_rejected() {
        let sale = |opens_at, closes_at, pay_within_ms| {
            Sale { id: "s".parse().unwrap(), opens_at, closes_at, most_per_order: 1, pay_within_ms }
                .validate()
                .is_ok()
        };
        assert!(sale(0, 9_999_999_999_999, 1000));
        let late = 9_999_999_999_999;
        assert!(!sale(late, late, 1000) && !sale(0, i64::MAX, 1000));
        assert!(!sale(0, late, i64::MAX) && !sale(0, late, 0));
    }

    #[test]
    fn times_in_seconds_are_rejected_with_the_date_that_they_name() {
        let sale = |opens_at, closes_at| Sale {
            id: "s".parse().unwrap(),
            opens_at,
            closes_at,
            most_per_order: 1,
            pay_within_ms: 900_000,
        };
        let rejected = sale(1_796_119_200, 9_999_999_999_999).validate().unwrap_err();
        assert!(rejected.contains("opens_at") && rejected.contains("1970-01-21T18:55:19Z"), "{rejected}");
        let rejected = sale(0, 1_796_119_200).validate().unwrap_err();
        assert!(rejected.contains("closes_at") && rejected.contains("1970-01-21"), "{rejected}");
        let hasty = Sale { pay_within_ms: 900, ..sale(0, 9_999_999_999_999) }.validate().unwrap_err();
        assert!(hasty.contains("pay_within_ms is 900"), "{hasty}");
    }

    #[test]
    fn the_buyer_names_of_login_services_are_accepted() {
        for name in ["ann@example.com", "auth0|5f7c8ec7", "f:1b2c:o'brien", "ann+tea@example.com", "a-1.b_C"]
        {
            assert!(name.parse::<Name>().is_ok(), "{name}");
        }
        for name in ["", "a b", "a,b", "é", "a\n", &"a".repeat(65)] {
            assert!(name.parse::<Name>().is_err(), "{name}");
        }
        let rejected = "tea/green".parse::<Name>().unwrap().plain().unwrap_err();
        assert!(rejected.contains("tea/green"), "{rejected}");
    }

    #[test]
    fn baskets_are_in_order_and_have_each_item_once() {
        let line = |item: &str, quantity| Line { item: item.parse().unwrap(), quantity };
        let basket = Basket::try_from(vec![line("b", 1), line("a", 2)]).unwrap();
        assert_eq!((basket.lines()[0].item.as_str(), basket.units()), ("a", 3));
        assert!(Basket::try_from(vec![line("a", 1), line("a", 2)]).is_err());
        assert!(Basket::try_from(vec![line("a", 0)]).is_err() && Basket::try_from(vec![]).is_err());
        let many = |items| (0..items).map(|item| line(&format!("i{item}"), 1)).collect::<Vec<_>>();
        assert!(Basket::try_from(many(1000)).is_ok());
        let rejected = Basket::try_from(many(1001)).unwrap_err();
        assert!(rejected.contains("1 to 1000 items"), "{rejected}");
    }
}
