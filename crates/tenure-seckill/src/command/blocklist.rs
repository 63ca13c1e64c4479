//! Reads the file of `--denied`: one buyer per line, or a table as a spreadsheet exports it.

use std::collections::HashSet;
use std::fs::File;
use std::io::Read;
use std::path::Path;

use tenure_seckill::sale::Name;

const MAX_FILE_MIB: u64 = 256;
/// The headings of columns that identify a buyer, in lower case without punctuation. The first group that occurs
/// counts.
const HEADINGS: [&[&str]; 3] = [
    &["buyer", "buyers", "buyerid"],
    &["email", "emailaddress", "username", "userid", "user", "id"],
    &["name"],
];

pub(super) fn read(path: &Path) -> Result<HashSet<Name>, String> {
    let file = path.display();
    let max_bytes = MAX_FILE_MIB << 20;
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|opened| opened.take(max_bytes + 1).read_to_end(&mut bytes));
    if read.map_err(|error| format!("--denied {file}: {error}"))? as u64 > max_bytes {
        return Err(format!("--denied {file}: the file must not be larger than {MAX_FILE_MIB} MiB"));
    }
    let list = parse(&bytes).map_err(|error| format!("--denied {file}: {error}"))?;
    if list.buyers.is_empty() {
        tracing::warn!(%file, "the blocklist is empty, so no buyer is blocked");
    } else {
        tracing::info!(%file, buyers = list.buyers.len(), columns = ?list.columns, "read the blocklist");
    }
    Ok(list.buyers)
}

#[derive(Debug)]
struct Blocklist {
    buyers: HashSet<Name>,
    /// The columns whose values are blocked, counted from one.
    columns: Vec<usize>,
}

fn parse(bytes: &[u8]) -> Result<Blocklist, String> {
    let text = decode(bytes)?.replace("\r\n", "\n").replace('\r', "\n");
    let text = text.trim_start_matches('\u{feff}');
    // No buyer's name contains any of these, so the first one in the file separates its columns.
    let delimiter = text.bytes().find(|byte| b",;\t".contains(byte)).unwrap_or(b',');
    let mut builder = csv::ReaderBuilder::new();
    let mut reader =
        builder.has_headers(false).flexible(true).delimiter(delimiter).from_reader(text.as_bytes());
    let mut buyers = HashSet::new();
    let mut columns = Vec::new();
    for record in reader.records() {
        let record = record.map_err(|error| error.to_string())?;
        let cells: Vec<&str> = record.iter().map(unquote).collect();
        if cells.iter().all(|cell| cell.is_empty()) {
            continue;
        }
        let headings = if columns.is_empty() { columns_by_heading(&cells) } else { None };
        if columns.is_empty() {
            columns = headings.clone().unwrap_or_else(|| columns_by_content(&cells));
        }
        let cell = |column: &usize| cells.get(column - 1).copied().unwrap_or_default();
        // A line with a single cell names a buyer, whatever the other lines look like.
        let candidates: Vec<&str> =
            if cells.len() == 1 { cells.clone() } else { columns.iter().map(cell).collect() };
        // A first line such as "user" may be a buyer instead of a heading, and blocking it does no harm.
        let names: Vec<Name> = candidates.iter().filter_map(|candidate| candidate.parse().ok()).collect();
        if names.is_empty()
            && headings.is_none()
            && let Err(error) = candidates[0].parse::<Name>()
        {
            let line = record.position().map_or(0, csv::Position::line);
            let shown: String = candidates[0].chars().take(80).flat_map(char::escape_debug).collect();
            return Err(format!(
                "line {line}, column {}: \"{shown}\" is not a buyer: {error}; correct the line, or give the buyers' \
                 column the heading \"buyer\"",
                columns[0]
            ));
        }
        buyers.extend(names);
    }
    Ok(Blocklist { buyers, columns })
}

