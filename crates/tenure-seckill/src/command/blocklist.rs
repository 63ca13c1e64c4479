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

use self::columns::{Layout, is_heading, is_number, is_same_heading};

const MAX_FILE_MIB: u64 = 256;
/// The rows from which the columns are chosen.
const SAMPLE_ROWS: usize = 1000;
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
    service.admission().replace_denied(read(source)?);
    Ok(())
}

pub(super) fn read(Source { path, column }: &Source) -> Result<HashSet<Name>, String> {
    let file = path.display();
    let max_bytes = MAX_FILE_MIB << 20;
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|opened| opened.take(max_bytes + 1).read_to_end(&mut bytes));
    if read.map_err(|error| format!("--denied {file}: {error}"))? as u64 > max_bytes {
        return Err(format!("--denied {file}: the file must not be larger than {MAX_FILE_MIB} MiB"));
    }
    let list = parse(&bytes, column.as_deref()).map_err(|error| format!("--denied {file}: {error}"))?;
    let columns: Vec<usize> = list.layout.columns.iter().map(|column| column + 1).collect();
    if !list.has_rows {
        tracing::warn!(%file, "the blocklist is empty, so no buyer is blocked");
    } else if list.layout.is_guessed {
        tracing::warn!(
            %file,
            buyers = list.buyers.len(),
            ?columns,
            "read the blocklist, but guessed its columns; name the buyers' column with --denied-column"
        );
    } else {
        tracing::info!(%file, buyers = list.buyers.len(), ?columns, "read the blocklist");
    }
    Ok(list.buyers)
}

#[derive(Debug)]
struct Blocklist {
    buyers: HashSet<Name>,
    layout: Layout,
    /// Whether the file has anything below its headings.
    has_rows: bool,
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
fn parse(bytes: &[u8], column: Option<&str>) -> Result<Blocklist, String> {
    let text = decode(bytes)?.replace("\r\n", "\n").replace('\r', "\n");
    let text = text.trim_start_matches('\u{feff}');
    let declared = declared_delimiter(text);
    let mut reader = csv::ReaderBuilder::new()
        .has_headers(false)
        .flexible(true)
        .delimiter(declared.unwrap_or_else(|| detect_delimiter(text, column)))
        .from_reader(text.as_bytes());
    // Reading valid UTF-8 from memory into records of any length cannot fail.
    let records = reader.records().flatten().skip(usize::from(declared.is_some()));
    let mut rows = records.map(Row).filter(|row| row.values().next().is_some());
    let sample: Vec<Row> = rows.by_ref().take(SAMPLE_ROWS).collect();
    let layout = match column {
        Some(heading) => Layout::named(&sample, heading)?,
        None => Layout::of(&sample).map_err(|cause| {
            format!(
                "the buyers' column is unclear: {cause}; start the file with one row of headings, and name that \
                 column with --denied-column, or give it the heading \"buyer\""
            )
        })?,
    };
    let has_rows = sample.iter().skip(layout.rows_before_data).any(|row| !layout.is_heading_row(row));
    let has_odd_quotes = text.bytes().filter(|byte| *byte == b'"').count() % 2 == 1;
    let mut buyers = HashSet::new();
    for row in sample.into_iter().chain(rows).skip(layout.rows_before_data) {
        if has_odd_quotes && row.0.iter().any(|cell| cell.contains('\n')) {
            return Err(format!(
                "line {} or a later one has a quotation mark that is not closed; close it",
                row.line()
            ));
        }
        if !layout.is_repeated_heading(&row) {
            layout.check_width(&row)?;
            // Unless the column is named, a line with a single cell is a buyer, whatever the other lines look like.
            let columns = if row.0.len() == 1 && column.is_none() { &[0][..] } else { &layout.columns };
            add_buyers(&row, columns, &mut buyers)?;
        }
    }
    Ok(Blocklist { buyers, layout, has_rows })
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
fn detect_delimiter(text: &str, column: Option<&str>) -> u8 {
    let is_wanted =
        |cell: &str| column.map_or_else(|| is_heading(cell), |heading| is_same_heading(cell, heading));
    let next_to_heading = |line: &str| {
        let fits = |delimiter: &char| {
            line.contains(*delimiter) && line.split(*delimiter).map(unquote).any(is_wanted)
        };
        DELIMITERS.into_iter().find(fits)
    };
    let first = || text.chars().find(|character| DELIMITERS.contains(character));
    let delimiter = text.lines().take(columns::MAX_HEADING_ROWS).find_map(next_to_heading).or_else(first);
    delimiter.and_then(|delimiter| u8::try_from(delimiter).ok()).unwrap_or(b',')
}

/// Blocks the names in the `columns` of a row, which must have at least one.
fn add_buyers(row: &Row, columns: &[usize], buyers: &mut HashSet<Name>) -> Result<(), String> {
    let describe = |column: usize, cause: &str| {
        let shown = row.cell(column).chars().take(80).collect::<String>().escape_debug().to_string();
        format!("line {}, column {}: \"{shown}\" is not a buyer: {cause}", row.line(), column + 1)
    };
    let mut errors = Vec::new();
    for &column in columns {
        let cell = row.cell(column);
        match cell.parse::<Name>() {
            Ok(name) => {
                if let Some(cause) = damage(cell) {
                    return Err(describe(column, cause));
                }
                buyers.insert(name);
                buyers.extend(whole_number(cell).and_then(|digits| digits.parse().ok()));
            }
            Err(_) if cell.is_empty() => errors.push("the cell is empty".to_owned()),
            Err(error) => errors.push(error),
        }
    }
    if errors.len() < columns.len() {
        return Ok(());
    }
    let remedy = "correct the line, or name another column with --denied-column";
    Err(describe(columns[0], &format!("{}; {remedy}", errors[0])))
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
            let buyers = parse(list, None).unwrap_or_else(|error| panic!("{text:?}: {error}")).buyers;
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
            ("Order,Customer Email,Reason\n1001,ann@x.org,spam\n", "ann@x.org"),
            ("sep=;\nnote, if any;buyer\nspam;ann\n", "ann"),
            ("Blocked, as of May\n\nOrder;E-Mail\n1001;ann@x.org\n", "ann@x.org"),
            ("id,user_id,reason\n1,700,spam\n2,800,spam\n", "700 800"),
            ("id,customer_id\n5,700\n", "700"),
            ("id,email\n17,ann@x.org\n23,bob@x.org\n", "17 23 ann@x.org bob@x.org"),
            ("user_id,blocked_by\n17,admin@x.org\n", "17"),
            ("username,role\nann,user\nbob,user\n", "ann bob"),
            ("email,reason\nann@x.org,spam\nemail,reason\nbob@x.org,spam\n", "ann@x.org bob@x.org"),
            ("100123.0\n", "100123 100123.0"),
            ("100123,spam\n100456,fraud\n", "100123 100456"),
            ("2026-05-01,ann@x.org\n", "ann@x.org"),
            ("ann,spam\nbob,email\ncid,spam\n", "ann bob cid"),
            ("ann\nuser\nauth0|5f7c\n", "ann auth0|5f7c user"),
            ("buyer,reason\n", ""),
        ] {
            let buyers =
                parse(list.as_bytes(), None).unwrap_or_else(|error| panic!("{list:?}: {error}")).buyers;
            let mut buyers: Vec<&str> = buyers.iter().map(Name::as_str).collect();
            buyers.sort_unstable();
            assert_eq!(buyers.join(" "), expected, "{list:?}");
        }
    }

