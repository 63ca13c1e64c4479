//! Interactive use on a real terminal, which tmux provides.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;
use tenure_lab::proxy::{Direction, Opaque, Proxy};

use crate::piped::Piped;
use crate::support::{Setup, until};

/// A terminal on its own tmux server, which is killed on drop.
struct Terminal<'a> {
    setup: &'a Setup,
}

impl Terminal<'_> {
    /// Opens a terminal with an interactive shell in the test's folder.
    fn open(setup: &Setup) -> Terminal<'_> {
        let terminal = Terminal { setup };
        terminal.tmux(&["-f", "/dev/null", "new-session", "-d", "-x", "150", "-y", "40", "bash --norc"]);
        terminal.type_line("PS1='ready> '");
        until("the shell is ready", || terminal.shows().lines().any(|line| line.starts_with("ready>")));
        terminal
    }

    fn tmux(&self, words: &[&str]) -> String {
        let mut command = Command::new("tmux");
        command.arg("-S").arg(self.setup.file("tmux")).args(words);
        command.current_dir(self.setup.file(".")).env_remove("TMUX").env("TERM", "xterm");
        command.env_remove("TENURE_URL").env_remove("TENURE_URL_FILE");
        let output = command.output().expect("tmux is needed; scripts/test.sh installs it");
        assert!(output.status.success(), "{words:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Types a line.
    fn type_line(&self, line: &str) {
        self.tmux(&["send-keys", "-l", line]);
        self.key("Enter");
    }

    fn key(&self, key: &str) {
        self.tmux(&["send-keys", key]);
    }

    fn shows(&self) -> String {
        self.tmux(&["capture-pane", "-p"])
    }

    fn run(&self, words: &str) {
        self.tenure("run", words);
    }

    /// Types a subcommand with these arguments. The shell writes its exit status to a file.
    fn tenure(&self, name: &str, words: &str) {
        let url = self.setup.url();
        let after = "PROMPT_COMMAND='echo $? > code; unset PROMPT_COMMAND'";
        self.type_line(&format!("{after}; {} {name} --engine '{url}' {words}", env!("CARGO_BIN_EXE_tenure")));
    }

    fn code(&self) -> String {
        let code = self.setup.until_written("code");
        self.setup.remove(&["code"]);
        code
    }
}

impl Drop for Terminal<'_> {
    fn drop(&mut self) {
        let _ = Command::new("tmux").arg("-S").arg(self.setup.file("tmux")).arg("kill-server").output();
    }
}

fn until_shown(terminal: &Terminal<'_>, text: &str) {
    until(text, || terminal.shows().contains(text));
}

/// The store is so slow that the set is still acquiring its first key when the holder of that key is looked up.
#[test]
fn a_waiting_set_is_not_shown_as_its_own_blocker() {
    let setup = Setup::new();
    let proxy = Proxy::start(setup.server.address(), Opaque).unwrap();
    proxy.delay(Direction::Reply, Duration::from_millis(500));
    let holder = setup.holder(&["b"]);
    let terminal = Terminal::open(&setup);
    let slow = format!("redis://{}?restart_wait=0&timeout=60s", proxy.address());
    terminal.type_line(&format!("{} run --engine '{slow}' --and b a -- true", env!("CARGO_BIN_EXE_tenure")));
    until_shown(&terminal, "held by ");
    let shown = terminal.shows();
    assert!(shown.contains(&format!("held by {}@", holder.pid())), "{shown}");
}

#[test]
fn a_waiter_sees_the_holder_and_ctrl_c_leaves_the_queue() {
    let setup = Setup::new();
    let holder = setup.holder(&["jobs/nightly"]);
    let alone = setup.stored_keys().len();
    let terminal = Terminal::open(&setup);
    terminal.run("jobs/nightly -- touch ran");
    let held = format!("for \"jobs/nightly\" on redis; next in the queue; held by {}@", holder.pid());
    until_shown(&terminal, &held);
    until("it counts the seconds", || {
        let shown = terminal.shows();
        (2..60).any(|seconds| shown.contains(&format!("waiting {seconds}s")))
    });
    let lines = terminal.shows().lines().filter(|line| line.contains("tenure: waiting")).count();
    assert_eq!(lines, 1, "{}", terminal.shows());
    terminal.key("C-c");
    assert_eq!(terminal.code(), "130");
    assert!(!terminal.shows().contains("tenure: waiting"), "{}", terminal.shows());
    assert_eq!(setup.stored_keys().len(), alone, "the waiter has left the queue");
    assert!(!setup.file("ran").exists());
}

