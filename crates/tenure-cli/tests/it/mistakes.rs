//! Likely mistakes of a new user: each is reported, and destroys nothing.

use std::os::unix::fs::symlink;

use crate::support::{Launch, Setup, tenure};

#[test]
fn a_metrics_file_keeps_the_link_or_the_content_that_it_replaces() {
    let setup = Setup::new();
    setup.write("real.prom", "");
    setup.write("other.prom", "backup_size_bytes 7\n");
    for (link, target) in [("link.prom", "real.prom"), ("dangling.prom", "missing.prom")] {
        symlink(target, setup.file(link)).unwrap();
        setup.sh(&["--metrics-file", link, "k"], "true").exits(0).says("symbolic link");
        assert!(setup.file(&format!("{link}.replaced")).is_symlink());
    }
    assert_eq!(setup.read("real.prom"), "");
    setup.sh(&["--metrics-file=other.prom", "k"], "true").exits(0).says("other content");
    assert_eq!(setup.read("other.prom.replaced"), "backup_size_bytes 7\n");
}

#[test]
fn a_script_can_append_its_own_metrics_after_each_run() {
    let setup = Setup::new();
    setup.write("target.prom", "");
    symlink("target.prom", setup.file("link.prom")).unwrap();
    setup.write("placeholder.prom", "# A placeholder.\n");
    for file in ["link.prom", "placeholder.prom", "new.prom"] {
        for status in [0, 3] {
            setup.sh(&["--metrics-file", file, "backup"], &format!("exit {status}")).exits(status);
            let metrics = setup.read(file);
            let sample = |name| metrics.lines().find(|line| line.starts_with(name)).expect(name);
            assert!(sample("tenure_run_exit_code").ends_with(&format!(" {status}.000")), "{metrics}");
            sample("tenure_run_last_success");
            assert!(!metrics.contains("backup_size_bytes"), "{metrics}");
            setup.write(file, format!("{metrics}backup_size_bytes 7\n"));
        }
    }
}

#[test]
fn a_job_does_not_inherit_the_metrics_of_another() {
    let setup = Setup::new();
    setup.sh(&["--metrics-file=job.prom", "a"], "true").exits(0).is_silent();
    setup.sh(&["--metrics-file=job.prom", "b"], "false").exits(1).says("another key");
    assert!(!setup.read("job.prom").contains("last_success"));
}

#[test]
fn a_familiar_word_or_option_gets_the_name_of_ours() {
    for (line, tip) in [
        ("status", "'tenure who'"),
        ("unlock k", "'tenure release --force KEY'"),
        ("rnu", "'run'"),
        ("run -n k -- true", "'--no-wait'"),
        ("hold -n k", "'--no-wait'"),
        ("run -w 5 k -- true", "'--wait DURATION'"),
        ("run --timeout=5 k -- true", "'--wait DURATION'"),
        ("run k -c true", "sh -c"),
        ("who --url memory:", "'--engine URL'"),
        ("cron -test crontab", "'--check'"),
        ("cron --check crontab --catch-up 1h", "belongs in its comment"),
        ("cron crontab --max-hold=1h", "belongs in its comment"),
        ("cron --tz UTC crontab", "CRON_TZ"),
        ("jobs --run k", "'tenure cron FILE --run KEY'"),
        ("run --once-per 1w k -- true", "7d"),
    ] {
        tenure(&[]).args(line.split(' ')).exits(64).says(tip).omits("torture-worker");
    }
}

#[test]
fn messages_show_neither_escape_sequences_nor_the_value_of_an_assignment() {
    let setup = Setup::new();
    setup.sh(&["--metrics-file=no/\u{1b}[31m", "k"], "true").exits(0).says("no/").omits("\u{1b}");
    setup.sh(&["--wait=1\u{1b}]0;T\u{7}", "k"], "true").exits(64).omits("\u{1b}").omits("\u{7}");
    setup.run(&["k", "--", "PGPASSWORD=hunter2", "pg_dump"]).exits(127).says("PGPASSWORD=").omits("hunter2");
}

#[cfg(feature = "lab")]
#[test]
fn an_incomplete_history_gets_no_verdict() {
    let setup = Setup::new();
    let header = r#""engine":"redis","term_ms":1,"patience_ms":1,"again":"","faults":{},"spared":[]"#;
    for count in ["", r#","lines":9"#] {
        setup.write("history", format!("{{{header}{count}}}\n"));
        tenure(&["judge"]).arg(setup.file("history")).exits(69).prints("").says("incomplete");
    }
}
