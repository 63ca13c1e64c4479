//! The programs, and how each shows that it works or that its store has failed.

use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::thread::sleep;
use std::time::{Duration, UNIX_EPOCH};

use rustix::process::{Pid, Signal, kill_process};

use crate::client;
use crate::faults::{Effect, Fault};
use crate::process::Process;
use crate::sale::Sale;
use crate::store::{Kind, Store};
use crate::support::served::wait_until;

/// After this time, no lease from before a fault is valid.
const TTL: Duration = Duration::from_secs(4);

pub(crate) trait Program: Send {
    fn processes(&self) -> Vec<&Process>;
    /// Runs after a fault that was present at the start.
    fn after_startup(&mut self, _: &Fault) {}
    /// Runs before each later fault.
    fn before(&mut self);
    /// Asserts that the program reports the fault, and gives no false answer.
    fn during(&mut self, effect: Effect);
    /// Waits until new work has succeeded.
    fn until_it_works(&mut self);
    /// Makes the program open the connections that it opens only under load, so that two rounds are comparable.
    fn fill_pools(&self) {}
}

pub(crate) fn tenure_program() -> PathBuf {
    Path::new(env!("CARGO_BIN_EXE_seckill")).with_file_name("tenure")
}

pub(crate) fn start_all(store: &Store) -> Vec<Box<dyn Program>> {
    let this = std::env::current_exe().unwrap();
    let tenure = tenure_program();
    let rust_work: &[&str] = if store.kind == Kind::Etcd {
        &["ok lock", "ok election"]
    } else {
        &["ok lock", "ok election", "ok limit"]
    };
    let python = ["-Buc", include_str!("client.py")];
    let elect = ["elect", "--ttl=4s", "leader", "--", "sh", "-c", "while echo leading; do sleep 0.5; done"];
    let start = |name, program: &Path, arguments: &[&str], signs| {
        Looping::start(store, name, program, arguments, signs)
    };
    vec![
        Box::new(start("Rust", &this, &[client::ARGUMENT], Signs::of_writer(rust_work, "error: "))),
        Box::new(start(
            "Python",
            Path::new("python3"),
            &python,
            Signs::of_writer(&["ok lock", "ok observe"], "error: "),
        )),
        Box::new(start("elect", &tenure, &elect, Signs::of_follower(&["leading"], &["; retrying"]))),
        Box::new(start(
            "observe",
            &tenure,
            &["observe", client::ELECTION],
            Signs::of_follower(&[r#""event":"leader""#], &["; retrying", r#""error":"#]),
        )),
        Box::new(Cron::start(store)),
        Box::new(Sale::start(store)),
    ]
}

/// The texts that a program prints.
struct Signs {
    /// All of these appear again and again while it works.
    work: &'static [&'static str],
    /// One of these accompanies the cause of a fault.
    fault: Vec<&'static str>,
    /// Whether it keeps taking new locks. The others only follow an election.
    is_writer: bool,
}

impl Signs {
    fn of_writer(work: &'static [&'static str], fault: &'static str) -> Signs {
        Signs { work, fault: vec![fault], is_writer: true }
    }

    fn of_follower(work: &'static [&'static str], fault: &[&'static str]) -> Signs {
        Signs { work, fault: fault.to_vec(), is_writer: false }
    }
}

/// A program that works without being asked.
struct Looping {
    command: Command,
    child: Child,
    process: Process,
    signs: Signs,
    /// The length of its text at the start of the current step.
    mark: usize,
}

impl Looping {
    fn start(store: &Store, name: &str, program: &Path, arguments: &[&str], signs: Signs) -> Looping {
        let mut command = Command::new("env");
        command.arg("--default-signal=HUP").arg(program).args(arguments).current_dir(&store.folder);
        command.env_remove("TENURE_URL").env("TENURE_URL_FILE", store.url_file()).env("TZ", "UTC");
        command.env("PYTHONPATH", concat!(env!("CARGO_MANIFEST_DIR"), "/../../python/src"));
        let mut process = Process::watching(name, command.env("TENURE_COMMAND", tenure_program()));
        let child = command.spawn().unwrap();
        process.id = child.id();
        Looping { command, child, process, signs, mark: 0 }
    }

