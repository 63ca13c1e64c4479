//! Finds the buyers' columns of a table.
//!
//! The operator should name the column. Otherwise it is guessed as in version 0.1.2, on which users rely: by the
//! headings or else by the content. A table with two plausible readings is an error. These guesses must not grow.

use std::collections::HashSet;

use tenure_seckill::sale::Name;

use super::{Row, whole_number};

/// How far down the headings are searched.
pub(super) const MAX_HEADING_ROWS: usize = 10;
/// Further columns cannot hold the buyers unless a heading says so.
const MAX_COLUMNS: usize = 256;
/// Headings that often start a table, and never name its buyers.
const OTHER_HEADINGS: [&str; 8] =
    ["order", "orderid", "orderno", "ordernumber", "row", "#", "date", "reason"];

/// What a heading says about its column, from the most to the least certain.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Heading {
    Buyer,
    /// The shop may sign user ids or email addresses, so a table that has both blocks both.
    Login,
    Account,
    /// It may identify the buyer or the row.
    Id,
    Name,
}

fn simplify(cell: &str) -> String {
    cell.to_ascii_lowercase().replace([' ', '_', '-'], "")
}

fn heading(cell: &str) -> Option<Heading> {
    let cell = simplify(cell);
    let owners = ["buyer", "user", "customer", "client", "account", "member"];
    let attribute = owners.iter().find_map(|owner| cell.strip_prefix(owner));
    match (cell.as_str(), attribute) {
        ("buyer" | "buyers" | "buyerid", _) => Some(Heading::Buyer),
        ("email" | "emailaddress" | "username" | "userid" | "user", _)
        | (_, Some("email" | "emailaddress")) => Some(Heading::Login),
        ("login", _) | (_, Some("id")) => Some(Heading::Account),
        ("id", _) => Some(Heading::Id),
        ("name", _) => Some(Heading::Name),
        _ => None,
    }
}

pub(super) fn is_heading(cell: &str) -> bool {
    heading(cell).is_some()
}

pub(super) fn is_same_heading(cell: &str, heading: &str) -> bool {
    cell.to_lowercase() == heading.trim().to_lowercase()
}

pub(super) fn is_number(cell: &str) -> bool {
    !cell.is_empty() && cell.bytes().all(|byte| byte.is_ascii_digit())
}

fn is_name(cell: &str) -> bool {
    cell.parse::<Name>().is_ok()
}

fn is_email(cell: &str) -> bool {
    cell.contains('@') && is_name(cell)
}

fn is_date(cell: &str) -> bool {
    let parts: Vec<&str> = cell.split(['T', ' ']).next().unwrap_or_default().split(['-', '/', '.']).collect();
    parts.iter().all(|part| is_number(part))
        && matches!(
            parts.iter().map(|part| part.len()).collect::<Vec<_>>()[..],
            [4, 1..=2, 1..=2] | [1..=2, 1..=2, 4]
        )
}

fn has_headings(row: &Row) -> bool {
    row.values().any(|(_, cell)| is_heading(cell)) && !row.values().any(|(_, cell)| is_email(cell))
}

/// The values of one column.
struct Column<'a> {
    index: usize,
    values: Vec<&'a str>,
}

impl Column<'_> {
    /// Returns the columns that have a value.
    fn all_of(rows: &[Row]) -> Vec<Column<'_>> {
        let width = rows.iter().map(|row| row.0.len()).max().unwrap_or(0).min(MAX_COLUMNS);
        let values = |index| rows.iter().map(|row| row.cell(index)).filter(|cell| !cell.is_empty()).collect();
        let columns = (0..width).map(|index| Column { index, values: values(index) });
        columns.filter(|column| !column.values.is_empty()).collect()
    }

    fn all(&self, matches: impl Fn(&str) -> bool) -> bool {
        self.values.iter().all(|cell| matches(cell))
    }

    fn has_emails(&self) -> bool {
        2 * self.values.iter().filter(|cell| is_email(cell)).count() >= self.values.len()
    }

    /// Whether the values repeat as reasons do, and as buyers do not.
    fn repeats(&self) -> bool {
        2 * self.values.iter().collect::<HashSet<_>>().len() <= self.values.len()
    }

    fn counts_rows(&self) -> bool {
        let counts_from =
            |first: usize| (first..).zip(&self.values).all(|(row, cell)| cell.parse() == Ok(row));
        counts_from(0) || counts_from(1)
    }

    fn could_be_buyers(&self) -> bool {
        self.has_emails() || (self.all(|cell| is_name(cell) && !is_date(cell)) && !self.repeats())
    }
}

