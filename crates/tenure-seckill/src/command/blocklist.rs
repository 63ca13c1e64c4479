//! Reads the file of `--denied`: one buyer per line, or a table as a spreadsheet exports it.

mod columns;

use std::collections::HashSet;
use std::fs::File;
use std::io::Read;
use std::path::PathBuf;

use csv::StringRecord;
use tenure_seckill::sale::Name;
use tenure_seckill::service::Service;
use tokio::signal::unix::Signal;
use tokio::sync::oneshot;

use self::columns::{DEFAULT_HEADING, Layout, MAX_HEADING_ROWS, empty_file, is_same_heading};

const MAX_FILE_MIB: u64 = 256;
/// The digits that a spreadsheet keeps of a number.
const MAX_EXACT_DIGITS: usize = 15;
const DELIMITERS: [char; 3] = [',', ';', '\t'];

/// Where the blocked buyers are.
#[derive(Clone)]
pub(super) struct Source {
    pub(super) path: PathBuf,
    /// The heading of their column, if the operator has named it.
    pub(super) column: Option<String>,
}

/// Reloads the blocklist after each signal. Reloads run one at a time, so an older list never replaces a newer one.
pub(super) async fn reload_on(mut signals: Signal, source: Option<Source>, service: Service) {
    while signals.recv().await.is_some() {
        let Some(source) = source.clone() else {
            tracing::warn!("SIGHUP is ignored, because this node has no --denied file to reload");
            continue;
        };
        let service = service.clone();
        let (sender, receiver) = oneshot::channel();
        // Unlike a blocking task, a thread that hangs on its file does not delay the shutdown.
        let thread = std::thread::Builder::new().spawn(move || {
            let _ = sender.send(reload(&source, &service));
        });
        let outcome = match thread {
            Ok(_) => receiver.await.unwrap_or_else(|_| Err("the reload panicked".to_owned())),
            Err(error) => Err(error.to_string()),
        };
        match outcome {
            Ok(()) => tracing::info!("the new blocklist is in effect"),
            Err(error) => {
                tracing::error!(%error, "the blocklist was not reloaded, so the previous one stays in effect")
            }
        }
    }
}

fn reload(source: &Source, service: &Service) -> Result<(), String> {
    let path = &source.path;
    // A pipe is empty the second time, which would unblock everybody.
    if path.metadata().is_ok_and(|metadata| !metadata.is_file()) {
        return Err(format!("--denied {}: only a regular file can be read again", path.display()));
    }
    // A failed export leaves an empty file, which must unblock nobody.
    let buyers = read(source)?
        .ok_or_else(|| format!("--denied {}: {}", path.display(), empty_file(DEFAULT_HEADING)))?;
    service.admission().replace_denied(buyers);
    Ok(())
}

/// Returns `None` if the file has no rows, and no column is named.
pub(super) fn read(Source { path, column }: &Source) -> Result<Option<HashSet<Name>>, String> {
    let file = path.display();
    let max_bytes = MAX_FILE_MIB << 20;
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|opened| opened.take(max_bytes + 1).read_to_end(&mut bytes));
    if read.map_err(|error| format!("--denied {file}: {error}"))? as u64 > max_bytes {
        return Err(format!("--denied {file}: the file must not be larger than {MAX_FILE_MIB} MiB"));
    }
    let buyers = parse(&bytes, column.as_deref()).map_err(|error| format!("--denied {file}: {error}"))?;
    match buyers.as_ref().map_or(0, HashSet::len) {
        0 => tracing::warn!(%file, "the blocklist names no buyer"),
        buyers => tracing::info!(%file, buyers, "read the blocklist"),
    }
    Ok(buyers)
}

/// A record with at least one value.
struct Row(StringRecord);

impl Row {
    fn line(&self) -> u64 {
        self.0.position().map_or(0, csv::Position::line)
    }

    fn cell(&self, column: usize) -> &str {
        self.0.get(column).map_or("", unquote)
    }

    fn cells(&self) -> Vec<String> {
        self.0.iter().map(|cell| unquote(cell).to_owned()).collect()
    }

    /// Returns the cells that are not empty, with their columns.
    fn values(&self) -> impl Iterator<Item = (usize, &str)> {
        self.0.iter().map(unquote).enumerate().filter(|(_, cell)| !cell.is_empty())
    }
}

