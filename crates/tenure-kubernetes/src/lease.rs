//! Maps between a Lease and a cell. This module does no I/O.
//!
//! The cell's body is an annotation, and its native holder is the Lease's `spec`. Its version is the whole Lease as the
//! server returned it, because a write replaces the whole object. That keeps labels, owners and fields that this crate
//! does not know. It also sends the `uid`, without which the server would create a deleted Lease again.

use std::time::Duration;

use k8s_openapi::jiff::Timestamp;
use serde_json::{Value, json};
use tenure::engine::cas::{Cell, NativeHolder, Shown, Version, Write};
use tenure::{Error, ErrorKind, Result};

/// The annotation of a Lease that has Tenure's record of the lock.
pub const ANNOTATION: &str = "tenure/lock";
/// The label that marks the Leases that Tenure has created.
const MANAGED_BY: &str = "app.kubernetes.io/managed-by";
const MANAGER: &str = "tenure";
/// The TTL of another program's holder that states none. It is that of the Kubernetes control plane.
const DEFAULT_FOREIGN_TTL: Duration = Duration::from_secs(15);
/// client-go compares the times of a Lease in whole seconds, so it would overlook a smaller step.
const MIN_RENEWAL_STEP: Duration = Duration::from_secs(1);

/// A Lease in JSON. Its `metadata` and `spec` are objects.
#[derive(Debug)]
pub(crate) struct Lease(Value);

impl Lease {
    /// Returns `None` if the object is not a stored Lease.
    pub(crate) fn from_reply(mut object: Value) -> Option<Lease> {
        let metadata = &object["metadata"];
        let is_stored = metadata["uid"].is_string() && metadata["resourceVersion"].is_string();
        let is_well_formed = matches!(metadata["annotations"], Value::Object(_) | Value::Null);
        if object["kind"] != "Lease" || !is_stored || !is_well_formed {
            return None;
        }
        if !object["spec"].is_object() {
            object["spec"] = json!({});
        }
        Some(Lease(object))
    }

    pub(crate) fn from_version(version: &Version) -> Result<Lease> {
        let lease = serde_json::from_slice(version.as_bytes()).ok().and_then(Lease::from_reply);
        lease.ok_or_else(|| Error::new(ErrorKind::Invalid, "the version does not belong to a Lease"))
    }

    /// Returns the Lease that a write sends.
    pub(crate) fn for_write(write: &Write) -> Result<Lease> {
        let mut lease = match &write.expected {
            Some(version) => Lease::from_version(version)?,
            None => Lease(json!({
                "apiVersion": "coordination.k8s.io/v1",
                "kind": "Lease",
                "metadata": {"name": write.name, "labels": {MANAGED_BY: MANAGER}},
                "spec": {},
            })),
        };
        lease.0["metadata"]["annotations"][ANNOTATION] = json!(write.body);
        match &write.shown {
            Shown::Held { identity, ttl, now } => lease.show_holder(identity, *ttl, *now)?,
            Shown::Free => {
                // This is what client-go writes. The server rejects a duration of zero.
                lease.0["spec"]["holderIdentity"] = json!("");
                lease.0["spec"]["leaseDurationSeconds"] = json!(1);
            }
            _ => {}
        }
        Ok(lease)
    }

    fn show_holder(&mut self, identity: &str, ttl: Duration, now: Duration) -> Result<()> {
        let spec = &mut self.0["spec"];
        let mut renewed_at = now;
        if spec["holderIdentity"] == identity {
            let previous = spec["renewTime"].as_str().and_then(parse_time);
            renewed_at = previous.map_or(now, |previous| now.max(previous + MIN_RENEWAL_STEP));
        } else {
            // A new identity is a change in itself. Another step here would push a busy key's time far into the future.
            let has_had_holder = spec["holderIdentity"].is_string() || spec["leaseTransitions"].is_number();
            let previous = spec["leaseTransitions"].as_i64().unwrap_or(0);
            let transitions = i32::try_from(previous + i64::from(has_had_holder)).unwrap_or(0);
            spec["leaseTransitions"] = json!(transitions);
            spec["holderIdentity"] = json!(identity);
            spec["acquireTime"] = json!(format_time(now)?);
        }
        spec["renewTime"] = json!(format_time(renewed_at)?);
        spec["leaseDurationSeconds"] = json!(ttl.as_secs() + u64::from(ttl.subsec_nanos() > 0));
        Ok(())
    }

