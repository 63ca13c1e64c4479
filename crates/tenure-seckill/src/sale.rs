//! Sales, requests and orders: plain values, validated once.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::utc;

/// The longest name.
const LONGEST_NAME: usize = 64;
/// The most items in one sale, and in one order.
const MOST_ITEMS: usize = 1000;

/// The name of a sale, an item, a buyer or a request: up to 64 visible characters of ASCII, but for those that separate columns. Buyers
/// are called as a login service calls them. Sales and items are [`plain`](Name::plain), since they stand in paths.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct Name(String);

impl Name {
    /// The text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether a sale or an item may be called so.
    ///
    /// # Errors
    /// Why not.
    pub fn plain(&self) -> Result<(), String> {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        match self.0.bytes().all(is_plain) {
            true => Ok(()),
            false => Err(format!(
                "\"{self}\" cannot name a sale or an item: those have letters, digits, dots, dashes and underscores"
            )),
        }
    }
}

impl TryFrom<String> for Name {
    type Error = String;

    fn try_from(text: String) -> Result<Name, String> {
        let is_known = |byte: u8| byte.is_ascii_graphic() && !b"\",;\\".contains(&byte);
        match (1..=LONGEST_NAME).contains(&text.len()) && text.bytes().all(is_known) {
            true => Ok(Name(text)),
            false => Err(format!(
                "a name has 1 to {LONGEST_NAME} letters, digits or signs of ASCII, without blanks, \" , ; and \\"
            )),
        }
    }
}

impl std::str::FromStr for Name {
    type Err = String;

    fn from_str(text: &str) -> Result<Name, String> {
        Name::try_from(text.to_owned())
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A sale. Times are milliseconds since 1970.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sale {
    /// Its name.
    pub id: Name,
    /// The first moment at which buyers may buy.
    pub opens_at: i64,
    /// The first moment at which they no longer may.
    pub closes_at: i64,
    /// How many units one order may have, all items together. A buyer has one live order at a time.
    pub most_per_order: u32,
    /// How long an order waits for its payment.
    pub pay_within_ms: i64,
}

/// The end of the year 9999: what comes later is a slip of the pen, and no database adds to it.
const LATEST_MS: i64 = 253_402_300_800_000;
/// A time between 1970 and this one, in the year 1973, was meant in seconds.
const EARLIEST_MS: i64 = 100_000_000_000;

impl Sale {
    /// Whether its hours are in order, and it can have an order.
    ///
    /// # Errors
    /// What is wrong.
    #[deprecated(note = "use `validate`, which also refuses times in seconds")]
    pub fn check(&self) -> Result<(), &'static str> {
        self.check_hours()?;
        let has_orders = self.most_per_order > 0 && (1..=LATEST_MS).contains(&self.pay_within_ms);
        has_orders.then_some(()).ok_or("an order has a unit, and waits for its payment")
    }

    fn check_hours(&self) -> Result<(), &'static str> {
        let is_in_order = (0..self.closes_at).contains(&self.opens_at) && self.closes_at <= LATEST_MS;
        is_in_order.then_some(()).ok_or("a sale opens before it closes, and before the year 10000")
    }

    /// Whether it makes sense.
    ///
    /// # Errors
    /// What does not.
    pub fn validate(&self) -> Result<(), String> {
        self.id.plain()?;
        for (name, at) in [("opens_at", self.opens_at), ("closes_at", self.closes_at)] {
            if (1..EARLIEST_MS).contains(&at) {
                return Err(format!("{name} is {at}, which is {}: write it in milliseconds", utc(at)));
            }
        }
        self.check_hours()?;
        if self.most_per_order == 0 {
            return Err("most_per_order is 0, and an order has a unit".to_owned());
        }
        match self.pay_within_ms {
            1000..=LATEST_MS => Ok(()),
            other => {
                Err(format!("pay_within_ms is {other}: an order waits for its payment for 1000 ms at least"))
            }
        }
    }
}

/// Other terms for a sale; what is not named stays.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Terms {
    /// As in [`Sale`].
    pub opens_at: Option<i64>,
    /// As in [`Sale`].
    pub closes_at: Option<i64>,
    /// As in [`Sale`].
    pub most_per_order: Option<u32>,
    /// As in [`Sale`]. For orders that are made from now on.
    pub pay_within_ms: Option<i64>,
}

impl Terms {
    /// The sale with these terms.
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

/// So many of an item.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Line {
    /// The item's name.
    pub item: Name,
    /// How many.
    pub quantity: u32,
}

/// The items of an order, or a sale's first stock: each item once, sorted by name, so that all transactions lock in one order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Vec<Line>")]
pub struct Basket(Vec<Line>);