/// `column` is the heading of the buyers' column, if the operator has named it.
fn parse(bytes: &[u8], column: Option<&str>) -> Result<Option<HashSet<Name>>, String> {
    let text = &tenure::internals::decode_text(bytes).replace("\r\n", "\n").replace('\r', "\n");
    let declared = declared_delimiter(text);
    let mut reader = csv::ReaderBuilder::new()
        .has_headers(false)
        .flexible(true)
        .delimiter(declared.unwrap_or_else(|| detect_delimiter(text, column.unwrap_or(DEFAULT_HEADING))))
        .from_reader(text.as_bytes());
    // Reading valid UTF-8 from memory into records of any length cannot fail.
    let records = reader.records().flatten().skip(usize::from(declared.is_some()));
    let mut rows = records.map(Row).filter(|row| row.values().next().is_some());
    let top: Vec<Row> = rows.by_ref().take(MAX_HEADING_ROWS).collect();
    let layout = match column {
        Some(heading) => Layout::named(&top, heading)?,
        None if top.is_empty() => return Ok(None),
        None => Layout::by_default(&top)?,
    };
    let has_odd_quotes = text.bytes().filter(|byte| *byte == b'"').count() % 2 == 1;
    let mut buyers = HashSet::new();
    for row in top.into_iter().chain(rows).skip(layout.rows_before_data) {
        if has_odd_quotes && row.0.iter().any(|cell| cell.contains('\n')) {
            return Err(format!(
                "line {} or a later one has a quotation mark that is not closed; close it",
                row.line()
            ));
        }
        if !layout.is_heading_row(&row) {
            layout.check_width(&row)?;
            add_buyer(&row, layout.column, &mut buyers)?;
        }
    }
    Ok(Some(buyers))
}

/// Reads Excel's first line `sep=;`.
fn declared_delimiter(text: &str) -> Option<u8> {
    match text.lines().next()?.trim_matches(['"', ' ']).as_bytes() {
        [b's' | b'S', b'e' | b'E', b'p' | b'P', b'=', delimiter, ..] if delimiter.is_ascii() => {
            Some(*delimiter)
        }
        _ => None,
    }
}

/// No buyer's name contains a delimiter, so the first one counts. A title may contain one, so headings take precedence.
fn detect_delimiter(text: &str, heading: &str) -> u8 {
    let is_wanted = |cell: &str| is_same_heading(cell, heading);
    let next_to_heading = |line: &str| {
        let fits = |delimiter: &char| {
            line.contains(*delimiter) && line.split(*delimiter).map(unquote).any(is_wanted)
        };
        DELIMITERS.into_iter().find(fits)
    };
    let first = || text.chars().find(|character| DELIMITERS.contains(character));
    let delimiter = text.lines().take(MAX_HEADING_ROWS).find_map(next_to_heading).or_else(first);
    delimiter.and_then(|delimiter| u8::try_from(delimiter).ok()).unwrap_or(b',')
}

fn add_buyer(row: &Row, column: usize, buyers: &mut HashSet<Name>) -> Result<(), String> {
    let cell = row.cell(column);
    let describe = |cause: &str| {
        let shown = cell.chars().take(80).collect::<String>().escape_debug().to_string();
        format!("line {}, column {}: \"{shown}\" is not a buyer: {cause}", row.line(), column + 1)
    };
    if cell.contains(char::REPLACEMENT_CHARACTER) {
        return Err(describe("the file is neither UTF-8 nor UTF-16; save it as UTF-8"));
    }
    let name = cell.parse::<Name>().map_err(|error| {
        let cause = if cell.is_empty() { "the cell is empty" } else { &error };
        describe(&format!(
            "{cause}; correct the line, or pass --denied-column HEADING for the buyers' column"
        ))
    })?;
    if let Some(cause) = damage(cell) {
        return Err(describe(cause));
    }
    buyers.insert(name);
    buyers.extend(whole_number(cell).and_then(|digits| digits.parse().ok()));
    Ok(())
}

fn is_number(cell: &str) -> bool {
    !cell.is_empty() && cell.bytes().all(|byte| byte.is_ascii_digit())
}

/// Returns the id that an export has written as `100123.0`.
fn whole_number(cell: &str) -> Option<&str> {
    let (digits, fraction) = cell.split_once('.')?;
    (is_number(digits) && !fraction.is_empty() && fraction.bytes().all(|byte| byte == b'0')).then_some(digits)
}

/// Explains why a valid name cannot be the one that was meant.
fn damage(cell: &str) -> Option<&'static str> {
    let is_scientific = cell
        .split_once("E+")
        .or_else(|| cell.split_once("e+"))
        .is_some_and(|(mantissa, exponent)| mantissa.split('.').all(is_number) && is_number(exponent));
    if is_scientific || whole_number(cell).is_some_and(|digits| digits.len() > MAX_EXACT_DIGITS) {
        return Some("the export has rounded the number; export the column as text");
    }
    if cell.starts_with("mailto:")
        || cell.split_once('@').is_some_and(|(_, domain)| domain.contains(['|', '>']))
    {
        return Some("the cell has text besides the address; remove it, or separate it with a comma");
    }
    if cell.strip_prefix('\'').is_some_and(is_number) {
        return Some("the apostrophe is a spreadsheet's mark for text; remove it");
    }
    None
}

