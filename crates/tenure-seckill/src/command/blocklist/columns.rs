//! Finds the buyers' column of a file. Only a heading selects one, because a wrong guess would admit blocked buyers.

use tenure_seckill::sale::Name;

use super::Row;

/// How far down the headings are searched.
pub(super) const MAX_HEADING_ROWS: usize = 10;
pub(super) const DEFAULT_HEADING: &str = "buyer";

pub(super) fn is_same_heading(cell: &str, heading: &str) -> bool {
    cell.to_lowercase() == heading.trim().to_lowercase()
}

pub(super) fn empty_file(heading: &str) -> String {
    format!("the file is empty; to block nobody, let it contain only the heading {heading:?}")
}

/// Where the buyers are in a file.
#[derive(Debug, Default)]
pub(super) struct Layout {
    /// Counted from zero.
    pub(super) column: usize,
    pub(super) rows_before_data: usize,
    /// Empty for a plain list.
    headings: Vec<String>,
}

impl Layout {
    /// Finds the column with this heading. Title rows may precede the headings.
    pub(super) fn named(rows: &[Row], heading: &str) -> Result<Layout, String> {
        let Some(first) = rows.first() else {
            return Err(empty_file(heading));
        };
        for (index, row) in rows.iter().enumerate() {
            if let Some(layout) = Layout::below(row, index, heading)? {
                return Ok(layout);
            }
        }
        let found: String = first.cells().join(", ").chars().take(200).collect();
        Err(format!(
            "no column has the heading {heading:?} of --denied-column; the file starts with {found:?}"
        ))
    }

    /// Finds the column `buyer`, or else expects a plain list.
    ///
    /// That word may also be a name or a role. So no row that could hold a buyer is skipped as a title, the word counts
    /// as a buyer at the top of a plain list, and a table has no headings if it recurs in its column.
    pub(super) fn by_default(rows: &[Row]) -> Result<Layout, String> {
        let is_title = |row: &Row| {
            row.values().count() == 1 && row.values().all(|(_, cell)| cell.parse::<Name>().is_err())
        };
        let titles = rows.iter().take_while(|row| is_title(row)).count();
        let could_be_headings = |row: &&Row| {
            (titles > 0 || row.0.len() > 1 || rows.len() == 1)
                && !row.values().any(|(_, cell)| cell.contains('@'))
        };
        let Some(header) = rows.get(titles).filter(could_be_headings) else { return Ok(Layout::default()) };
        let is_confirmed = |layout: &Layout| {
            let has_the_word = |row: &&Row| is_same_heading(row.cell(layout.column), DEFAULT_HEADING);
            rows.iter().filter(has_the_word).all(|row| layout.is_heading_row(row))
        };
        Ok(Layout::below(header, titles, DEFAULT_HEADING)?.filter(is_confirmed).unwrap_or_default())
    }

    /// Returns the layout of the table below the row with this index, if that row has the heading.
    fn below(row: &Row, index: usize, heading: &str) -> Result<Option<Layout>, String> {
        let mut matching = row.values().filter(|(_, cell)| is_same_heading(cell, heading));
        let Some((column, _)) = matching.next() else { return Ok(None) };
        if matching.next().is_some() {
            return Err(format!("several columns have the heading {heading:?}; rename all but one"));
        }
        Ok(Some(Layout { column, rows_before_data: index + 1, headings: row.cells() }))
    }

    /// Exports that were joined repeat their headings.
    pub(super) fn is_heading_row(&self, row: &Row) -> bool {
        !self.headings.is_empty()
            && self.headings.iter().enumerate().all(|(column, cell)| row.cell(column) == cell)
    }

    /// Rejects a table without a known heading, and a row in which an unquoted delimiter may have moved the buyer.
    pub(super) fn check_width(&self, row: &Row) -> Result<(), String> {
        let line = row.line();
        let width = row.values().last().map_or(0, |(column, _)| column + 1);
        // A name may contain a bar, so that is no delimiter. Next to the heading, it was meant as one.
        let has_bars = |cell: &str| {
            cell.contains('|') && cell.split('|').any(|part| is_same_heading(part, DEFAULT_HEADING))
        };
        if self.headings.is_empty() && has_bars(row.cell(0)) {
            return Err(format!("line {line}: the columns must be separated by commas, semicolons or tabs"));
        }
        match self.headings.len() {
            0 if width > 1 => Err(format!(
                "line {line} has several cells, but the file does not start with headings that include \
                 {DEFAULT_HEADING:?}; give the table one row of headings and pass --denied-column HEADING, or list one \
                 buyer per line"
            )),
            headings @ 1.. if width > headings => Err(format!(
                "line {line} has more cells than there are headings; put quotation marks around a cell with a delimiter"
            )),
            _ => Ok(()),
        }
    }
}
