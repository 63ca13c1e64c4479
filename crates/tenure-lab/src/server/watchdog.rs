//! Removes servers and their folders when the test process exits without running destructors.

use std::io;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// The watchdog's script. Its input closes when the test process exits, even by SIGKILL. It then sends
/// SIGTERM to the server, kills the server and its children after at most two seconds, and deletes the
/// folder.
///
/// A process is identified by its ID and its start time, because another test's process may reuse the ID.
const SCRIPT: &str = r#"
trap '' HUP INT QUIT TERM
name() { name=; read -r stat </proc/"$1"/stat && set -- "$1" ${stat##*) } && name=$1:${21}; }
lives() { name "${1%:*}" && [ "$name" = "$1" ]; }
children() { lives "$server" && for id in $(cat /proc/"$1"/task/*/children); do name "$id" && family="$name $family"; done; }
send() { signal=$1; shift; for one; do lives "$one" && kill "$signal" "${one%:*}"; done; }
server=
[ -n "$1" ] && name "$1" && server=$name
read -r _
if [ -n "$server" ]; then
    family=$server
    children "$1"
    send -CONT $family
    send -TERM "$server"
    tries=0
    while [ $tries -lt 20 ] && lives "$server"; do sleep 0.1; tries=$((tries + 1)); done
    children "$1"
    send -KILL $family
fi
if [ -n "$2" ]; then
    rm -rf -- "$2"
fi
"#;

/// A shell that cleans up when the test process exits. Dropping the watchdog cancels the cleanup.
#[derive(Debug)]
pub(crate) struct Watchdog(Child);

impl Watchdog {
    /// Starts a watchdog for a process, a folder, or both.
    pub(crate) fn start(id: Option<u32>, home: Option<&Path>) -> io::Result<Watchdog> {
        let mut shell = Command::new("sh");
        shell.args(["-c", SCRIPT, "watchdog"]).arg(id.map(|id| id.to_string()).unwrap_or_default());
        shell.arg(home.map(Path::as_os_str).unwrap_or_default());
        // In a separate process group, the shell survives a signal to the group of the tests.
        shell.process_group(0).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        shell.spawn().map(Watchdog)
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        // Kill the shell before its input closes, which would start the cleanup.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
