//! Both versions compete for one key. The ground truth is the kernel's file lock: each job takes it without waiting,
//! and fails if Tenure has admitted a conflicting holder.

use tempfile::TempDir;

use super::client::Client;
use crate::support::Launch;

const JOBS_PER_CLIENT: usize = 8;

/// Options of `tenure run`, and a script that checks the exclusion that they guarantee.
struct Job {
    options: &'static [&'static str],
    script: &'static str,
}

const WRITER: Job = Job {
    options: &[],
    script: r#"flock --verbose -nx truth sh -c 'echo "$TENURE_TOKEN" >>tokens; sleep 0.05'"#,
};

const READER: Job = Job { options: &["--shared"], script: "flock --verbose -ns truth sleep 0.05" };

const PERMIT: Job = Job {
    options: &["--permits=1", "--of=2"],
    script: "flock -n permit-1 sleep 0.05 || flock --verbose -n permit-2 sleep 0.05",
};

pub(super) fn writers(fleet: &[&Client]) {
    let folder = compete(fleet, "contended/writers", &[WRITER]);
    assert_tokens_increase(&folder, fleet.len() * JOBS_PER_CLIENT);
}

pub(super) fn readers_and_writers(fleet: &[&Client]) {
    let folder = compete(fleet, "contended/readers", &[WRITER, READER]);
    assert_tokens_increase(&folder, fleet.len() * JOBS_PER_CLIENT / 2);
}

pub(super) fn permits(fleet: &[&Client]) {
    compete(fleet, "contended/permits", &[PERMIT]);
}

/// Lets all clients cycle through the jobs concurrently. Returns the folder in which the jobs ran.
fn compete(fleet: &[&Client], key: &str, jobs: &[Job]) -> TempDir {
    let folder = TempDir::new().unwrap();
    let path = folder.path();
    std::thread::scope(|scope| {
        for (offset, client) in fleet.iter().enumerate() {
            scope.spawn(move || {
                for job in jobs.iter().cycle().skip(offset).take(JOBS_PER_CLIENT) {
                    let mut command = client.command("run");
                    command.args(job.options).args([key, "--", "sh", "-c", job.script]);
                    command.current_dir(path).exits(0);
                }
            });
        }
    });
    folder
}

fn assert_tokens_increase(folder: &TempDir, writes: usize) {
    let text = std::fs::read_to_string(folder.path().join("tokens")).unwrap();
    let tokens: Vec<u64> = text.lines().map(|line| line.parse().unwrap()).collect();
    assert_eq!(tokens.len(), writes);
    assert!(tokens.is_sorted_by(|earlier, later| earlier < later), "{tokens:?}");
}
