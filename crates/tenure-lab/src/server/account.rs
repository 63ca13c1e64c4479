//! The system accounts under which servers run.

use std::io;

/// The account of a server that refuses to run as root.
#[derive(Clone, Copy, Debug)]
pub(super) struct Account {
    pub(super) user: u32,
    pub(super) group: u32,
}

impl Account {
    /// Looks up an account. Returns `None` unless the tests run as root, because only root needs to switch
    /// accounts.
    pub(super) fn of(name: &str) -> io::Result<Option<Account>> {
        if !rustix::process::geteuid().is_root() {
            return Ok(None);
        }
        let accounts = std::fs::read_to_string("/etc/passwd")?;
        let account = accounts.lines().find_map(|line| {
            let mut ids = line.strip_prefix(name)?.strip_prefix(':')?.split(':').skip(1);
            Some(Account { user: ids.next()?.parse().ok()?, group: ids.next()?.parse().ok()? })
        });
        account
            .map(Some)
            .ok_or_else(|| io::Error::other(format!("there is no user {name} to run the server as")))
    }
}
