//! Formats the output of `tenure who` as a table.

use std::time::Duration;

use tenure::Guarantees;

use super::row::{HolderRow, Row};
use crate::output::columns;
use crate::output::holder::open_end;
use crate::output::names::{escape_controls, quoted, quoted_if_needed};

const HEADINGS: [&str; 7] = ["KEY", "HOST", "PID", "SINCE", "LEFT", "MODE", "WAITING"];

/// The cell for an unknown or absent value.
const NONE: &str = "-";

pub(super) fn of(rows: &[&Row], guarantees: &Guarantees) -> String {
    let mut lines = vec![HEADINGS.map(str::to_owned)];
    // For each line, the details that follow it: the holder's value, the last run of a job, and the names in the store.
    let mut details = vec![String::new()];
    for row in rows {
        if row.holders.is_empty() {
            lines.push(cells(row, None, guarantees));
            details.push(String::new());
        }
        for holder in &row.holders {
            lines.push(cells(row, Some(holder), guarantees));
            details.push(holder.reason.iter().map(|reason| format!("\n  with the value {reason}")).collect());
        }
        let ran = row.last_run.iter().map(|ran| format!("\n  the last run {ran}"));
        let name = |name: &String| if escape_controls(name) == *name { name.clone() } else { quoted(name) };
        let names = row.physical.iter().flatten().map(|physical| format!("\n  stored as {}", name(physical)));
        if let Some(last) = details.last_mut() {
            last.extend(ran.chain(names));
        }
    }
    let aligned = columns::align(&lines);
    aligned.into_iter().zip(details).map(|(line, names)| line + &names).collect::<Vec<_>>().join("\n")
}

fn cells(row: &Row, holder: Option<&HolderRow>, guarantees: &Guarantees) -> [String; 7] {
    let none = || NONE.to_owned();
    let Some(holder) = holder else {
        let free = "nobody".to_owned();
        return [quoted_if_needed(&row.key), free, none(), none(), none(), none(), row.waiting.to_string()];
    };
    let host = match (&holder.host.host, &holder.owner) {
        (Some(host), _) => escape_controls(host),
        (None, Some(_)) => none(),
        (None, None) => match &holder.foreign_name {
            Some(name) => format!("{name} (not a Tenure client)"),
            None => "(not a Tenure client)".to_owned(),
        },
    };
    let mode = match (holder.take, holder.of) {
        (Some(take), Some(of)) => format!("{take} of {of}"),
        _ => holder.mode.to_owned(),
    };
    let remaining = Duration::from_millis(holder.remaining_ms);
    let left = open_end(guarantees, remaining).map_or_else(|| format_remaining(remaining), str::to_owned);
    // The table omits the milliseconds.
    let since = holder.since.as_ref().map(|since| format!("{}Z", since.split('.').next().unwrap_or(since)));
    [
        quoted_if_needed(&row.key),
        host,
        holder.host.pid.map_or_else(none, |pid| pid.to_string()),
        since.unwrap_or_else(none),
        left,
        mode,
        row.waiting.to_string(),
    ]
}

/// Formats the remaining TTL in one or two units.
fn format_remaining(remaining: Duration) -> String {
    let seconds = remaining.as_secs();
    match seconds {
        0..10 => format!("{}.{}s", seconds, remaining.subsec_millis() / 100),
        10..120 => format!("{seconds}s"),
        120..7200 => format!("{}m{:02}s", seconds / 60, seconds % 60),
        7200..172_800 => format!("{}h{:02}m", seconds / 3600, seconds / 60 % 60),
        _ => format!("{}d{:02}h", seconds / 86_400, seconds / 3600 % 24),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::who::row::tests::view;
    use tenure::Key;

    fn guarantees(engine: &str) -> Guarantees {
        let mut known = tenure::engine::known().into_iter().map(|known| known.guarantees);
        known.find(|guarantees| guarantees.engine == engine).unwrap()
    }

    #[test]
    fn golden_table() {
        let held = Row::of(&Key::new("jobs/1").unwrap(), "redis", &view()).with_physical_names(&view());
        let free = Row::of(&Key::new("a\u{202e}b").unwrap(), "redis", &view()).free();
        let expected = "\
KEY          HOST                   PID  SINCE                 LEFT  MODE       WAITING
jobs/1       db-1                   42   2025-12-01T02:30:05Z  27s   1 of 3     1
  with the value \"build 7\"
jobs/1       (not a Tenure client)  -    -                     27s   exclusive  1
  the last run started 1m05s ago by process 42 on db-1 for tick \"7\" and succeeded
  stored as p:jobs/1
$'a\\u202eb'  nobody                 -    -                     -     -          0
  the last run started 1m05s ago by process 42 on db-1 for tick \"7\" and succeeded";
        assert_eq!(of(&[&held, &free], &guarantees("redis")), expected);
        assert!(of(&[&held], &guarantees("zookeeper")).contains("  with session  "));
    }

    #[test]
    fn the_remaining_ttl_is_short() {
        let table = [(940, "0.9s"), (9_999, "9.9s"), (27_500, "27s"), (119_000, "119s"), (125_000, "2m05s")];
        for (millis, short) in table {
            assert_eq!(format_remaining(Duration::from_millis(millis)), short);
        }
        assert_eq!(format_remaining(Duration::from_secs(7260)), "2h01m");
        assert_eq!(format_remaining(Duration::from_secs(30 * 86_400)), "30d00h");
    }
}