    #[test]
    fn an_unclear_file_is_rejected_with_the_cause() {
        for (list, cause) in [
            ("Customer,,Details\nOrder,Email,Reason\n1001,ann@x.org,spam\n", "second row of headings"),
            ("Shop,Details\norder,user_id\n1001,700\n", "second row of headings"),
            ("Bestellung,Kunde\nA-1,ann@x.org\n", "email addresses"),
            ("User,Details\nNo,Address\n1001,ann@x.org\n", "email addresses"),
            ("email,reason\n1001,ann@x.org\n", "email addresses"),
            ("name,contact\nAnn,ann@x.org\n", "email addresses"),
            ("id,email\n1,ann@x.org\n2,bob@x.org\n", "number the rows"),
            ("1,ann\n2,bob\n", "number the rows"),
            ("1001,ann@x.org\n1007,bob@x.org\n", "columns 1 and 2"),
            ("Bestellung,Kunde\n1001,ann\n1007,bob\n", "columns 1 and 2"),
            ("100,123\n200,456\n", "columns 1 and 2"),
            ("spam,ann\nspam,bob\n", "repeats"),
            ("ann@x.org,admin@x.org\nbob@x.org,admin@x.org\n", "repeats"),
            ("2026-05-01,ann\n", "dates"),
            ("reason,who\nspam,ann\n", "no heading"),
            ("ann,bob,cid\n", "one buyer per line"),
            ("name,user_id\nLee, Ann,17\n", "more cells"),
            ("buyer\n100,123\n", "more cells"),
            ("1.00123E+11\n", "rounded"),
            ("12345678901234568.0\n", "rounded"),
            ("ann@x.org|spam\n", "besides the address"),
            ("<ann@x.org>\n", "besides the address"),
            ("user_id|reason\n17|spam\n", "commas"),
            ("ann,\"spam\nbob,spam\n", "not closed"),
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
            let read =
                parse(list.as_bytes(), Some("uid")).unwrap_or_else(|error| panic!("{list:?}: {error}"));
            assert_eq!(read.buyers, ["700".parse().unwrap()].into(), "{list:?}");
            assert!(!read.layout.is_guessed);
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
