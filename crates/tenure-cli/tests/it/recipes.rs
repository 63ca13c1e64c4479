//! `docs/guides/recipes.md`: its commands run unchanged and concurrently, as they would on several machines.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use rustix::process::Signal;
use tenure_lab::server::can_run;

use crate::support::{Launch, Running, Setup, due_now, kill, runs, until};

const PAGE: &str = include_str!("../../../../docs/guides/recipes.md");
/// The folder of the programs in the recipes. The test replaces it with a temporary folder.
const PROGRAMS: &str = "/usr/local/bin/";
/// The stand-in for each program: it logs its name, and whether another one ran at the same time.
const PROGRAM: &str = r#"#!/bin/sh
case ${0##*/} in
serve) exit 0 ;;
server) echo $$ >> servers; exec sleep 600 ;;
scheduler) echo scheduler >> log; exec sleep 600 ;;
esac
mkdir busy || echo "two at once" >> log
echo "${0##*/}" >> log
sleep 0.05
rmdir busy
"#;

/// The page's code blocks in one language.
fn blocks(language: &str) -> Vec<String> {
    let begins = format!("```{language}\n");
    PAGE.split(&begins).skip(1).map(|rest| rest.split("```").next().unwrap().to_owned()).collect()
}

/// All commands of the page, in shell syntax.
fn commands() -> Vec<String> {
    let mut commands = Vec::new();
    let text: String = ["crontab", "ini", "yaml", "sh"].into_iter().flat_map(blocks).collect();
    for line in text.lines() {
        let line = line.trim().trim_start_matches("- ");
        if let Some(list) = line.strip_prefix("command: ") {
            let words: Vec<String> = serde_json::from_str(list).expect(list);
            commands.push(words.iter().map(|word| format!("'{word}'")).collect::<Vec<_>>().join(" "));
        } else if let Some(start) = line.find("tenure run").filter(|_| !line.starts_with('#')) {
            // Keeps the path of `tenure`, and drops the scheduler's syntax before it.
            let start = line[..start].rfind(' ').map_or(0, |space| space + 1);
            let command = line[start..].trim_start_matches("ExecStart=");
            commands.push(command.to_owned());
        }
    }
    commands
}

/// The folder that takes the place of [`PROGRAMS`].
fn programs(setup: &Setup) -> String {
    setup.file("").display().to_string()
}

fn on_a_machine(setup: &Setup, command: &str) -> Running {
    let command = due_now(command).replace(PROGRAMS, &programs(setup));
    // Signals have to reach the command itself.
    let script = if command.contains("&&") { command } else { format!("exec {command}") };
    let path = format!("{}:{}", programs(setup), std::env::var("PATH").unwrap());
    Command::new(setup.file("sh"))
        .args(["-c", &script])
        .current_dir(setup.file(""))
        .env("PATH", path)
        .env("TENURE_URL", setup.url())
        .launch()
}

/// A machine with the page's programs, on which `sh` is this shell.
fn setup(shell: &str) -> Setup {
    let setup = Setup::new();
    symlink(shell, setup.file("sh")).unwrap();
    symlink(env!("CARGO_BIN_EXE_tenure"), setup.file("tenure")).unwrap();
    for name in ["nightly", "deploy", "migrate", "serve", "server", "scheduler", "mysqldump"] {
        setup.install(name, PROGRAM);
    }
    setup
}

fn log(setup: &Setup) -> Vec<String> {
    setup.read("log").lines().map(str::to_owned).collect()
}

#[test]
fn each_command_does_what_the_page_says_under_dash() {
    run_each_command_on_three_machines("/bin/dash");
}

#[test]
fn each_command_does_what_the_page_says_under_bash() {
    run_each_command_on_three_machines("/bin/bash");
}