    pub(crate) fn as_json(&self) -> &Value {
        &self.0
    }

    pub(crate) fn into_cell(self) -> Result<Cell> {
        if self.is_coordinated() {
            let what = "the Lease belongs to a coordinated leader election, because it has a strategy or a \
                        preferredHolder";
            return Err(Error::new(ErrorKind::NotALock, what).advice("choose another key"));
        }
        let body = self.body().map(|body| body.as_bytes().to_vec());
        let native_holder = self.holder();
        let created_at = self.0["metadata"]["creationTimestamp"].as_str().and_then(parse_time);
        let mut cell = Cell::new(self.into_version(), body);
        cell.native_holder = native_holder;
        cell.created_at = created_at;
        Ok(cell)
    }

    pub(crate) fn into_version(mut self) -> Version {
        // The server keeps them if a write omits them.
        if let Some(metadata) = self.0["metadata"].as_object_mut() {
            metadata.remove("managedFields");
        }
        Version::new(self.0.to_string())
    }

    /// Returns whether the server has stored the lock as it was sent. An admission webhook can change any field.
    pub(crate) fn has_lock_of(&self, sent: &Lease) -> bool {
        let is_kept = |field: &str| self.0["spec"][field] == sent.0["spec"][field];
        self.body() == sent.body()
            && self.identity() == sent.identity()
            && (sent.identity().is_none() || is_kept("leaseDurationSeconds") && is_kept("renewTime"))
            && !self.is_coordinated()
    }

    pub(crate) fn is_created_by_tenure(&self) -> bool {
        self.0["metadata"]["labels"][MANAGED_BY] == MANAGER
    }

    pub(crate) fn has_finalizer(&self) -> bool {
        self.0["metadata"]["finalizers"].as_array().is_some_and(|finalizers| !finalizers.is_empty())
    }

    /// Returns the options that delete exactly this state.
    pub(crate) fn delete_options(&self) -> Value {
        let metadata = &self.0["metadata"];
        json!({"preconditions": {"uid": metadata["uid"], "resourceVersion": metadata["resourceVersion"]}})
    }

    fn body(&self) -> Option<&str> {
        self.0["metadata"]["annotations"][ANNOTATION].as_str()
    }

    fn identity(&self) -> Option<&str> {
        self.0["spec"]["holderIdentity"].as_str().filter(|identity| !identity.is_empty())
    }

    fn is_coordinated(&self) -> bool {
        let is_set = |field: &str| self.0["spec"][field].as_str().is_some_and(|text| !text.is_empty());
        is_set("strategy") || is_set("preferredHolder")
    }

    fn holder(&self) -> Option<NativeHolder> {
        let spec = &self.0["spec"];
        let ttl = spec["leaseDurationSeconds"].as_u64().map_or(DEFAULT_FOREIGN_TTL, Duration::from_secs);
        let mut holder = NativeHolder::new(self.identity()?.to_owned(), spec.to_string().into_bytes(), ttl);
        holder.renewed_at = self.renewed_at();
        Some(holder)
    }

    /// Dates the last renewal. `renewTime` is by the holder's clock, so it may postpone that date but never supply it.
    /// The server's own time is in the entries of `managedFields` that own the field.
    fn renewed_at(&self) -> Option<Duration> {
        let entries = self.0["metadata"]["managedFields"].as_array()?.iter();
        let owners = entries.filter(|entry| entry["fieldsV1"]["f:spec"]["f:renewTime"].is_object());
        let by_server = owners.filter_map(|entry| parse_time(entry["time"].as_str()?)).max()?;
        let by_holder = self.0["spec"]["renewTime"].as_str().and_then(parse_time);
        Some(by_server.max(by_holder.unwrap_or_default()))
    }
}

/// Parses a time in RFC 3339 into the duration since the Unix epoch.
pub(crate) fn parse_time(text: &str) -> Option<Duration> {
    text.parse::<Timestamp>().ok()?.as_duration().try_into().ok()
}