/// Where the buyers are in a file.
#[derive(Debug)]
pub(super) struct Layout {
    /// Counted from zero, and never empty.
    pub(super) columns: Vec<usize>,
    pub(super) rows_before_data: usize,
    headings: Vec<String>,
    is_named: bool,
    /// Whether the table has several columns, and neither the operator nor the heading `buyer` has chosen one.
    pub(super) is_guessed: bool,
}

impl Layout {
    /// Finds the column with this heading. Title rows may precede the headings.
    pub(super) fn named(rows: &[Row], heading: &str) -> Result<Layout, String> {
        let Some(first) = rows.first() else {
            return Err(format!(
                "the file is empty; to block nobody, let it contain only the heading {heading:?}"
            ));
        };
        for (index, row) in rows.iter().enumerate().take(MAX_HEADING_ROWS) {
            let matching = row.values().filter(|(_, cell)| is_same_heading(cell, heading));
            let columns: Vec<usize> = matching.map(|(column, _)| column).collect();
            match columns.len() {
                0 => {}
                1 => {
                    let headings = row.cells();
                    return Ok(Layout {
                        columns,
                        rows_before_data: index + 1,
                        headings,
                        is_named: true,
                        is_guessed: false,
                    });
                }
                _ => return Err(format!("several columns have the heading {heading:?}; rename all but one")),
            }
        }
        let found: String = first.cells().join(", ").chars().take(200).collect();
        Err(format!(
            "no column has the heading {heading:?} of --denied-column; the file starts with {found:?}"
        ))
    }

    /// Examines the first rows of a file. An error states why the columns are unclear.
    pub(super) fn of(rows: &[Row]) -> Result<Layout, String> {
        let is_title = |row: &Row| row.values().count() == 1 && !row.values().any(|(_, cell)| is_name(cell));
        let titles =
            rows.iter().take(MAX_HEADING_ROWS).take_while(|row| is_title(row) && !has_headings(row)).count();
        let Some(header) = rows.get(titles).filter(|row| has_headings(row)) else {
            check_no_later_headings(rows, None)?;
            return Ok(Layout {
                columns: by_content(rows)?,
                rows_before_data: 0,
                headings: Vec::new(),
                is_named: false,
                is_guessed: Column::all_of(rows).len() > 1,
            });
        };
        check_no_later_headings(&rows[titles..], Some(header))?;
        // In a plain list, a first line such as "user" may be a buyer instead of a heading.
        let may_be_buyer = header.0.len() == 1 && is_name(header.cell(0));
        Ok(Layout {
            columns: by_headings(header, &rows[titles + 1..])?,
            rows_before_data: titles + usize::from(!may_be_buyer),
            headings: header.cells(),
            is_named: false,
            is_guessed: Column::all_of(&rows[titles..]).len() > 1
                && !header.values().any(|(_, cell)| heading(cell) == Some(Heading::Buyer)),
        })
    }

    /// Exports that were joined repeat their headings.
    pub(super) fn is_repeated_heading(&self, row: &Row) -> bool {
        (self.is_named || self.headings.len() > 1) && self.is_heading_row(row)
    }

    pub(super) fn is_heading_row(&self, row: &Row) -> bool {
        !self.headings.is_empty()
            && self.headings.iter().enumerate().all(|(column, cell)| row.cell(column) == cell)
    }

    /// Rejects a row in which an unquoted delimiter may have moved or split the buyer.
    pub(super) fn check_width(&self, row: &Row) -> Result<(), String> {
        let is_wider =
            !self.headings.is_empty() && row.values().any(|(column, _)| column >= self.headings.len());
        let is_intact = |&column: &usize| match column {
            0 => !(is_number(row.cell(0)) && is_number(row.cell(1))),
            _ => is_email(row.cell(column)) || is_number(row.cell(column)),
        };
        if is_wider && (self.is_named || !self.columns.iter().all(is_intact)) {
            return Err(format!(
                "line {} has more cells than there are headings; put quotation marks around a cell with a delimiter",
                row.line()
            ));
        }
        Ok(())
    }
}

/// Rejects headings below the first row, because the row above them would choose the columns.
fn check_no_later_headings(rows: &[Row], header: Option<&Row>) -> Result<(), String> {
    for (index, row) in rows.iter().enumerate().take(MAX_HEADING_ROWS).skip(1) {
        let is_new_heading = |(column, cell): (usize, &str)| {
            let above_email = rows.get(index + 1).is_some_and(|next| is_email(next.cell(column)));
            // These words are also ordinary values, such as a role or a reason.
            let is_common = ["user", "buyer", "email", "name", "login"].contains(&simplify(cell).as_str());
            is_heading(cell)
                && (above_email || !is_common)
                && !header.is_some_and(|header| is_heading(header.cell(column)))
        };
        if row.0.len() > 1 && has_headings(row) && row.values().any(is_new_heading) {
            return Err(format!("line {} looks like a second row of headings", row.line()));
        }
    }
    Ok(())
}