fn run_each_command_on_three_machines(shell: &str) {
    let commands = commands();
    assert_eq!(
        commands.len(),
        PAGE.matches("tenure run ").count() + PAGE.matches("\"tenure\", ").count(),
        "{commands:?}"
    );
    for command in commands {
        let setup = setup(shell);
        let machines: Vec<Running> = (0..3).map(|_| on_a_machine(&setup, &command)).collect();
        if command.contains("'elect'") {
            assert_one_leader_at_a_time(&setup, machines);
            continue;
        }
        if command.contains("setsid") {
            services_outlive_the_lock(&setup, machines, &command);
            continue;
        }
        for machine in machines {
            machine.exits(0).is_silent();
        }
        let ran = match command.rsplit([' ', '/']).next().unwrap() {
            "deploy" => vec!["deploy"; 3],
            "nightly" | "'nightly'" => vec!["nightly"],
            "shop.sql'" => vec!["mysqldump"],
            _ => vec!["migrate"],
        };
        assert_eq!(log(&setup), ran, "{command}");
    }
}

/// Each deployment ends while its service runs, and one that fails starts no service.
fn services_outlive_the_lock(setup: &Setup, machines: Vec<Running>, command: &str) {
    for machine in machines {
        machine.exits(0);
    }
    until("each service runs", || setup.read("servers").lines().count() == 3);
    setup.install("deploy", "#!/bin/sh\nexit 3\n");
    on_a_machine(setup, command).exits(3);
    let servers = setup.read("servers");
    for pid in servers.lines() {
        assert!(runs(pid));
        kill(pid, Signal::KILL);
    }
    assert_eq!((log(setup), servers.lines().count()), (vec!["deploy".to_owned(); 3], 3));
}

#[test]
fn the_recipes_have_the_settings_that_make_them_safe() {
    for command in commands().iter().filter(|command| command.contains("deploy/")) {
        assert!(command.contains("--outlast"), "{command}");
    }
    for unit in blocks("ini").iter().filter(|unit| unit.contains("[Service]")) {
        assert!(unit.contains("\nKillMode=mixed\n") || unit.contains("\nKillMode=process\n"), "{unit}");
    }
    assert_eq!(PAGE.matches("redis://").count(), PAGE.matches(":6379/5").count());
}

/// Checks that one machine leads until it is terminated, and that another one then takes over.
fn assert_one_leader_at_a_time(setup: &Setup, mut machines: Vec<Running>) {
    for leaders in 1..=2 {
        until("a candidate leads", || log(setup).len() >= leaders);
        let pid = setup.redis(&["GET", "scheduler"]).text().unwrap();
        let leads = |machine: &Running| pid.contains(&format!(":{}@", machine.pid()));
        let leader = machines.remove(machines.iter().position(leads).expect("one of them"));
        assert_eq!(log(setup).len(), leaders, "two candidates lead concurrently");
        leader.end_by(Signal::TERM);
    }
}

#[test]
fn systemd_units_and_yaml_are_valid() {
    let setup = setup("/bin/sh");
    let verify = |program: &str, words: &[&str]| {
        Command::new(program).args(words).current_dir(setup.file("")).finish()
    };
    for (at, block) in blocks("yaml").iter().enumerate() {
        let name = format!("{at}.yaml");
        setup.write(&name, block);
        let end =
            verify("/usr/bin/python3", &["-c", "import sys, yaml; yaml.safe_load(open(sys.argv[1]))", &name]);
        end.exits(0);
    }
    let is_missing = !Path::new("/usr/bin/systemd-analyze").exists();
    if !can_run(is_missing.then(|| "systemd-analyze is missing".to_owned())) {
        return;
    }
    for unit in blocks("ini") {
        let name = unit.lines().next().unwrap().rsplit('/').next().unwrap();
        setup.write(name, unit.replace(PROGRAMS, &programs(&setup)));
    }
    for name in ["nightly.timer", "nightly.service", "deploy.service"] {
        verify("systemd-analyze", &["verify", "--man=no", &format!("./{name}")]).exits(0).omits(name);
    }
}
