//! Which of the requested faults a run can inject.

use tenure_lab::server::clock_library;

use super::faults::Fault;
use super::local::Local;
use super::{name_of, worker};

/// The faults of a run.
pub(super) struct Selection {
    /// The faults that are drawn at random.
    pub(super) random: Vec<Fault>,
    /// The operations, in the order in which they are performed.
    pub(super) operations: Vec<Fault>,
    /// What was requested and cannot be done, with the reason.
    pub(super) skipped: Vec<String>,
}

/// The requested operations that the deployment has.
pub(super) fn operations(wanted: &[Fault], local: Option<Local>) -> Vec<Fault> {
    let is_wanted = |operation: &Fault| {
        wanted.contains(operation) || (operation.is_operation() && wanted.contains(&Fault::Operations))
    };
    local.map(Local::operations).unwrap_or_default().iter().copied().filter(is_wanted).collect()
}

impl Selection {
    pub(super) fn of(wanted: &[Fault], url: &str, local: Option<Local>) -> Selection {
        let operations = operations(wanted, local);
        let mut random = Fault::chosen(wanted);
        let mut skipped = Vec::new();
        let mut skip = |why: &str| skipped.push(why.to_owned());
        if operations.contains(&Fault::Wipe) {
            random.retain(|kind| *kind != Fault::Wipe);
        }
        let crashes_servers =
            [Fault::Pause, Fault::Kill, Fault::Wipe].iter().any(|kind| random.contains(kind));
        if crashes_servers && !operations.is_empty() {
            random.retain(|kind| *kind != Fault::Wipe);
            skip("servers: they are not paused, killed or wiped at random in a run with operations");
        }
        if local != Some(Local::Redlock) {
            random.retain(|kind| *kind != Fault::Wipe);
            if wanted.contains(&Fault::Wipe) && !operations.contains(&Fault::Wipe) {
                skip("wipe: available only with --local redis, sentinel, cluster or redlock");
            }
        }
        let can_use_proxy = worker::can_use_proxy(url) || local == Some(Local::Kubernetes);
        if random.iter().any(|kind| kind.needs_proxy()) && !can_use_proxy {
            random.retain(|kind| !kind.needs_proxy());
            skip("connections: this store has none, or they are encrypted");
        }
        if random.contains(&Fault::Clock) && clock_library().is_none() {
            random.retain(|kind| *kind != Fault::Clock);
            skip("clocks: libfaketime is not installed (package faketime)");
        }
        if random.contains(&Fault::Clock) && local == Some(Local::S3) && !operations.is_empty() {
            random.retain(|kind| *kind != Fault::Clock);
            skip(
                "clocks: S3 denies a client whose clock is far off, and a run with operations allows only outages",
            );
        }
        for fault in wanted.iter().filter(|fault| fault.is_operation()) {
            let is_performed =
                operations.iter().any(|operation| fault == operation || *fault == Fault::Operations);
            match local {
                _ if is_performed => {}
                Some(local) => skip(&format!("{fault}: not available with --local {}", name_of(&local))),
                None => skip(&format!("{fault}: available only with --local")),
            }
        }
        Selection { random, operations, skipped }
    }
}

#[cfg(test)]
mod tests {
    use clap::ValueEnum;

    use super::*;

    #[test]
    fn all_selects_no_operation() {
        for local in Local::value_variants() {
            let selection = Selection::of(&[Fault::All], "redis://127.0.0.1", Some(*local));
            assert_eq!(selection.operations, []);
            assert!(!selection.random.iter().any(|fault| fault.is_operation()));
        }
    }

    #[test]
    fn redis_is_wiped_only_if_that_fault_is_named() {
        let select = |wanted: &[Fault]| Selection::of(wanted, "redis://127.0.0.1", Some(Local::Redis));
        let named = select(&[Fault::Wipe]);
        assert_eq!(named.operations, [Fault::Wipe]);
        assert!(named.random.is_empty() && named.skipped.is_empty());
        let unnamed = select(&[Fault::All, Fault::Operations]);
        assert!(!unnamed.operations.contains(&Fault::Wipe) && !unnamed.random.contains(&Fault::Wipe));
    }

    #[test]
    fn an_operation_that_cannot_be_performed_is_reported() {
        let wanted = [Fault::Quota, Fault::Failover];
        let on_etcd = Selection::of(&wanted, "etcd://127.0.0.1", Some(Local::Etcd3));
        assert_eq!(on_etcd.operations, [Fault::Quota]);
        assert_eq!(on_etcd.skipped, ["failover: not available with --local etcd3"]);
        let on_a_url = Selection::of(&[Fault::Operations], "etcd://127.0.0.1", None);
        assert_eq!(on_a_url.operations, []);
        assert_eq!(on_a_url.skipped, ["operations: available only with --local"]);
    }
}