fn unquote(cell: &str) -> &str {
    let cell = cell.trim().trim_matches('"').trim();
    cell.strip_prefix('\'').and_then(|inner| inner.strip_suffix('\'')).map_or(cell, str::trim)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_are_read_as_people_and_spreadsheets_save_them() {
        let utf16: Vec<u8> = "\u{feff}buyer\twhy\r\nann@x.org\tspam\r\nbob\t\r\n"
            .encode_utf16()
            .flat_map(u16::to_le_bytes)
            .collect();
        for list in [
            "\u{feff}email\r\n\"ann@x.org\"\r\n  bob \r\n\r\n".as_bytes(),
            b"'ann@x.org'\n'bob'\n",
            b"ann@x.org,\nbob,\n,\n",
            b"ann@x.org\rbob\r",
            b"buyer,why\nann@x.org,\"fraud, twice\nin May\"\nbob,r\xe9p\xe9t\xe9\n",
            b"Full name;Buyer\nAnn Lee;ann@x.org\nBob Ray;bob\n",
            &utf16,
        ] {
            let text = String::from_utf8_lossy(list);
            let buyers = parse(list, None).unwrap_or_else(|error| panic!("{text:?}: {error}")).unwrap();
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
            let error = parse(list.as_bytes(), None).unwrap_err();
            assert!(error.starts_with(start), "{error}");
        }
        assert!(parse(b"\xff\xfea", None).unwrap_err().contains("UTF-8"));
    }

    #[test]
    fn only_the_buyers_of_a_table_are_blocked() {
        for (list, expected) in [
            ("Order,Buyer,Email\n1001,ann,ann@x.org\n", "ann"),
            ("sep=;\nnote, if any;buyer\nspam;ann\n", "ann"),
            ("Blocked, as of May\n\nOrder;buyer\n1001;ann@x.org\n", "ann@x.org"),
            ("Blocked buyers\nbuyer\nann\n", "ann"),
            ("buyer,role\nann,buyer\nbuyer,role\nbob,buyer\n", "ann bob"),
            ("100123.0\n", "100123 100123.0"),
            ("ann\nbuyer\nauth0|5f7c\n", "ann auth0|5f7c buyer"),
            ("buyer,reason\n", ""),
            ("buyer\n", ""),
        ] {
            let buyers =
                parse(list.as_bytes(), None).unwrap_or_else(|error| panic!("{list:?}: {error}")).unwrap();
            let mut buyers: Vec<&str> = buyers.iter().map(Name::as_str).collect();
            buyers.sort_unstable();
            assert_eq!(buyers.join(" "), expected, "{list:?}");
        }
    }

    #[test]
    fn no_column_is_guessed() {
        let late_table = "ann\n".repeat(2000) + "17,bob\n";
        for list in [
            "Order,Customer Email,Reason\n1001,ann@x.org,spam\n",
            "id,user_id,reason\n1,700,spam\n",
            "uid;name\n700;ann\n",
            "buyer_id\tname\n700\tann\n",
            "email,reason\n",
            "ann@x.org,spam\nbob@x.org,fraud\n",
            "ann,bob,cid\n",
            ",ann\n,bob\n",
            "ann,spam\nbob,buyer\ncid,spam\n",
            "ann,buyer\nbob,buyer\n",
            "ann@x.org,buyer\nbob@x.org,seller\n",
            &late_table,
        ] {
            let error = parse(list.as_bytes(), None).expect_err(list);
            assert!(error.contains("pass --denied-column HEADING"), "{list:?}: {error}");
        }
    }

    #[test]
    fn a_damaged_file_is_rejected_with_the_cause() {
        for (list, cause) in [
            ("name,buyer\nLee, Ann,17\n", "more cells"),
            ("buyer,reason\n100,123,spam\n", "more cells"),
            ("buyer\n100,123\n", "several cells"),
            ("buyer,Buyer\nann,bob\n", "several columns"),
            ("1.00123E+11\n", "rounded"),
            ("12345678901234568.0\n", "rounded"),
            ("ann@x.org|spam\n", "besides the address"),
            ("<ann@x.org>\n", "besides the address"),
            ("buyer|reason\n17|spam\n", "commas"),
            ("buyer,reason\nann,\"spam\nbob,spam\n", "not closed"),
        ] {
            let error = parse(list.as_bytes(), None).expect_err(list);
            assert!(error.contains(cause), "{list:?}: {error}");
        }
    }

    #[test]
    fn a_named_column_is_read_whatever_the_others_contain() {
        for list in [
            "uid,name\n700,ann\n",
            "Blocked, as of May\nbuyer;\" UID \"\nann@x.org;700\n",
            "sep=|\nid|uid\n1|700\nid|uid\n",
            "\u{feff}uid\r\n700\r\n",
        ] {
            let read = parse(list.as_bytes(), Some("uid"))
                .unwrap_or_else(|error| panic!("{list:?}: {error}"))
                .unwrap();
            assert_eq!(read, ["700".parse().unwrap()].into(), "{list:?}");
        }
        for (list, cause) in [
            ("", "the file is empty"),
            ("700,ann\n", "no column"),
            ("uid,uid\n1,2\n", "several columns"),
            ("name,uid\nann\n", "line 2, column 2"),
            ("name,uid\nLee,17,700\n", "more cells"),
        ] {
            let error = parse(list.as_bytes(), Some("uid")).expect_err(list);
            assert!(error.contains(cause), "{list:?}: {error}");
        }
    }

    #[test]
    fn an_endless_file_is_rejected() {
        assert!(read(&Source { path: "/dev/zero".into(), column: None }).unwrap_err().contains("256 MiB"));
    }
}
