//! The recipes of `docs/guides/recipes.md` against the faults that they are written to survive, under dash and bash.

use std::os::unix::fs::symlink;
use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;
use tenure_lab::proxy::{Opaque, Proxy};
use tenure_lab::server::{Data, MariadbServer, PostgresServer};

use crate::support::{Launch, Running, Setup, due_now, init, kill, runs, until_queued};

const PAGE: &str = include_str!("../../../../docs/guides/recipes.md");
const SHELLS: [&str; 2] = ["/bin/dash", "/bin/bash"];

/// The first command of the page that contains `part`, without the path of any program.
fn recipe(part: &str) -> String {
    let line = PAGE.lines().find(|line| line.contains("tenure run") && line.contains(part)).expect(part);
    due_now(&line[line.find("tenure run").unwrap()..]).replace("/usr/local/bin/", "")
}

/// A folder in which `sh` is this shell.
fn machine(shell: &str) -> Setup {
    let setup = Setup::new();
    symlink(shell, setup.file("sh")).unwrap();
    symlink(env!("CARGO_BIN_EXE_tenure"), setup.file("tenure")).unwrap();
    setup
}

fn start(setup: &Setup, url: &str, command: &str) -> Running {
    let path = format!("{}:{}", setup.file("").display(), std::env::var("PATH").unwrap());
    let mut shell = Command::new(setup.file("sh"));
    shell.args(["-c", &format!("exec {command}")]).current_dir(setup.file(""));
    shell.env("PATH", path).env("TENURE_URL", url).launch()
}

#[test]
fn a_slow_dump_of_the_database_of_the_locks_is_complete() {
    for shell in SHELLS {
        let setup = machine(shell);
        let server = MariadbServer::start(Default::default()).unwrap();
        init(&server.url());
        server.sql("create table orders as select seq, repeat('x', 1000) as note from seq_1_to_4000");
        // The reader stalls for longer than the TTL, while the dump is in the middle of the large table.
        let socket = server.folder().join("socket");
        let dump = format!(
            "/usr/bin/mysqldump --no-defaults -u root -S {} \"$1\" {}",
            socket.display(),
            server.database()
        );
        setup.install("mysqldump", &format!("#!/bin/sh\n{dump} | (sleep 8; cat)\n"));
        let url = format!("{}?ttl=5s", server.url());
        let is_complete = || {
            String::from_utf8_lossy(&std::fs::read(setup.file("shop.sql")).unwrap())
                .contains("Dump completed")
        };
        let safe = recipe("mysqldump");
        start(&setup, &url, &safe).exits(0);
        assert!(is_complete(), "{shell}");

        let locking = safe.replace("--single-transaction", "--lock-tables").replace(" backup ", " other ");
        start(&setup, &url, &locking).exits(76).says("mysqldump without --single-transaction");
        assert!(is_complete(), "the last good dump is kept");
    }
}

#[test]
fn a_waiting_deployment_survives_an_outage_of_the_store() {
    for shell in SHELLS {
        let setup = machine(shell);
        setup.install("deploy", "#!/bin/sh\necho >> deployed\n");
        let holder = setup.holder(&["--ttl", "1h", "deploy/production"]);
        let waiter = start(&setup, &setup.bare_url(), &recipe("--max-hold"));
        until_queued(&setup.url(), "deploy/production");
        setup.server.kill();
        std::thread::sleep(Duration::from_secs(12));
        setup.server.restart(Data::Kept).unwrap();
        holder.end_by(Signal::TERM);
        waiter.exits(0);
        assert_eq!(setup.read("deployed"), "\n");
    }
}

#[test]
fn a_service_that_handles_sighup_does_not_keep_the_lock() {
    for shell in SHELLS {
        let setup = machine(shell);
        setup.install("deploy", "#!/bin/sh\n");
        setup.install("server", "#!/bin/sh\ntrap : HUP\necho $$ > pid\nwhile :; do sleep 0.2; done\n");
        start(&setup, &setup.url(), &recipe("setsid")).exits(0);
        let pid = setup.until_written("pid");
        assert!(runs(&pid) && !setup.is_held("deploy/production"), "{shell}");
        kill(&pid, Signal::KILL);
    }
}

/// With the units' `KillMode`, systemd sends SIGTERM only to `tenure`.
#[test]
fn stopping_a_unit_sends_one_sigterm_and_leaves_time_to_clean_up() {
    const PROGRAM: &str = "import signal, time\n\
        signal.signal(signal.SIGTERM, lambda *_: print('TERM', flush=True))\n\
        print(file=open('started', 'w'), flush=True)\n\
        signal.pause()\n\
        time.sleep(3)\n\
        print('tidied')\n";
    for shell in SHELLS {
        let setup = machine(shell);
        setup.write("program.py", PROGRAM);
        setup.install("nightly", &format!("#!{shell}\npython3 program.py\necho next\n"));
        let unit = start(&setup, &setup.url(), &recipe("ExecStart"));
        setup.until_written("started");
        // The program must have reached its wait for the signal.
        std::thread::sleep(Duration::from_secs(1));
        unit.end_by(Signal::TERM).prints("TERM\ntidied\n");
    }
}

#[test]
fn clearing_a_cache_does_not_repeat_the_nightly_job() {
    for shell in SHELLS {
        let setup = machine(shell);
        setup.install("nightly", "#!/bin/sh\necho >> runs\n");
        let url = PAGE.lines().find_map(|line| line.strip_prefix("TENURE_URL=")).unwrap();
        let url = url.replace("redis.example:6379", &setup.server.address().to_string());
        for _ in 0..2 {
            start(&setup, &url, &recipe("nightly")).exits(0);
            setup.redis(&["FLUSHDB"]);
        }
        assert_eq!(setup.read("runs"), "\n");
    }
}

#[test]
fn a_lost_lock_is_blamed_on_a_table_lock_only_after_a_timeout() {
    let setup = Setup::new();
    let server = PostgresServer::start(Default::default()).unwrap();
    init(&server.url());
    let proxy = Proxy::start(server.address(), Opaque).unwrap();
    let hold = |key: &str| {
        let script = format!("echo > {key}; sleep 600");
        let run = setup.sh_on(&server.url_at(proxy.address()), &["--ttl", "4s", key], &script);
        setup.until_written(key);
        run
    };
    let blocked = hold("blocked");
    server.sql("begin; lock table tenure.keys");
    blocked.exits(76).says("VACUUM FULL");
    server.sql("rollback");

    let refused = hold("refused");
    proxy.refuse(true);
    proxy.cut();
    refused.exits(76).says("last renewal error").omits("VACUUM FULL");
}