impl Basket {
    /// What is in it.
    #[must_use]
    pub fn lines(&self) -> &[Line] {
        &self.0
    }

    /// All units together.
    #[must_use]
    pub fn units(&self) -> u64 {
        self.0.iter().map(|line| u64::from(line.quantity)).sum()
    }
}

impl TryFrom<Vec<Line>> for Basket {
    type Error = String;

    fn try_from(mut lines: Vec<Line>) -> Result<Basket, String> {
        lines.sort_by(|one, other| one.item.cmp(&other.item));
        let is_twice = lines.windows(2).any(|pair| pair[0].item == pair[1].item);
        if lines.is_empty() || lines.len() > MOST_ITEMS || is_twice {
            return Err(format!("a sale or an order has 1 to {MOST_ITEMS} items, each once"));
        }
        match lines.iter().all(|line| (1..=1_000_000).contains(&line.quantity)) {
            true => Ok(Basket(lines)),
            false => Err("a quantity is from 1 to 1000000".to_owned()),
        }
    }
}

/// A request to buy.
#[derive(Clone, Debug)]
pub struct Wish {
    /// In which sale.
    pub sale: Name,
    /// The buyer.
    pub buyer: Name,
    /// Which request this is: the same one again gets the same order.
    pub request: Name,
    /// The items and their quantities.
    pub basket: Basket,
}

/// What has become of an order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum State {
    /// It waits for its payment; its units are taken.
    Reserved,
    /// It is paid.
    Paid,
    /// It is paid and on its way to the buyer.
    Shipped,
    /// The buyer gave it up, or the operator did; its units are back.
    Cancelled,
    /// It was not paid in time; its units are back.
    Expired,
    /// It is paid and has no units: the money has to go back.
    RefundDue,
    /// The money is back.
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

    /// Whether the order has its units.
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
    /// Its number: later ones sort behind earlier ones, and no two nodes give the same.
    pub number: String,
    /// The sale it belongs to.
    pub sale: Name,
    /// Whose it is.
    pub buyer: Name,
    /// What it is about.
    pub lines: Vec<Line>,
    /// What has become of it.
    pub state: State,
    /// Until when it can be paid, in milliseconds since 1970 by the database's clock.
    pub pay_until: i64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sales_that_no_clock_can_reach_are_refused() {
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
    fn s14_times_in_seconds_are_refused_with_the_date_that_they_name() {
        let sale = |opens_at, closes_at| Sale {
            id: "s".parse().unwrap(),
            opens_at,
            closes_at,
            most_per_order: 1,
            pay_within_ms: 900_000,
        };
        let refused = sale(1_796_119_200, 9_999_999_999_999).validate().unwrap_err();
        assert!(refused.contains("opens_at") && refused.contains("1970-01-21T18:55:19Z"), "{refused}");
        let refused = sale(0, 1_796_119_200).validate().unwrap_err();
        assert!(refused.contains("closes_at") && refused.contains("1970-01-21"), "{refused}");
        let hasty = Sale { pay_within_ms: 900, ..sale(0, 9_999_999_999_999) }.validate().unwrap_err();
        assert!(hasty.contains("pay_within_ms is 900"), "{hasty}");
    }

    #[test]
    fn s5_buyers_are_called_as_login_services_call_them() {
        for name in ["ann@example.com", "auth0|5f7c8ec7", "f:1b2c:o'brien", "ann+tea@example.com", "a-1.b_C"]
        {
            assert!(name.parse::<Name>().is_ok(), "{name}");
        }
        for name in ["", "a b", "a,b", "é", "a\n", &"a".repeat(65)] {
            assert!(name.parse::<Name>().is_err(), "{name}");
        }
        let refused = "tea/green".parse::<Name>().unwrap().plain().unwrap_err();
        assert!(refused.contains("tea/green"), "{refused}");
    }

    #[test]
    fn baskets_are_in_order_and_have_each_item_once() {
        let line = |item: &str, quantity| Line { item: item.parse().unwrap(), quantity };
        let basket = Basket::try_from(vec![line("b", 1), line("a", 2)]).unwrap();
        assert_eq!((basket.lines()[0].item.as_str(), basket.units()), ("a", 3));
        assert!(Basket::try_from(vec![line("a", 1), line("a", 2)]).is_err());
        assert!(Basket::try_from(vec![line("a", 0)]).is_err() && Basket::try_from(vec![]).is_err());
        // S2: a shop has more than a handful.
        let many = |items| (0..items).map(|item| line(&format!("i{item}"), 1)).collect::<Vec<_>>();
        assert!(Basket::try_from(many(1000)).is_ok());
        let refused = Basket::try_from(many(1001)).unwrap_err();
        assert!(refused.contains("1 to 1000 items"), "{refused}");
    }
}