    fn set_mark(&mut self) {
        self.mark = self.process.text().len();
    }

    /// Returns the text since the mark. The program must still run, and must not have noticed a false answer.
    fn recent_text(&mut self) -> String {
        let name = self.process.name.clone();
        assert_eq!(self.child.try_wait().unwrap(), None, "{name} has exited");
        let text = self.process.text();
        assert_eq!(text.lines().find(|line| line.contains("false answer")), None, "{name}");
        text[self.mark..].to_owned()
    }

    fn until_it_prints(&mut self, any_of: &[&str]) {
        wait_until(&format!("{} prints {any_of:?}", self.process.name), || {
            let text = self.recent_text();
            any_of.iter().any(|sign| text.contains(sign))
        });
    }
}

impl Program for Looping {
    fn processes(&self) -> Vec<&Process> {
        vec![&self.process]
    }

    fn after_startup(&mut self, fault: &Fault) {
        if fault.exit_at_start.is_some() && !self.signs.is_writer {
            assert_eq!(self.child.try_wait().unwrap().and_then(|status| status.code()), fault.exit_at_start);
            self.child = self.command.spawn().unwrap();
            self.process.id = self.child.id();
        }
    }

    fn before(&mut self) {
        self.set_mark();
    }

    fn during(&mut self, effect: Effect) {
        if effect == Effect::Unusable {
            sleep(TTL);
            let earlier = self.recent_text().len();
            sleep(TTL / 2);
            let text = &self.recent_text()[earlier..];
            assert!(!self.signs.work.iter().any(|sign| text.contains(sign)), "work without a store: {text}");
        }
        if effect == Effect::Unusable || (effect == Effect::ReadOnly && self.signs.is_writer) {
            self.until_it_prints(&self.signs.fault.clone());
        }
    }

    fn until_it_works(&mut self) {
        // The first success may have begun before the fault.
        for _ in 0..2 {
            self.set_mark();
            for sign in self.signs.work {
                self.until_it_prints(&[sign]);
            }
        }
    }
}

impl Drop for Looping {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A runner for which one job becomes due during each fault.
struct Cron {
    runner: Looping,
    crontab: PathBuf,
    job: u32,
}

impl Cron {
    fn start(store: &Store) -> Cron {
        let crontab = store.folder.path().join("crontab");
        write_due_job(&crontab, 0);
        let signs = Signs::of_writer(&[], "will be tried again: ");
        let mut runner = Looping::start(store, "cron", &tenure_program(), &["cron", "crontab"], signs);
        runner.until_it_prints(&["loaded 1 job"]);
        Cron { runner, crontab, job: 0 }
    }
}

fn write_due_job(crontab: &Path, job: u32) {
    let minutes = UNIX_EPOCH.elapsed().unwrap().as_secs() / 60;
    let daily = format!("{} {} * * *", minutes % 60, minutes / 60 % 24);
    std::fs::write(crontab, format!("# tenure: job/{job} --ttl 4s\n{daily} echo ran {job}\n")).unwrap();
}

impl Program for Cron {
    fn processes(&self) -> Vec<&Process> {
        self.runner.processes()
    }

    fn before(&mut self) {
        self.runner.before();
    }

    fn during(&mut self, effect: Effect) {
        self.job += 1;
        write_due_job(&self.crontab, self.job);
        kill_process(Pid::from_child(&self.runner.child), Signal::HUP).unwrap();
        self.runner.during(effect);
    }

    fn until_it_works(&mut self) {
        let sign = format!("ran {}\n", self.job);
        self.runner.until_it_prints(&[&sign]);
        assert_eq!(self.runner.process.text().matches(&sign).count(), 1);
    }
}