#[test]
fn the_status_line_is_erased_on_acquisition() {
    let setup = Setup::new();
    let holder = setup.holder(&["k"]);
    let terminal = Terminal::open(&setup);
    terminal.run("k -- echo it runs");
    until_shown(&terminal, "tenure: waiting");
    holder.signal(Signal::TERM);
    assert_eq!(terminal.code(), "0");
    let shown = terminal.shows();
    assert!(shown.lines().any(|line| line == "it runs"), "{shown}");
    assert!(!shown.contains("tenure: waiting"), "{shown}");
}

#[test]
fn a_command_reads_from_the_terminal_and_gets_ctrl_c() {
    let setup = Setup::new();
    let terminal = Terminal::open(&setup);
    terminal.run("k -- sh -c 'echo name?; read name; echo $name > name; echo > asked; exec sleep 600'");
    until_shown(&terminal, "name?");
    terminal.type_line("Ada");
    assert_eq!(setup.until_written("name"), "Ada");
    setup.until_written("asked");
    terminal.key("C-c");
    assert_eq!(terminal.code(), "130");
    assert_eq!(setup.stored_keys(), [""; 0], "released");
    // The shell has its terminal again.
    terminal.type_line("echo > again");
    setup.until_written("again");
}

/// In a script the terminal stays with the script until the command asks for it.
#[test]
fn a_command_in_a_script_reads_from_the_terminal_too() {
    let setup = Setup::new();
    let terminal = Terminal::open(&setup);
    let line = format!("{} run --engine '{}' k -- sh -c", env!("CARGO_BIN_EXE_tenure"), setup.url());
    let script =
        format!("{line} 'echo name?; read name; echo $name > name'; read other; echo $other > other\n");
    setup.write("script", script);
    terminal.type_line("sh ./script");
    until_shown(&terminal, "name?");
    terminal.type_line("Ada");
    assert_eq!(setup.until_written("name"), "Ada");
    terminal.type_line("Grace");
    assert_eq!(setup.until_written("other"), "Grace");
}

#[test]
fn ctrl_z_does_not_stop_a_command_that_holds_a_lock() {
    let setup = Setup::new();
    let terminal = Terminal::open(&setup);
    terminal.run("k -- sh -c 'mkfifo go; echo $$ > pid; read line < go; exit 3'");
    let pid = setup.until_written("pid");
    let stat = |pid: &str| std::fs::read_to_string(Path::new("/proc").join(pid).join("stat"));
    until("it has the terminal", || {
        let stat = stat(&pid).unwrap();
        let fields: Vec<_> = stat.rsplit_once(')').unwrap().1.split_ascii_whitespace().collect();
        fields[5] == pid
    });
    terminal.key("C-z");
    until_shown(&terminal, "it continues");
    // On a thread, because writing to a FIFO blocks until it has a reader.
    let go = setup.file("go");
    std::thread::spawn(move || std::fs::write(go, "\n"));
    assert_eq!(terminal.code(), "3");
}

#[test]
fn ctrl_c_ends_the_calling_script_and_hold_at_least() {
    let setup = Setup::new();
    let terminal = Terminal::open(&setup);
    let run = format!("{} run --engine '{}' --hold-at-least 1h k", env!("CARGO_BIN_EXE_tenure"), setup.url());
    let script = format!("{run} -- sh -c 'echo > started; exec sleep 600'\ntouch next");
    setup.write("deploy", script);
    terminal.type_line("PROMPT_COMMAND='echo $? > code'; bash deploy");
    setup.until_written("started");
    terminal.key("C-c");
    assert_eq!(terminal.code(), "130");
    assert!(!setup.file("next").exists() && setup.stored_keys().is_empty());
}

#[test]
fn a_forced_release_needs_confirmation() {
    let setup = Setup::new();
    let (hold, _) = Piped::holding(&setup.url(), &["k"]);
    let terminal = Terminal::open(&setup);
    let answers =
        [(&["n", "Enter"][..], "130"), (&["Enter"], "130"), (&["C-d"], "130"), (&["y", "Enter"], "0")];
    for (asked, (keys, code)) in (1..).zip(answers) {
        terminal.tenure("release", "--force k");
        until("it asks", || terminal.shows().matches("[y/N]").count() == asked);
        assert_eq!(terminal.shows().matches(&format!("process {} on ", hold.pid())).count(), asked);
        assert!(setup.is_held("k"), "nothing is done before the answer");
        keys.iter().for_each(|key| terminal.key(key));
        assert_eq!((terminal.code().as_str(), setup.is_held("k")), (code, code != "0"), "{keys:?}");
    }
    terminal.tenure("release", "--force --yes k");
    assert_eq!(terminal.code(), "1", "with --yes it does not ask");
}