/// Formats a time with exactly six decimals, because the server accepts no other number.
fn format_time(time: Duration) -> Result<String> {
    let micros = i64::try_from(time.as_micros()).ok();
    let time = micros.and_then(|micros| Timestamp::from_microsecond(micros).ok());
    let time =
        time.ok_or_else(|| Error::new(ErrorKind::Internal, "the Lease's renewTime is out of range"))?;
    Ok(format!("{time:.6}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored(spec: Value, managed_fields: Value) -> Lease {
        let metadata = json!({"uid": "u", "resourceVersion": "1", "managedFields": managed_fields});
        Lease::from_reply(json!({"kind": "Lease", "metadata": metadata, "spec": spec})).unwrap()
    }

    fn spec_after(spec: Value, shown: Shown) -> Value {
        let version = stored(spec, Value::Null).into_version();
        let mut write = Write::new("name".to_owned(), Some(version), "{}".to_owned());
        write.shown = shown;
        Lease::for_write(&write).unwrap().0["spec"].take()
    }

    fn held(identity: &str, now_ms: u64) -> Shown {
        let (ttl, now) = (Duration::from_millis(5001), Duration::from_millis(now_ms));
        Shown::Held { identity: identity.to_owned(), ttl, now }
    }

    #[test]
    fn the_spec_follows_the_rules_of_client_go() {
        let first = spec_after(json!({"unknown": true}), held("a", 10_000));
        let time = "1970-01-01T00:00:10.000000Z";
        let expected = json!({
            "unknown": true, "holderIdentity": "a", "leaseDurationSeconds": 6, "leaseTransitions": 0,
            "acquireTime": time, "renewTime": time,
        });
        assert_eq!(first, expected);

        let renewed = spec_after(first, held("a", 10_200));
        assert_eq!(renewed["renewTime"], "1970-01-01T00:00:11.000000Z");
        assert_eq!((&renewed["acquireTime"], &renewed["leaseTransitions"]), (&json!(time), &json!(0)));
        assert_eq!(
            spec_after(renewed.clone(), held("a", 15_500))["renewTime"],
            "1970-01-01T00:00:15.500000Z"
        );
        assert_eq!(spec_after(renewed.clone(), Shown::Unchanged), renewed);

        let released = spec_after(renewed, Shown::Free);
        assert_eq!((&released["holderIdentity"], &released["leaseDurationSeconds"]), (&json!(""), &json!(1)));

        let second = spec_after(released, held("b", 10_400));
        assert_eq!(second["renewTime"], "1970-01-01T00:00:10.400000Z");
        assert_eq!(second["leaseTransitions"], 1);
        assert_eq!(spec_after(json!({"leaseTransitions": i32::MAX}), held("b", 0))["leaseTransitions"], 0);
    }

    #[test]
    fn finalizers_and_malformed_annotations_are_recognized() {
        let with = |field: &str, value: Value| {
            let metadata = json!({"uid": "u", "resourceVersion": "1", field: value});
            Lease::from_reply(json!({"kind": "Lease", "metadata": metadata}))
        };
        assert!(with("finalizers", json!(["example.com/keep"])).unwrap().has_finalizer());
        assert!(!with("finalizers", json!([])).unwrap().has_finalizer());
        assert!(with("annotations", json!("text")).is_none());
    }

    #[test]
    fn the_holders_own_clock_can_only_postpone_its_date() {
        let entry = |field: &str, time: &str| json!({"time": time, "fieldsV1": {"f:spec": {field: {}}}});
        let renewal = entry("f:renewTime", "1970-01-01T00:00:20Z");
        let other = entry("f:leaseTransitions", "1970-01-01T00:00:50Z");
        for (renew_time, entries, expected) in [
            ("1970-01-01T00:00:10.000000Z", json!([other, renewal]), Some(20)),
            ("1970-01-01T00:00:30.000000Z", json!([renewal]), Some(30)),
            ("1970-01-01T00:00:10.000000Z", json!([other]), None),
            ("1970-01-01T00:00:10.000000Z", Value::Null, None),
        ] {
            let holder = stored(json!({"holderIdentity": "go", "renewTime": renew_time}), entries).holder();
            assert_eq!(holder.unwrap().renewed_at, expected.map(Duration::from_secs));
        }
    }
}