/// Decodes UTF-16 if the file starts with its byte order mark, and otherwise UTF-8. Invalid UTF-8 can only be in
/// columns that are not used, because names are ASCII.
fn decode(bytes: &[u8]) -> Result<String, String> {
    let unit: fn([u8; 2]) -> u16 = match bytes {
        [0xff, 0xfe, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] => u16::from_be_bytes,
        _ => return Ok(String::from_utf8_lossy(bytes).into_owned()),
    };
    let (pairs, rest) = bytes.as_chunks::<2>();
    let text = String::from_utf16(&pairs.iter().copied().map(unit).collect::<Vec<_>>()).ok();
    text.filter(|_| rest.is_empty())
        .ok_or_else(|| "the file is not valid UTF-16; save it as UTF-8".to_owned())
}

fn unquote(cell: &str) -> &str {
    let cell = cell.trim().trim_matches('"').trim();
    cell.strip_prefix('\'').and_then(|inner| inner.strip_suffix('\'')).map_or(cell, str::trim)
}

fn is_email(cell: &str) -> bool {
    cell.contains('@') && cell.parse::<Name>().is_ok()
}

/// Returns the columns that identify a buyer, if the cells are headings. The shop may sign user ids or email addresses,
/// so a table that has both blocks both.
fn columns_by_heading(cells: &[&str]) -> Option<Vec<usize>> {
    if cells.iter().any(|cell| is_email(cell)) {
        return None;
    }
    let simplify = |cell: &str| cell.to_ascii_lowercase().replace([' ', '_', '-'], "");
    let columns_of = |group: &[&str]| columns_where(cells, |cell| group.contains(&simplify(cell).as_str()));
    HEADINGS.into_iter().map(columns_of).find(|columns| !columns.is_empty())
}

/// Returns the first column that is not empty, and each column with an email address.
fn columns_by_content(cells: &[&str]) -> Vec<usize> {
    let mut columns = columns_where(cells, |cell| !cell.is_empty());
    columns.truncate(1);
    columns.extend(columns_where(cells, is_email));
    columns.dedup();
    columns
}

fn columns_where(cells: &[&str], matches: impl Fn(&str) -> bool) -> Vec<usize> {
    (1..).zip(cells).filter(|(_, cell)| matches(cell)).map(|(column, _)| column).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_are_read_as_people_and_spreadsheets_save_them() {
        let utf16: Vec<u8> =
            "\u{feff}ann@x.org\tspam\r\nbob\t\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        for list in [
            "\u{feff}email\r\n\"ann@x.org\"\r\n  bob \r\n\r\n".as_bytes(),
            b"'ann@x.org'\n'bob'\n",
            b"ann@x.org,\nbob,\n,\n",
            b"ann@x.org\rbob\r",
            b"ann@x.org,\"fraud, twice\nin May\"\nbob,r\xe9p\xe9t\xe9\n",
            b"Full name;E-mail address\nAnn Lee;ann@x.org\nBob Ray;bob\n",
            b"17,ann@x.org\nbob,\n",
            b"reason,user_id,email\nspam,17,ann@x.org\nspam,bob,bob@x.org\n",
            b"user,buyer\nspam,ann@x.org\nbob\n",
            &utf16,
        ] {
            let text = String::from_utf8_lossy(list);
            let buyers = parse(list).unwrap_or_else(|error| panic!("{text:?}: {error}")).buyers;
            let has = |name: &str| buyers.contains(&name.parse::<Name>().unwrap());
            assert!(has("ann@x.org") && has("bob") && !has("spam"), "{text:?}: {buyers:?}");
        }
    }

    #[test]
    fn a_line_without_a_buyer_is_named() {
        for (list, start) in [
            ("ann\nEve Lee\n", "line 2, column 1: \"Eve Lee\""),
            ("ann\rbob\rEve Lee\r", "line 3, column 1"),
            ("reason,buyer\nspam,ann\nspam,\n", "line 3, column 2"),
        ] {
            let error = parse(list.as_bytes()).unwrap_err();
            assert!(error.starts_with(start), "{error}");
        }
        assert!(parse(b"\xff\xfea").unwrap_err().contains("UTF-8"));
    }

    #[test]
    fn an_endless_file_is_rejected() {
        assert!(read(Path::new("/dev/zero")).unwrap_err().contains("256 MiB"));
    }
}
