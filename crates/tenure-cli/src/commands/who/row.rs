//! The state of one key, from which both the table and the JSON output are made.

use serde::Serialize;
use tenure::Key;
use tenure::engine::{Holder, Mode, View};

use crate::output::holder::{self, Host, Value};
use crate::output::json;
use crate::output::last_run::RunSummary;

/// A key with its holders.
#[derive(Serialize)]
pub(crate) struct Row {
    pub(super) key: String,
    pub(super) engine: &'static str,
    pub(super) holders: Vec<HolderRow>,
    /// The number of waiters.
    pub(super) waiting: usize,
    /// The last run, if the key belongs to a run-once job.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) last_run: Option<RunSummary>,
    /// The key's names in the store, with `--physical`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) physical: Option<Vec<String>>,
}

/// One holder.
#[derive(Clone, PartialEq, Serialize)]
pub(crate) struct HolderRow {
    /// `None` if the holder is not a Tenure client.
    pub(super) owner: Option<String>,
    pub(super) mode: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) take: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) of: Option<u32>,
    #[serde(flatten)]
    pub(super) host: Host,
    pub(super) since: Option<String>,
    pub(super) remaining_ms: u64,
    pub(super) raw_token: Option<String>,
    #[serde(flatten)]
    value: Option<Value>,
    /// The name of a holder that is not a Tenure client, for the table. The JSON output has it as the value.
    #[serde(skip)]
    pub(super) foreign_name: Option<String>,
    /// The value of a Tenure client, for the table.
    #[serde(skip)]
    pub(super) reason: Option<String>,
}

impl Row {
    pub(crate) fn of(key: &Key, engine: &'static str, view: &View) -> Row {
        let named = |holder| HolderRow {
            foreign_name: holder::foreign_name(engine, holder),
            ..HolderRow::of(holder)
        };
        Row {
            key: key.as_str().to_owned(),
            engine,
            holders: view.holders.iter().map(named).collect(),
            waiting: view.waiters.len(),
            last_run: RunSummary::of_view(view, engine),
            physical: None,
        }
    }

    pub(super) fn with_physical_names(self, view: &View) -> Row {
        Row { physical: Some(view.physical.clone()), ..self }
    }

    /// The row for this key after it has been released.
    pub(super) fn free(self) -> Row {
        Row { holders: Vec::new(), waiting: 0, ..self }
    }

    /// Whether two rows are equal except for the elapsed time.
    pub(super) fn is_equivalent(&self, other: &Row) -> bool {
        let is_same_holder = |(one, other): (&HolderRow, &HolderRow)| {
            *one == HolderRow { remaining_ms: one.remaining_ms, ..other.clone() }
        };
        let is_same_run = match (&self.last_run, &other.last_run) {
            (Some(one), Some(other)) => one.is_equivalent(other),
            (one, other) => one.is_none() && other.is_none(),
        };
        is_same_run
            && self.waiting == other.waiting
            && self.holders.len() == other.holders.len()
            && self.holders.iter().zip(&other.holders).all(is_same_holder)
    }
}

impl HolderRow {
    pub(crate) fn of(holder: &Holder) -> HolderRow {
        let (take, of) = match holder.mode {
            Mode::Permits { take, of } => (Some(take), Some(of)),
            _ => (None, None),
        };
        HolderRow {
            owner: holder.owner.map(|owner| owner.to_string()),
            mode: holder::mode(holder.mode),
            take,
            of,
            host: Host::parse(holder.host.as_deref()),
            since: holder.since_unix_ms.and_then(json::timestamp),
            remaining_ms: json::millis(holder.remaining),
            raw_token: holder.raw.map(|raw| raw.to_string()),
            value: Value::of(&holder.value),
            foreign_name: None,
            reason: holder::reason(holder),
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::time::Duration;

    use tenure::engine::{Owner, Record, Wake};

    use super::*;

    /// A view with one Tenure client and one other client as holders.
    pub(in crate::commands::who) fn view() -> View {
        let remaining = Duration::from_millis(27_500);
        let mut ours = Holder::new(Some(Owner::from_id(0xab)), Mode::Permits { take: 1, of: 3 }, remaining);
        ours.raw = Some(1_764_500_000_000_000);
        ours.host = Some("42@db-1".to_owned());
        ours.since_unix_ms = Some(1_764_556_205_007);
        ours.value = b"build 7".to_vec();
        let mut foreign = Holder::new(None, Mode::Exclusive, remaining);
        foreign.value = vec![0xff];

        let mut view = View::new(vec![ours, foreign], Wake::never());
        view.waiters = vec![Owner::from_id(1)];
        view.record = Some((Record(b"run1 done 5000 42@db-1 7".to_vec()), Duration::from_secs(60)));
        view.physical = vec!["p:jobs/1".to_owned()];
        view
    }

    #[test]
    fn golden_line() {
        let row = Row::of(&Key::new("jobs/1").unwrap(), "redis", &view()).with_physical_names(&view());
        assert_eq!(
            json::line(&row),
            concat!(
                r#"{"v":1,"key":"jobs/1","engine":"redis","holders":["#,
                r#"{"owner":"000000000000000000000000000000ab","mode":"permits","take":1,"of":3,"#,
                r#""host":"db-1","pid":42,"since":"2025-12-01T02:30:05.007Z","remaining_ms":27500,"#,
                r#""raw_token":"1764500000000000","value":"build 7"},"#,
                r#"{"owner":null,"mode":"exclusive","host":null,"pid":null,"since":null,"#,
                r#""remaining_ms":27500,"raw_token":null,"value_base64":"/w=="}],"#,
                r#""waiting":1,"last_run":{"state":"done","started_ago_ms":65000,"host":"db-1","pid":42,"tick":"7"},"#,
                r#""physical":["p:jobs/1"]}"#
            )
        );
    }

    #[test]
    fn elapsed_time_is_not_a_change() {
        let key = Key::new("k").unwrap();
        let row = |view: &View| Row::of(&key, "redis", view);
        let first = view();
        let mut later = view();
        later.holders[0].remaining = Duration::from_secs(1);
        assert!(row(&first).is_equivalent(&row(&later)));
        later.holders[0].owner = Some(Owner::from_id(2));
        assert!(!row(&first).is_equivalent(&row(&later)));
        later = view();
        later.waiters.clear();
        assert!(!row(&first).is_equivalent(&row(&later)));
        assert!(!row(&first).is_equivalent(&row(&first).free()));
        later = view();
        later.record = Some((Record(b"run1 failed 5000 42@db-1 7".to_vec()), Duration::from_secs(60)));
        assert!(!row(&first).is_equivalent(&row(&later)));
    }
}
