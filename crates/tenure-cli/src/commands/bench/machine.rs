//! The machine's description, and the memory usage of this process.

/// The machine and the versions, as names and values for display. Facts that the system does not report are left out.
pub(super) fn facts() -> Vec<(&'static str, String)> {
    let mut facts = vec![("tenure", env!("CARGO_PKG_VERSION").to_owned())];
    if cfg!(debug_assertions) {
        facts.push(("build", "debug (the results are not meaningful)".to_owned()));
    }
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    facts.push(("cores", cores.to_string()));
    let cpus = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = cpus.lines().find_map(|line| line.strip_prefix("model name")?.split_once(':'));
    if let Some((_, model)) = model {
        facts.push(("cpu", model.trim().to_owned()));
    }
    let system = rustix::system::uname();
    let name = system.sysname().to_string_lossy();
    let release = system.release().to_string_lossy();
    facts.push(("kernel", format!("{name} {release}")));
    facts
}

/// The resident memory of this process, or zero if the system does not report it.
pub(super) fn resident_bytes() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kilobytes = line.and_then(|line| line.trim().trim_end_matches("kB").trim().parse::<u64>().ok());
    kilobytes.unwrap_or(0) * 1024
}
