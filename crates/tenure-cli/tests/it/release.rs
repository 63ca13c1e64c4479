//! `tenure release --force`: a key is taken from its holder.

use std::fs::File;
use std::io::{Read, Write};
use std::process::Stdio;

use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use tenure_testkit::raw::Value;

use crate::piped::{Piped, urls};
use crate::support::{Bench, Launch, tenure, until};

#[test]
fn without_force_it_explains() {
    let end = tenure(&["release", "--engine", "memory:", "k"]).exits(64);
    end.prints("").says("only the holder releases a lock").says("--force");
}

#[test]
fn a_release_that_finds_nothing_says_so() {
    let bench = Bench::new();
    for url in urls(&bench) {
        let end = tenure(&["release", "--force", "--engine", &url, "k"]).exits(1);
        end.prints("");
        assert!(end.err.starts_with("tenure: no client holds \"k\" on "), "{end:?}");
    }
}

#[test]
fn a_run_loses_its_lock_and_the_next_token_is_greater() {
    let bench = Bench::new();
    let on = |name: String, url: String| {
        let script = "echo $TENURE_TOKEN > $0; sleep 600";
        let run = bench.run_on(&url, &["--ttl", "9s", &name, "--", "sh", "-c", script, &name]);
        let token: u64 = bench.until_written(&name).parse().unwrap();
        let mut waiter = Piped::hold(&url, &[&name]);
        waiter.event("waiting");

        let end = tenure(&["release", "--force", "--engine", &url, &name]).exits(0);
        end.says("within a third of its term");
        assert!(end.out.starts_with(&format!("released {name:?}, held by process ")), "{end:?}");
        assert_eq!(end.out.lines().count(), 1);
        let next: u64 = waiter.until_event("granted")["token"].as_str().unwrap().parse().unwrap();
        assert!(next > token);
        run.exits(76);
        waiter.close_input();
        waiter.event("released");
    };
    // The two PostgreSQL engines share a server, so each store has a key of its own.
    std::thread::scope(|scope| {
        for (store, url) in urls(&bench).into_iter().enumerate() {
            scope.spawn(move || on(format!("k{store}"), url));
        }
    });
    assert_eq!(bench.traces(), [""; 0]);
}

#[test]
fn a_holder_that_is_not_ours_is_left_alone() {
    let bench = Bench::new();
    bench.redis(&["SET", "k", "go-program", "PX", "3600000"]);
    let end = tenure(&["release", "--force", "--engine", &bench.url(), "k"]).exits(69);
    end.prints("").says("delete \"k\" in the store by hand");
    assert_eq!(bench.redis(&["GET", "k"]).text().as_deref(), Some("go-program"));
}

/// On a terminal the command prompts, and releases only after a yes.
#[test]
fn on_a_terminal_it_asks() {
    let bench = Bench::new();
    let (hold, _) = Piped::holding(&bench.url(), &["k"]);
    let pid = hold.pid().to_string();
    for (answer, code) in [("n\n", 130), ("\n", 130), ("\u{4}", 130), ("y\n", 0)] {
        let mut command = tenure(&["release", "--force", "--engine", &bench.url(), "k"]);
        let mut terminal = Terminal::open();
        command.stdin(terminal.end()).stdout(terminal.end()).stderr(terminal.end());
        let mut child = command.spawn().unwrap();
        terminal.until_shown("[y/N] ");
        assert!(terminal.shown.contains(&format!("process {pid} on ")), "{}", terminal.shown);
        assert!(bench.is_held("k"), "nothing is done before the answer");
        terminal.master.write_all(answer.as_bytes()).unwrap();
        until("it ends", || child.try_wait().unwrap().is_some());
        assert_eq!(child.wait().unwrap().code(), Some(code), "{answer:?}");
        assert_eq!(bench.redis(&["EXISTS", "k"]), Value::Int(i64::from(code != 0)));
    }
    let mut command = tenure(&["release", "--force", "--yes", "--engine", &bench.url(), "k"]);
    let terminal = Terminal::open();
    command.stdin(terminal.end()).stdout(terminal.end()).stderr(terminal.end());
    assert_eq!(command.status().unwrap().code(), Some(1), "with --yes it does not ask");
}

struct Terminal {
    master: File,
    shown: String,
}

impl Terminal {
    fn open() -> Terminal {
        let master = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap();
        grantpt(&master).unwrap();
        unlockpt(&master).unwrap();
        Terminal { master: master.into(), shown: String::new() }
    }

    fn end(&self) -> Stdio {
        let name = ptsname(&self.master, Vec::new()).unwrap();
        let end = File::options().read(true).write(true).open(name.to_str().unwrap()).unwrap();
        end.into()
    }

    fn until_shown(&mut self, text: &str) {
        while !self.shown.contains(text) {
            let mut buffer = [0; 4096];
            let read = self.master.read(&mut buffer).unwrap();
            self.shown.push_str(&String::from_utf8_lossy(&buffer[..read]));
        }
    }
}