fn by_headings(header: &Row, rows: &[Row]) -> Result<Vec<usize>, String> {
    let with =
        |kind| header.values().filter(move |(_, cell)| heading(cell) == Some(kind)).map(|(column, _)| column);
    let best = header.values().filter_map(|(_, cell)| heading(cell)).min().unwrap_or(Heading::Name);
    let mut chosen: Vec<usize> = with(best).collect();
    if best == Heading::Buyer {
        return Ok(chosen);
    }
    // Next to a `user_id`, the `id` belongs to the row.
    let has_own_id = header.values().any(|(_, cell)| {
        heading(cell).is_some_and(|kind| kind < Heading::Id) && simplify(cell).ends_with("id")
    });
    if best < Heading::Id && !has_own_id {
        chosen.extend(with(Heading::Id));
        chosen.sort_unstable();
    }
    let columns = Column::all_of(rows);
    let blocks_emails = columns.iter().any(|column| chosen.contains(&column.index) && column.has_emails());
    let expects_emails = chosen.iter().any(|&column| simplify(header.cell(column)).contains("email"));
    for column in &columns {
        let number = column.index + 1;
        let is_chosen = chosen.contains(&column.index);
        // A first value that is not an address is a second heading, so the upper one cannot be trusted.
        let is_doubtful = best >= Heading::Id || expects_emails || !is_email(column.values[0]);
        if !is_chosen && !blocks_emails && is_doubtful && column.has_emails() {
            return Err(format!(
                "column {number} has email addresses, but its heading does not name the buyer"
            ));
        }
        if is_chosen
            && heading(header.cell(column.index)) == Some(Heading::Id)
            && column.counts_rows()
            && columns.iter().any(|other| other.index != column.index && other.could_be_buyers())
        {
            return Err(format!("column {number} seems to number the rows"));
        }
    }
    Ok(chosen)
}

/// Chooses the first column and those with email addresses, unless the content suggests another reading.
fn by_content(rows: &[Row]) -> Result<Vec<usize>, String> {
    let columns = Column::all_of(rows);
    let Some((first, others)) = columns.split_first() else { return Ok(vec![0]) };
    let top = &rows[0];
    if first.values[0].contains('|')
        && first.values[0].split('|').any(|part| is_heading(part) && part != "email")
    {
        return Err("the columns must be separated by commas, semicolons or tabs".to_owned());
    }
    if others.is_empty() {
        return Ok(vec![first.index]);
    }
    if OTHER_HEADINGS.contains(&simplify(first.values[0]).as_str()) {
        return Err(format!("no heading in line {} names the buyer", top.line()));
    }
    if rows.len() == 1
        && others.len() > 1
        && !first.has_emails()
        && columns.iter().all(Column::could_be_buyers)
    {
        return Err("the only line has several names, but a list must have one buyer per line".to_owned());
    }
    let mut emails = Vec::new();
    for column in others.iter().filter(|column| column.has_emails()) {
        let number = column.index + 1;
        if !is_email(column.values[0]) && !first.has_emails() {
            return Err(format!(
                "column {number} has email addresses, but its heading does not name the buyer"
            ));
        }
        if column.repeats() && !first.repeats() {
            return Err(format!("column {number} repeats its addresses, so they may not be buyers"));
        }
        if is_email(column.values[0]) {
            emails.push(column.index);
        }
    }
    let has_dates = first.all(is_date);
    if !emails.is_empty() && !first.has_emails() && (has_dates || first.repeats()) {
        return Ok(emails);
    }
    if has_dates {
        return Err(format!("column {} has dates", first.index + 1));
    }
    check_no_rival(first, others)?;
    emails.insert(0, first.index);
    Ok(emails)
}

/// Rejects a first column that may hold reasons, or the numbers of rows or orders, while another may hold the buyers.
fn check_no_rival(first: &Column<'_>, others: &[Column<'_>]) -> Result<(), String> {
    let is_id = |cell: &str| is_number(cell) || whole_number(cell).is_some();
    let is_numeric = first.all(is_id);
    let has_unknown_heading =
        !is_numeric && first.values.len() > 1 && first.values[1..].iter().all(|cell| is_id(cell));
    let number = first.index + 1;
    for other in others.iter().filter(|column| column.could_be_buyers()) {
        if first.counts_rows() {
            return Err(format!("column {number} seems to number the rows"));
        }
        if first.repeats() && !first.has_emails() {
            return Err(format!("column {number} repeats its values, so they may not be buyers"));
        }
        let has_logins = other.has_emails() || other.all(is_id);
        if (is_numeric && has_logins) || (has_unknown_heading && !is_email(first.values[0])) {
            return Err(format!("columns {number} and {} could both hold the buyers", other.index + 1));
        }
    }
    Ok(())
}
