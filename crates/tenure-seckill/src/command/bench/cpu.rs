//! Attributes CPU time to the service and to the local servers. It reports nothing on systems other than Linux.

use std::collections::BTreeMap;

use tenure_measure::cpu::Process;

/// The CPU time that each process had used at one moment.
pub(super) struct CpuTimes {
    node: u32,
    seconds_by_process: BTreeMap<u32, f64>,
}

impl CpuTimes {
    /// `node` is the process ID of the service.
    pub(super) fn now(node: u32) -> CpuTimes {
        let seconds_by_process =
            Process::all().iter().map(|process| (process.id, process.cpu_seconds())).collect();
        CpuTimes { node, seconds_by_process }
    }

    /// Returns the microseconds that each component has used since this moment, divided by a number of requests.
    pub(super) fn per_request(&self, requests: f64) -> BTreeMap<&'static str, f64> {
        let mut seconds_by_component = BTreeMap::<_, f64>::new();
        for process in Process::all() {
            let Some(component) = self.component_of(&process) else { continue };
            let before = self.seconds_by_process.get(&process.id).copied().unwrap_or(0.0);
            *seconds_by_component.entry(component).or_default() += (process.cpu_seconds() - before).max(0.0);
        }
        let per_request = |seconds: f64| (seconds * 1e6 / requests * 10.0).round() / 10.0;
        seconds_by_component
            .into_iter()
            .map(|(component, seconds)| (component, per_request(seconds)))
            .collect()
    }

    fn component_of(&self, process: &Process) -> Option<&'static str> {
        match process.name.as_str() {
            _ if process.id == self.node => Some("seckill"),
            _ if process.id == std::process::id() => Some("bench"),
            "redis-server" | "valkey-server" => Some("redis"),
            "etcd" => Some("etcd"),
            "postgres" | "mariadbd" | "mysqld" => Some("database"),
            _ => None,
        }
    }
}
