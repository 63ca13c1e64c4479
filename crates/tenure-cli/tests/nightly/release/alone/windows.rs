//! The library, built for Windows with MinGW and run under Wine, alongside the command on Linux.

use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

use tempfile::TempDir;
use tenure_lab::patience::HANG;
use tenure_lab::server::{
    MariadbOptions, MariadbServer, PostgresOptions, PostgresServer, RedisOptions, RedisServer,
};

use crate::support::{Launch, Setup, init, tenure, until, with_long_timeout};

const TARGET: &str = "x86_64-pc-windows-gnu";
const TTL: Duration = Duration::from_secs(3);

/// A Wine prefix that contains the client.
struct Windows(TempDir);

impl Windows {
    fn install() -> Windows {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let run = |command: &mut Command| assert!(command.current_dir(&root).status().unwrap().success());
        run(Command::new(root.join("scripts/packages.sh")).arg("windows"));
        run(Command::new(root.join("scripts/cross.sh"))
            .args([TARGET, "build", "--profile=test", "--package=tenure", "--example=windows_client"])
            .args(["--no-default-features", "--features=full,tls-ring"]));
        let windows = Windows(TempDir::new().unwrap());
        let built = root.join("target/other-systems").join(TARGET).join("debug/examples/windows_client.exe");
        std::fs::copy(built, windows.file("client.exe")).unwrap();
        run(Command::new("x86_64-w64-mingw32-gcc")
            .args(["-shared", "crates/tenure/tests/windows/process_prng.c", "-o"])
            .arg(windows.file("bcryptprimitives.dll")));
        run(windows.command("wineboot").arg("--init"));
        windows
    }

    fn file(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command.env("WINEPREFIX", self.file("prefix")).env("HOME", self.0.path()).env("WINEDEBUG", "-all");
        // Without these libraries, Wine neither downloads its add-ons nor creates menu entries.
        command.env("WINEDLLOVERRIDES", "mscoree,mshtml,winemenubuilder.exe=d");
        command
    }

    fn client(&self, url: &str) -> Client {
        let mut wine = self.command("wine");
        wine.arg(self.file("client.exe")).args([url, "k"]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = wine.spawn().unwrap();
        let output = BufReader::new(process.stdout.take().unwrap());
        let (sender, lines) = mpsc::channel();
        std::thread::spawn(move || {
            output.lines().map_while(Result::ok).try_for_each(|line| sender.send(line))
        });
        Client { process, lines }
    }
}

impl Drop for Windows {
    fn drop(&mut self) {
        // This ends only the processes of this prefix.
        let _ = self.command("wineserver").arg("--kill").status();
    }
}

struct Client {
    process: Child,
    lines: Receiver<String>,
}

impl Client {
    /// Asserts how the next line begins, and returns the rest of it.
    #[track_caller]
    fn says(&self, beginning: &str) -> String {
        let line = self.lines.recv_timeout(HANG).unwrap();
        line.strip_prefix(beginning).unwrap_or_else(|| panic!("expected {beginning:?}: {line}")).to_owned()
    }

    fn token(&self) -> u64 {
        self.says("granted ").parse().unwrap()
    }

    fn release(&mut self) {
        drop(self.process.stdin.take());
        self.says("Released");
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        // Waiting closes the client's input, which ends it.
        let _ = self.process.wait();
    }
}

fn excludes_a_linux_client(windows: &Windows, setup: &Setup, url: &str) {
    let linux = setup.sh_on(url, &["k"], "echo $TENURE_TOKEN > token; until [ -e go ]; do sleep 0.1; done");
    let earlier: u64 = setup.until_written("token").parse().unwrap();
    windows.client(url).says("busy");
    setup.write("go", "");
    linux.exits(0);
    setup.remove(&["token", "go"]);

    let mut client = windows.client(url);
    assert!(client.token() > earlier, "{url}");
    setup.run_on(url, &["--no-wait", "k", "--", "true"]).exits(75);
    client.release();
    setup.run_on(url, &["--no-wait", "k", "--", "true"]).exits(0);
}

fn renews_and_reports_losses(windows: &Windows, url: &str, pause: impl Fn(), resume: impl Fn()) {
    let short = format!("{url}&ttl={TTL:?}");
    let try_from_linux = || tenure(&["run", "--engine", url, "--no-wait", "k", "--", "true"]).finish().code();
    let client = windows.client(&short);
    client.token();
    std::thread::sleep(TTL * 3);
    assert_eq!(try_from_linux(), 75, "{url}");
    tenure(&["release", "--engine", url, "--force", "k"]).exits(0);
    client.says("lost Taken");

    let client = windows.client(&short);
    client.token();
    pause();
    client.says("lost Expired");
    resume();
    until("the lock is free", || try_from_linux() == 0);
}

/// One test has all cases, because the build and the prefix take much longer than any of them.
#[test]
fn the_library_works_under_wine() {
    let windows = Windows::install();
    let setup = Setup::new();
    let password = || Some("secret".to_owned());

    let redis = RedisServer::start(RedisOptions { tls: true, ..Default::default() }).unwrap();
    let url = format!("rediss://{}?ca={}", redis.tls_address().unwrap(), redis.certificate().display());
    excludes_a_linux_client(&windows, &setup, &url);
    renews_and_reports_losses(&windows, &url, || redis.pause().unwrap(), || redis.resume().unwrap());

    let postgres =
        PostgresServer::start(PostgresOptions { tls: true, password: password(), ..Default::default() })
            .unwrap();
    let url = format!("{}?sslmode=verify-full&ca={}", postgres.url(), postgres.certificate().display());
    init(&url);
    excludes_a_linux_client(&windows, &setup, &url);
    renews_and_reports_losses(&windows, &url, || postgres.pause().unwrap(), || postgres.resume().unwrap());

    let mysql =
        MariadbServer::start(MariadbOptions { tls: true, password: password(), ..Default::default() })
            .unwrap();
    let encrypted = format!("{}?ssl-mode=REQUIRED&verify=no", mysql.url());
    init(&encrypted);
    let stores = setup.stores();
    let etcd = format!("etcd://{}", stores.etcd.address());
    let zookeeper = format!("zk://{}/locks", stores.zookeeper.address());
    for url in [setup.bare_url(), encrypted, etcd, zookeeper] {
        excludes_a_linux_client(&windows, &setup, &with_long_timeout(&url));
    }

    let socket = setup.file("socket").display().to_string();
    for (url, name) in [
        (setup.sqlite(), "SQLite"),
        (format!("redis+unix://{socket}"), "Unix sockets"),
        (format!("postgres:///shop?host={socket}"), "Unix sockets"),
        (format!("mysql://localhost/shop?socket={socket}"), "Unix sockets"),
        (format!("{}?ca={}", mysql.url(), mysql.certificate().display()), "certificate authority"),
    ] {
        let message = windows.client(&url).says("unsupported: ");
        assert!(message.contains(name) && message.contains("Windows"), "{url}: {message}");
    }
}
